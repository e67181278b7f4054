//! The text of a Lua number, as Redis stores it.

/// A Lua number holds each integer up to this one exactly.
const MAX_EXACT_INTEGER: f64 = (1_u64 << f64::MANTISSA_DIGITS) as f64;

/// Formats a number like `%.{digits}g` in C. Unlike in C, an exact integer keeps all its digits, because a
/// fencing token has more than the 14 that `cjson` writes.
pub(super) fn format(number: f64, digits: usize) -> String {
    if !number.is_finite() || number.fract() == 0.0 && number.abs() <= MAX_EXACT_INTEGER {
        return number.to_string().to_lowercase();
    }

    let scientific = format!("{number:.*e}", digits - 1);
    let (mantissa, exponent) = scientific.split_once('e').expect("a finite number has an exponent");
    let exponent: isize = exponent.parse().expect("an exponent is an integer");
    match (digits - 1).checked_sub_signed(exponent) {
        Some(decimals) if exponent >= -4 => trim_zeros(&format!("{number:.decimals$}")).to_owned(),
        Some(_) | None => format!("{}e{exponent:+03}", trim_zeros(mantissa)),
    }
}

fn trim_zeros(decimal: &str) -> &str {
    if decimal.contains('.') { decimal.trim_end_matches('0').trim_end_matches('.') } else { decimal }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_formatted_as_in_c_but_integers_stay_exact() {
        for (number, digits, text) in [
            (0.1, 17, "0.10000000000000001"),
            (0.1 + 0.2, 14, "0.3"),
            (1e17, 17, "1e+17"),
            (1e16, 17, "10000000000000000"),
            (0.000_1, 14, "0.0001"),
            (-0.000_015, 14, "-1.5e-05"),
            (10_000_000_000_000.25, 14, "10000000000000"),
            (99_999_999_999_999.75, 14, "1e+14"),
            (f64::NEG_INFINITY, 17, "-inf"),
            (1_800_000_000_000_001.0, 14, "1800000000000001"),
        ] {
            assert_eq!(format(number, digits), text);
        }
    }
}
