//! Parses human-readable durations.

use std::time::Duration;

/// Parses `1d`, `1h30m`, `500ms`, or a number of seconds, such as `1.5`.
pub(crate) fn parse(text: &str) -> Result<Duration, String> {
    let invalid = || format!("{text:?} is not a duration; use 1d, 5m, 1h30m, 500ms or a number of seconds");
    let mut rest = text.trim();
    let mut total = Duration::ZERO;
    if rest.is_empty() {
        return Err(invalid());
    }
    while !rest.is_empty() {
        let digits = rest.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(rest.len());
        let (number, after_number) = rest.split_at(digits);
        let unit = after_number.find(|c: char| !c.is_ascii_alphabetic()).unwrap_or(after_number.len());
        let (unit, after_unit) = after_number.split_at(unit);
        let seconds = match unit {
            "ms" => 0.001,
            "" | "s" | "sec" => 1.0,
            "m" | "min" => 60.0,
            "h" | "hour" | "hours" => 3600.0,
            "d" | "day" | "days" => 86400.0,
            "w" => 604800.0,
            _ => return Err(invalid()),
        };
        let part =
            number.parse::<f64>().ok().and_then(|number| Duration::try_from_secs_f64(number * seconds).ok());
        total = part.and_then(|part| total.checked_add(part)).ok_or_else(invalid)?;
        rest = after_unit.trim_start();
    }
    Ok(total)
}

const CENTURY: Duration = Duration::from_secs(36_525 * 86_400);

/// Parses the time between two runs. Warns about a number without a unit, because `--every 24` looks like a day.
pub(crate) fn parse_period(text: &str) -> Result<Duration, String> {
    let period = parse(text)?;
    let number = text.trim();
    if number.parse::<f64>().is_ok() {
        eprintln!(
            "lockctl: warning: --every {number} means every {number} seconds; add a unit, such as {number}s or \
             {number}h"
        );
    }
    if period > CENTURY {
        return Err(format!("{text:?} is longer than 100 years; for a one-time job, use --run NAME"));
    }
    Ok(period)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_units_and_rejects_invalid_durations() {
        for (text, seconds) in [
            ("10", 10.0),
            ("0", 0.0),
            ("1.5", 1.5),
            ("90s", 90.0),
            ("1h30m", 5400.0),
            ("250ms", 0.25),
            ("1d", 86400.0),
            ("1day", 86400.0),
            ("2w", 1209600.0),
        ] {
            assert_eq!(parse(text).unwrap().as_secs_f64(), seconds, "{text}");
        }
        for text in ["", "-1", "soon", "5 parsecs", "1e400", "9999999999999999999999d", "."] {
            assert!(parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn period_is_limited_to_a_century() {
        assert!(parse_period("36525d").is_ok());
        assert!(parse_period("99999999999d").unwrap_err().contains("--run NAME"));
    }
}
