//! Parses the durations that users pass to our commands.

use std::time::Duration;

/// Parses `1d`, `1h30m`, `1m30`, `30 seconds`, or a number of seconds, such as `1.5`.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    let is_numeric = |c: char| c.is_ascii_digit() || c == '.';
    // Months and years have no fixed length, and `M` is a month in some tools and a minute in others.
    let is_calendar =
        |unit: &str| unit == "M" || unit.starts_with(['y', 'Y']) || unit.to_lowercase().starts_with("mo");
    // humantime would read `1 30s` as 130 seconds.
    let mut neighbors = text.split_whitespace().zip(text.split_whitespace().skip(1));
    let duration = if text.trim().chars().all(is_numeric) {
        text.trim().parse().ok().and_then(|seconds| Duration::try_from_secs_f64(seconds).ok())
    } else if text.split(|c: char| !c.is_alphabetic()).any(is_calendar)
        || neighbors.any(|(left, right)| left.ends_with(is_numeric) && right.starts_with(is_numeric))
    {
        None
    } else {
        let text = text.trim().to_ascii_lowercase();
        // In `1m30`, seconds are the obvious unit. In `1h30`, they aren't.
        let omits_seconds = text.ends_with(is_numeric) && text.trim_end_matches(is_numeric).ends_with('m');
        humantime::parse_duration(&if omits_seconds { text + "s" } else { text }).ok()
    };
    duration.ok_or_else(|| {
        format!(
            "{text:?} is not a duration; give each number a unit (ms, s, m, h, d or w), as in 0.5s or 1h30m"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn units_are_parsed_but_never_guessed() {
        for (seconds, texts) in [
            (0.0, &["0", "0s"][..]),
            (0.5, &[".5", "0.5s", "500ms"]),
            (90.0, &["90", " 90\r\n", "90s", "1m30s", "1m30", "1.5m", "90 seconds"]),
            (7500.0, &["2h5m", "2HRS 5 min"]),
            (604_800.0, &["1w", "7d", "7days"]),
        ] {
            texts
                .iter()
                .for_each(|text| assert_eq!(parse_duration(text).unwrap().as_secs_f64(), seconds, "{text}"));
        }
        let malformed = ["", "-1", "soon", "5 parsecs", "1e400", "9999999999999999999999d", "."];
        let ambiguous = ["1M", "1Month", "1y", "1 30", "1 30s", "1h30", "1d12", "1s500", "1m30 5s"];
        for text in malformed.into_iter().chain(ambiguous) {
            assert!(parse_duration(text).is_err(), "{text}");
        }
    }
}
