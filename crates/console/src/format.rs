//! Numbers, sizes and times as text.

/// The display name of an enum value: `PHASE_ROLLING_BACK` becomes `rolling back`.
pub(crate) fn word(name: &str) -> String {
    proto::v1::name(name).replace('_', " ")
}

/// `12,345`.
pub(crate) fn number(value: impl ToString) -> String {
    let mut text = value.to_string();
    let sign = usize::from(text.starts_with('-'));
    for position in (sign + 1..=text.len().saturating_sub(3)).rev().step_by(3) {
        text.insert(position, ',');
    }
    text
}

/// `3 instances`, `1 instance`.
pub(crate) fn count(value: impl ToString, noun: &str) -> String {
    let value = number(value);
    let plural = if value == "1" { "" } else { "s" };
    format!("{value} {noun}{plural}")
}

/// `1.5 MiB`.
pub(crate) fn size(bytes: u64) -> String {
    match bytes.checked_ilog2().unwrap_or(0) / 10 {
        0 => format!("{bytes} B"),
        power => {
            let unit = ["KiB", "MiB", "GiB", "TiB", "PiB", "EiB"][power as usize - 1];
            format!("{:.1} {unit}", bytes as f64 / (1u64 << (10 * power)) as f64)
        }
    }
}

/// `250 ms`, `12.3 s`, `5 min`, `3.5 h`, `12.0 days`.
pub(crate) fn duration(millis: u64) -> String {
    match millis {
        0..1_000 => format!("{millis} ms"),
        1_000..120_000 => format!("{:.1} s", millis as f64 / 1e3),
        120_000..7_200_000 => format!("{} min", millis / 60_000),
        7_200_000..172_800_000 => format!("{:.1} h", millis as f64 / 3.6e6),
        _ => format!("{:.1} days", millis as f64 / 8.64e7),
    }
}

/// `12 s ago`, `5 min ago`.
pub(crate) fn age(millis: u64) -> String {
    match millis {
        0..120_000 => format!("{} s ago", millis / 1000),
        _ => format!("{} ago", duration(millis)),
    }
}

/// Unix milliseconds as `2026-03-01 12:00:00 UTC`.
pub(crate) fn date(wall_ms: u64) -> String {
    let millis = i64::try_from(wall_ms).ok();
    let time = millis.and_then(chrono::DateTime::from_timestamp_millis);
    time.map_or_else(|| "–".to_owned(), |time| time.format("%F %T UTC").to_string())
}

#[cfg(test)]
mod tests {
    use super::{number, size};

    #[test]
    fn digits_are_grouped() {
        let texts = [0, 999, 1000, -999, -1000, 1_234_567].map(number);
        assert_eq!(texts, ["0", "999", "1,000", "-999", "-1,000", "1,234,567"]);
    }

    #[test]
    fn sizes_use_binary_units() {
        let texts = [0, 1023, 1536, u64::MAX].map(size);
        assert_eq!(texts, ["0 B", "1023 B", "1.5 KiB", "16.0 EiB"]);
    }
}
