//! The parsers for the values of options and settings: addresses, paths, durations and sizes.

use bytesize::{ParseOptions, Unit};
use clap::builder::{PathBufValueParser, TypedValueParser};
use quorate_node::input::{check_address, check_path};
use std::fmt::Display;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

/// Parses `HOST:PORT`, which may follow a space in a list.
pub(crate) fn host_port(address: &str) -> Result<String, String> {
    let address = address.trim();
    match check_address(address).map_err(|error| error.to_string())? {
        0 => Err(format!("'{address}' has no fixed port: choose one from 1 to 65535")),
        1.. => Ok(address.to_owned()),
    }
}

/// Parses an item of a list, which may follow a space.
pub(crate) fn item<T: FromStr<Err: Display>>(text: &str) -> Result<T, String> {
    text.trim().parse().map_err(|error: T::Err| error.to_string())
}

pub(crate) fn path() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().try_map(|path| check_path(&path).map(|()| path))
}

/// The parser for a path in a list, which may follow a space.
pub(crate) fn listed_path() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().try_map(|path| {
        let path = path.to_str().map_or_else(|| path.clone(), |text| text.trim_start().into());
        check_path(&path).map(|()| path)
    })
}

/// Parses a duration with its unit, such as `1h 30m`.
pub(crate) fn duration(text: &str) -> Result<Duration, String> {
    let duration = humantime::parse_duration(text).map_err(|error| error.to_string())?;
    if text.contains('M') {
        return Err("M could mean minutes or months: write m for minutes, or d for days".to_owned());
    }
    Ok(duration)
}

/// Parses a size such as `8GiB`, and returns its bytes. A number alone counts in `unit`.
pub(crate) fn size(text: &str, unit: Unit, allowed: RangeInclusive<u64>) -> Result<u64, String> {
    let symbol = if text.trim().parse::<f64>().is_ok() { unit.symbol() } else { "" };
    let size = ParseOptions::default().reject_short_units().parse(&format!("{text}{symbol}"));
    let size = size.map_err(|error| format!("{error}; write a size such as 512MiB or 8GiB"))?;
    if allowed.contains(&size.as_u64()) {
        return Ok(size.as_u64());
    }

    let [least, most] = [*allowed.start(), *allowed.end()].map(bytesize::ByteSize);
    Err(format!("that is {size}; give a size from {least} to {most}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_is_a_host_and_a_port_and_nothing_else() {
        for address in ["a:1", "db_1.example.:7411", "10.0.0.1:1", "[::1]:1", "[fe80::1%2]:1", "3f2a9c:1"] {
            assert_eq!(host_port(&format!(" {address}\r")).as_deref(), Ok(address));
        }
        for (address, cause) in [
            ("", "comma"),
            ("a", "HOST:PORT"),
            ("a:0", "no fixed port"),
            ("a:65536", "HOST:PORT"),
            (":1", "host name"),
            ("a:1 b:1", "each address by itself"),
            ("a:1;b:1", "each address by itself"),
            ("a :1", "without spaces"),
            ("http://a:1", "URL"),
            ("fd00::5:1", "brackets"),
            ("10.1:1", "whole IP address"),
            ("10.0.0.010:1", "whole IP address"),
            ("a\u{200b}:1", r"'a\u{200b}:1'"),
        ] {
            let error = host_port(address).expect_err(address);
            assert!(error.contains(cause), "{error}");
        }
    }

    #[test]
    fn duration_has_a_unit_with_one_meaning() {
        assert_eq!(duration(" 1h 30m"), Ok(Duration::from_mins(90)));
        for (text, cause) in [("10M", "months"), ("1h 5 M", "months"), ("600", "unit"), ("10MS", "unit")] {
            let error = duration(text).expect_err(text);
            assert!(error.contains(cause), "{error}");
        }
    }

    #[test]
    fn size_has_its_own_unit_or_that_of_the_option() {
        let size = |text| size(text, Unit::MebiByte, 1 << 20..=1 << 40);
        for (text, bytes) in [("8GiB", 8 << 30), ("8 GB", 8_000_000_000), ("64", 64 << 20), ("1.5", 3 << 19)]
        {
            assert_eq!(size(text), Ok(bytes), "{text}");
        }
        for (text, cause) in
            [("10M", "ambiguous"), ("1,5GiB", "such as"), ("-1", "such as"), ("8589934592", "8.0 PiB")]
        {
            let error = size(text).expect_err(text);
            assert!(error.contains(cause), "{error}");
        }
    }
}
