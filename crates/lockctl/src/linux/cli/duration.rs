//! Parses human-readable durations.

use std::time::Duration;

const MINUTE: f64 = 60.0;

/// Parses `1d`, `1h30m`, `30 seconds`, or a number of seconds, such as `1.5`.
pub(crate) fn parse(text: &str) -> Result<Duration, String> {
    let invalid = || format!("{text:?} is not a duration; use 1d, 5m, 1h30m, 500ms or a number of seconds");
    let mut rest = text.trim();
    let mut total = Duration::ZERO;
    let mut previous_unit: Option<f64> = None;
    if rest.is_empty() {
        return Err(invalid());
    }
    while !rest.is_empty() {
        let digits = rest.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(rest.len());
        let (number, after_number) = (&rest[..digits], rest[digits..].trim_start());
        let number: f64 = number.parse().map_err(|_| invalid())?;
        let unit = after_number.find(|c: char| !c.is_ascii_alphabetic()).unwrap_or(after_number.len());
        let (unit, after_unit) = after_number.split_at(unit);
        rest = after_unit.trim_start();
        let seconds = match &*unit.to_ascii_lowercase() {
            // In `90` and `1m30`, seconds are the obvious unit. In `1h30`, they aren't.
            "" if number == 0.0 || rest.is_empty() && previous_unit.is_none_or(|unit| unit == MINUTE) => 1.0,
            "" if previous_unit.is_some() => {
                return Err(format!("add a unit after {number}, as in 1h30m or 1d12h"));
            }
            "ms" => 0.001,
            "s" | "sec" | "secs" | "second" | "seconds" => 1.0,
            // Other tools read `M` as months.
            "m" | "min" | "mins" | "minute" | "minutes" if unit != "M" => MINUTE,
            "h" | "hr" | "hrs" | "hour" | "hours" => 3600.0,
            "d" | "day" | "days" => 86400.0,
            "w" | "week" | "weeks" => 604800.0,
            _ => return Err(invalid()),
        };
        let part = Duration::try_from_secs_f64(number * seconds).ok();
        total = part.and_then(|part| total.checked_add(part)).ok_or_else(invalid)?;
        previous_unit = Some(seconds);
    }
    Ok(total)
}

/// Like [`parse`], for an option that people think of in minutes or hours. Warns about a number without a unit, because
/// `--every 24` looks like a day.
pub(crate) fn parse_long(text: &str) -> Result<Duration, String> {
    let time = parse(text)?;
    let number = text.trim();
    if number.parse::<f64>().is_ok() && !time.is_zero() {
        eprintln!(
            "lockctl: warning: {number} means {number} seconds; add a unit, such as {number}s, {number}m or {number}h"
        );
    }
    Ok(time)
}

const CENTURY: Duration = Duration::from_secs(36_525 * 86_400);

/// Parses the time between two runs.
pub(crate) fn parse_period(text: &str) -> Result<Duration, String> {
    let period = parse_long(text)?;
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
            (".5s", 0.5),
            ("1m30", 90.0),
            ("1h00", 3600.0),
            ("1h 30m 15", 5415.0),
            ("30 seconds", 30.0),
            ("2HRS 5 min", 7500.0),
        ] {
            assert_eq!(parse(text).unwrap().as_secs_f64(), seconds, "{text}");
        }
        for text in ["", "-1", "soon", "5 parsecs", "1e400", "9999999999999999999999d", ".", "1M", "1 30"] {
            assert!(parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn missing_unit_is_not_guessed() {
        for text in ["1h30", "1d12", "1s500", "1m30 5s"] {
            assert!(parse(text).unwrap_err().contains("add a unit"), "{text}");
        }
    }

    #[test]
    fn period_is_limited_to_a_century() {
        assert!(parse_period("36525d").is_ok());
        assert!(parse_period("99999999999d").unwrap_err().contains("--run NAME"));
    }
}
