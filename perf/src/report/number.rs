//! Formats numbers with up to three significant digits, and omits a last digit that the samples do not support.
#![deny(clippy::disallowed_methods)]

use crate::stats::Summary;

/// Maximum standard error, in units of a digit, at which that digit is shown.
const LAST_DIGIT_ERROR_MAX: f64 = 3.0;

/// Formats a number with three significant digits, never in scientific notation.
pub fn short(value: f64) -> String {
    if value == 0.0 {
        return String::from("0");
    }
    let decimals = decimals(value, 3).max(0) as usize;
    format!("{value:.decimals$}")
}

/// Formats the median with its spread, with three significant digits, or two if the third is noise. A single sample has no spread.
pub fn with_spread(summary: &Summary) -> String {
    if summary.count < 2 {
        return short(summary.median);
    }

    let digits = if supports(summary, decimals(summary.median, 3)) { 3 } else { 2 };
    let (low, high) = summary.spread();
    let [median, low, high] = [summary.median, low, high].map(|value| rounded(value, digits));
    format!("{median} ({low}-{high})")
}

/// Formats the median of ratios with its spread, with two decimals, or one if the second is noise.
pub fn ratio(summary: &Summary) -> String {
    let decimals = if supports(summary, 2) { 2 } else { 1 };
    let (low, high) = summary.spread();
    format!("{:.decimals$} ({low:.decimals$}-{high:.decimals$})", summary.median)
}

/// Whether the median is precise enough to be shown with this many decimals.
fn supports(summary: &Summary, decimals: i32) -> bool {
    summary.standard_error() * 10_f64.powi(decimals) <= LAST_DIGIT_ERROR_MAX
}

/// Returns the number of decimals that shows this many significant digits. It is negative for large values.
fn decimals(value: f64, digits: i32) -> i32 {
    let magnitude = if value == 0.0 { 0 } else { value.abs().log10().floor() as i32 };
    (digits - 1 - magnitude).min(6)
}

/// Formats a number with this many significant digits. Unlike [`short`], it also rounds before the decimal point.
fn rounded(value: f64, digits: i32) -> String {
    if value == 0.0 {
        return String::from("0");
    }

    let scale = 10_f64.powi(decimals(value, digits));
    let value = (value * scale).round() / scale;
    let decimals = decimals(value, digits).max(0) as usize;
    format!("{value:.decimals$}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_have_three_digits() {
        let cases = [
            (0.0, "0"),
            (0.012345, "0.0123"),
            (0.5, "0.500"),
            (1.2345, "1.23"),
            (12.345, "12.3"),
            (123.45, "123"),
            (12345.0, "12345"),
            (0.000_000_12, "0.000000"),
        ];
        for (value, text) in cases {
            assert_eq!(short(value), text);
        }
    }

    #[test]
    fn the_last_digit_needs_steady_samples_or_many_rounds() {
        let noisy = [0.78, 0.93, 1.12];
        assert_eq!(ratio(&Summary::of(&noisy).unwrap()), "0.9 (0.8-1.1)");
        assert_eq!(ratio(&Summary::of(&noisy.repeat(50)).unwrap()), "0.93 (0.78-1.12)");
        assert_eq!(ratio(&Summary::of(&[0.98, 0.99, 0.99]).unwrap()), "0.99 (0.98-0.99)");

        for (samples, text) in [
            ([10_431.0, 13_562.0, 17_815.0], "14000 (10000-18000)"),
            ([13_431.0, 13_562.0, 13_815.0], "13600 (13400-13800)"),
            ([0.0, 0.0123, 9.96], "0.012 (0-10)"),
            ([0.0; 3], "0 (0-0)"),
        ] {
            assert_eq!(with_spread(&Summary::of(&samples).unwrap()), text);
        }
    }

    #[test]
    fn a_single_sample_has_no_spread() {
        assert_eq!(with_spread(&Summary::of(&[1.0, 2.0, 3.0]).unwrap()), "2.0 (1.0-3.0)");
        assert_eq!(with_spread(&Summary::of(&[2.0]).unwrap()), "2.00");
    }
}
