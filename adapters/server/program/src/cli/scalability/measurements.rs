//! Measured rates, from a CSV file or the command line.

use super::Scalability;

/// Number of clients, and the requests per second that they reached.
pub(super) type Measurement = (f64, f64);

/// Fits a curve to the value of `--measured`: `CLIENTS=RATE,...`, or the name of a file.
pub(crate) fn fit(text: &str) -> Result<Scalability, String> {
    Scalability::fit(&read(text)?)
}

/// Reads measurements from a list of `CLIENTS=RATE` entries or, if `text` has no `=`, from the CSV file with
/// that name.
fn read(text: &str) -> Result<Vec<Measurement>, String> {
    if text.contains('=') {
        return text.split(',').map(|entry| parse(entry, '=')).collect();
    }

    let lines = std::fs::read_to_string(text).map_err(|error| format!("cannot read {text}: {error}"))?;
    let is_heading = |line: &str| line.starts_with(|first: char| first.is_alphabetic() || first == '"');
    let mut measurements = Vec::new();
    for (line_index, line) in lines.lines().enumerate() {
        if line.trim().is_empty() || (line_index == 0 && is_heading(line)) {
            continue;
        }
        measurements.push(parse(line, ',').map_err(|error| format!("line {}: {error}", line_index + 1))?);
    }
    Ok(measurements)
}

fn parse(entry: &str, separator: char) -> Result<Measurement, String> {
    let numbers =
        entry.split_once(separator).map(|(clients, rate)| (clients.trim().parse(), rate.trim().parse()));
    match numbers {
        Some((Ok(clients @ 1.0..=1e9), Ok(rate @ 1e-9..=1e12))) => Ok((clients, rate)),
        Some(_) | None => {
            Err(format!("'{entry}' is not of the form CLIENTS{separator}RATE, with positive numbers"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    #[test]
    fn measurements_are_read_from_a_file_or_the_command_line() {
        let mut file = tempfile::NamedTempFile::new().expect("a file");
        write!(file, "clients,requests a second\r\n1,100.5\n\n 2 , 190\n").expect("it has space");
        let expected = Ok(vec![(1.0, 100.5), (2.0, 190.0)]);
        assert_eq!(read(file.path().to_str().expect("a plain name")), expected);
        assert_eq!(read("1=100.5,2=190"), expected);
    }

    #[test]
    fn invalid_measurements_are_refused_with_their_place() {
        let mut file = tempfile::NamedTempFile::new().expect("a file");
        write!(file, "1,100\n2;190\n").expect("it has space");
        let refused = read(file.path().to_str().expect("a plain name")).expect_err("no comma");
        assert!(refused.starts_with("line 2: '2;190' is not of the form CLIENTS,RATE"), "{refused}");
        for entry in ["1=", "=1", "0=5", "1=-5", "1=0", "1=nan", "inf=1", "1=2=3"] {
            assert!(read(entry).is_err(), "{entry}");
        }
        assert!(read("no/such/file").expect_err("no file").starts_with("cannot read no/such/file"));
    }
}
