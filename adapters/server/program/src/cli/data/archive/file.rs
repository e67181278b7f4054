//! Opens backup files and reads their encryption keys.

use crate::cli::arguments::Encryption;
use crate::cli::error::BoxError;
use quorate_node::input::text;
use quorate_tokio::backup::{BackupHeader, BackupKey, BlockReader, explain, open_blocks};
use std::fs::File;
use std::io::{BufRead, BufReader, ErrorKind, Read};
use std::path::Path;

/// The key of encrypted backups, or none.
pub(crate) struct Key(pub(super) Option<BackupKey>);

impl Key {
    pub(crate) fn read(Encryption { key }: &Encryption) -> Result<Self, String> {
        let Some(path) = key else { return Ok(Self(None)) };
        let text = text::read(path).map_err(|error| error.to_string())?;
        let key = parse_key(text.trim()).ok_or_else(|| {
            format!(
                "{} has no key of 64 hexadecimal digits; `openssl rand -hex 32` prints one",
                path.display()
            )
        })?;
        Ok(Self(Some(key)))
    }
}

fn parse_key(digits: &str) -> Option<BackupKey> {
    let (high, low) = digits.split_at_checked(32).filter(|(_, low)| low.len() == 32)?;
    let decode = |half| u128::from_str_radix(half, 16).ok().map(u128::to_be_bytes);
    [decode(high)?, decode(low)?].concat().try_into().ok()
}

/// Opens a backup, and reads its header.
pub(crate) fn open(
    path: &Path,
    Key(key): &Key,
) -> Result<(BackupHeader, BlockReader<impl Read + use<>>), BoxError> {
    let mut file = BufReader::new(File::open(path).map_err(|error| explain(path, error))?);
    let first_byte = file.fill_buf().map_err(|error| explain(path, error))?.first();
    // An export has an object of JSON for each key.
    if let None | Some(b'{') = first_byte {
        let content = if first_byte.is_none() { "is empty" } else { "looks like an export" };
        let path = path.display();
        return Err(format!("{path} {content}, and is not a backup; `quorate import` reads exports").into());
    }

    let mut blocks = match open_blocks(file, key.as_ref()) {
        Err(error) if error.kind() == ErrorKind::InvalidInput => {
            let remedy = match key {
                Some(_) => "is not encrypted; omit --key",
                None => "is encrypted; name the file with its key in --key",
            };
            return Err(format!("{} {remedy}", path.display()).into());
        }
        opened => opened.map_err(|error| explain(path, error))?,
    };

    let header = blocks.read_header().map_err(|error| explain(path, error))?;
    Ok((header, blocks))
}

#[cfg(test)]
mod tests {
    use super::parse_key;

    #[test]
    fn key_has_64_hexadecimal_digits() {
        let digits = "000102030405060708090a0b0c0d0e0f101112131415161718191A1B1C1D1E1F";
        assert_eq!(parse_key(digits), Some(std::array::from_fn(|at| at as u8)));
        for wrong in ["", &digits[1..], &format!("{digits}0"), &digits.replace('0', "x"), &"ä".repeat(32)] {
            assert_eq!(parse_key(wrong), None, "{wrong}");
        }
    }
}
