//! The charts of the request rate and the write latency.

use maud::{Markup, html};
use proto::v1;

use crate::format;
use crate::ui::{self, Tone};

/// The time that a chart covers, which is the history that the nodes keep.
const SPAN_MS: u64 = 300_000;
/// The size of a chart's coordinate system. The style sheet stretches it.
const SIZE: f64 = 1000.0;

/// One line: its name, its CSS class, and its value in an interval.
type Series = (
    &'static str,
    &'static str,
    fn(&v1::RequestInterval) -> Option<f64>,
);

const RATE: [Series; 1] = [("now", "solid", |interval| Some(interval.requests_per_second))];
const LATENCY: [Series; 2] = [
    ("median", "solid", |interval| millis(interval.write_p50_us)),
    ("99th percentile", "dashed", |interval| {
        millis(interval.write_p99_us)
    }),
];

fn millis(us: u64) -> Option<f64> {
    (us > 0).then(|| us as f64 / 1e3)
}

/// Both charts. `nodes` is the size of the cluster.
pub(super) fn load(history: &v1::RequestHistory, nodes: u32, now_ms: u64) -> Markup {
    let Some(latest) = history.intervals.last() else {
        return ui::card(
            "Load",
            ui::empty(
                "No figures yet",
                "The controllers sample their load every few seconds.",
            ),
        );
    };
    let interval = format!("Each point covers {} s.", history.interval_ms / 1000);
    let note = html! {
        " " (interval)
        @if latest.nodes < nodes { " Only " (latest.nodes) " of " (nodes) " nodes contribute to the latest." }
        @if now_ms.saturating_sub(latest.end_wall_ms) > 3 * history.interval_ms {
            " The latest is from " (format::date(latest.end_wall_ms)) "."
        }
    };
    html! {
        div .columns {
            (ui::card("Request rate", html! {
                (chart(history, &RATE, "requests/s"))
                p .muted.footnote { "Client calls to all controllers, without the console's own. A stream counts once." (note) }
            }))
            (ui::card("Write latency", html! {
                (chart(history, &LATENCY, "ms"))
                p .muted.footnote { "From proposal to applied result at the leaders, including the cluster's own writes." (note) }
            }))
        }
    }
}

fn chart(history: &v1::RequestHistory, series: &[Series], unit: &str) -> Markup {
    let values = series
        .iter()
        .flat_map(|(_, _, value)| history.intervals.iter().filter_map(*value));
    let peak = values.fold(0.0, f64::max);
    let top = axis_top(peak);
    html! {
        div .figures {
            @for (name, class, value) in series {
                span {
                    strong {
                        @match history.intervals.last().and_then(*value) {
                            Some(value) => { (figure(value)) " " (unit) },
                            None => "–",
                        }
                    }
                    @if series.len() > 1 {
                        svg .key.(Tone::Busy.class()) aria-hidden="true" { path .line.(class) d="M1 5H23" {} }
                    }
                    span .muted { (name) }
                }
            }
        }
        div .chart {
            div .y-axis aria-hidden="true" { span { (figure(top)) " " (unit) } span { (figure(top / 2.0)) " " (unit) } span { "0" } }
            svg .(Tone::Busy.class()) viewBox={ "0 0 " (SIZE) " " (SIZE) } preserveAspectRatio="none" role="img"
                aria-label={ "The last 5 minutes. The peak was " (figure(peak)) " " (unit) "." } {
                path .rule d={ "M0 0H" (SIZE) "M0 " (SIZE / 2.0) "H" (SIZE) "M0 " (SIZE) "H" (SIZE) } {}
                @for (_, class, value) in series { path .line.(class) d=(path(history, *value, top)) {} }
            }
            div .x-axis aria-hidden="true" { span { "5 min ago" } span { "now" } }
        }
    }
}

/// The lowest of 1, 2, 5, 10, 20 and so on that is not below `peak`.
fn axis_top(peak: f64) -> f64 {
    let decade = 10_f64.powf(peak.max(1.0).log10().floor());
    let mut steps = [1.0, 2.0, 5.0].into_iter().map(|step| step * decade);
    steps.find(|top| *top >= peak).unwrap_or(10.0 * decade)
}

fn figure(value: f64) -> String {
    if value < 100.0 {
        ((value * 10.0).round() / 10.0).to_string()
    } else {
        format::number(value.round() as u64)
    }
}

/// The SVG path of a series. It is interrupted where an interval is missing or has no value.
fn path(history: &v1::RequestHistory, value: fn(&v1::RequestInterval) -> Option<f64>, top: f64) -> String {
    let latest_ms = history.intervals.last().map_or(0, |latest| latest.end_wall_ms);
    let mut path = String::new();
    let mut previous_ms = None;
    for interval in &history.intervals {
        let Some(value) = value(interval) else { continue };
        let x = SIZE * (1.0 - latest_ms.saturating_sub(interval.end_wall_ms) as f64 / SPAN_MS as f64);
        let y = SIZE * (1.0 - value / top);
        // A segment without length shows a lone point as a dot.
        path += &if previous_ms == interval.end_wall_ms.checked_sub(history.interval_ms) {
            format!("L{x:.0} {y:.0}")
        } else {
            format!("M{x:.0} {y:.0}h0")
        };
        previous_ms = Some(interval.end_wall_ms);
    }
    path
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_axis_ends_at_a_round_number() {
        let tops = [0.0, 1.0, 1.1, 4.9, 50.0, 51.0, 12_345.0].map(axis_top);
        assert_eq!(tops, [1.0, 1.0, 2.0, 5.0, 50.0, 100.0, 20_000.0]);
    }

    #[test]
    fn a_line_is_interrupted_where_nothing_was_measured() {
        let interval = |(step, write_p50_us): (u64, u64)| v1::RequestInterval {
            end_wall_ms: step * 30_000,
            write_p50_us,
            ..Default::default()
        };
        let history = v1::RequestHistory {
            interval_ms: 30_000,
            intervals: [(11, 1000), (12, 2000), (13, 0), (14, 1000), (16, 500)]
                .map(interval)
                .into(),
        };
        assert_eq!(
            path(&history, LATENCY[0].2, 2.0),
            "M500 500h0L600 0M800 500h0M1000 750h0"
        );
    }
}
