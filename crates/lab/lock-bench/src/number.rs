//! Formats the numbers in tables.

/// The cell for a measurement that doesn't apply.
pub(crate) const NONE: &str = "–";

pub(crate) fn cell(value: Option<f64>) -> String {
    value.map_or_else(|| NONE.to_owned(), number)
}

/// Formats `value` with up to three significant digits, because further digits would only be noise.
pub(crate) fn number(value: f64) -> String {
    match value {
        0.0 => "0".to_owned(),
        ..9.995 => format!("{value:.2}"),
        ..99.95 => format!("{value:.1}"),
        _ => {
            let unit = 10_f64.powf(value.log10().floor() - 2.0);
            let mut digits = format!("{:.0}", (value / unit).round() * unit);
            for position in (1..digits.len() - 2).rev().step_by(3) {
                digits.insert(position, ',');
            }
            digits
        }
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn numbers_are_rounded_and_grouped() {
        let formatted = [0.0, 0.054, 9.999, 99.96, 999.6, 123_456.0, 25_930_000.0].map(super::number);
        assert_eq!(formatted, ["0", "0.05", "10.0", "100", "1,000", "123,000", "25,900,000"]);
    }
}
