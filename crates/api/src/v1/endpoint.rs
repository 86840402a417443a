//! The choice between known and unknown endpoints, which all of Holdfast's consumers share.

use super::Endpoint;

impl Endpoint {
    /// Whether unknown endpoints should get their share of the traffic, given for each candidate whether it is unknown.
    /// They are a last resort unless they are the majority, whose load would overwhelm the rest.
    pub fn shares_with_unknown(candidates: impl IntoIterator<Item = bool>) -> bool {
        let lead = candidates
            .into_iter()
            .map(|is_unknown| if is_unknown { 1_i64 } else { -1 });
        lead.sum::<i64>() > 0
    }
}
