//! Measured rates, from a CSV file or the command line.

use super::Scalability;
use csv::{ReaderBuilder, StringRecord, Trim};
use quorate_node::input::text;
use std::path::Path;

/// Headings of the column with the number of clients.
const CLIENTS: [&str; 5] = ["clients", "connections", "concurrency", "threads", "users"];
/// Headings of the column with the rate: one of these, or a count with a time. Other headings may stand for
/// another quantity or unit, such as a latency or requests a minute.
const RATES: [&str; 5] = ["rate", "throughput", "rps", "qps", "tps"];
const COUNTS: [&str; 5] = ["requests", "req", "operations", "ops", "writes"];
const TIMES: [&str; 4] = ["/s", "/sec", "persecond", "asecond"];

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
        return text.split(',').map(|entry| parse_entry(entry.trim())).collect();
    }
    read_table(&text::read(Path::new(text)).map_err(|error| error.to_string())?)
}

fn parse_entry(entry: &str) -> Result<Measurement, String> {
    let (clients, rate) = entry.split_once('=').unwrap_or((entry, ""));
    parse(clients.trim(), rate.trim())
}

fn read_table(table: &str) -> Result<Vec<Measurement>, String> {
    let delimiter = b"\t;".iter().copied().find(|byte| table.as_bytes().contains(byte)).unwrap_or(b',');
    let mut reader = ReaderBuilder::new();
    reader.has_headers(false).flexible(true).trim(Trim::All).comment(Some(b'#')).delimiter(delimiter);

    let mut columns = None;
    let mut measurements = Vec::new();
    for row in reader.from_reader(table.as_bytes()).records() {
        let row = row.map_err(|error| error.to_string())?;
        let at_line = |error| format!("line {}: {error}", line_of(&row, table));
        if row.iter().all(str::is_empty) {
            continue;
        }

        if columns.is_none() && row.iter().all(|cell| cell.parse::<f64>().is_err()) {
            columns = Some(Columns::of_heading(&row).map_err(at_line)?);
        } else {
            let columns = columns.get_or_insert(Columns { clients: 0, rate: 1, count: 2 });
            measurements.push(columns.read(&row, delimiter).map_err(at_line)?);
        }
    }
    Ok(measurements)
}

/// The number of a row's line. The position of a row is that of the line breaks before it.
fn line_of(row: &StringRecord, table: &str) -> usize {
    let offset = row.position().map_or(0, |position| position.byte() as usize);
    let start = table.len() - table[offset..].trim_start_matches(['\r', '\n']).len();
    table[..start].matches('\n').count() + 1
}

/// The positions of the numbers in a row, and the number of its cells.
struct Columns {
    clients: usize,
    rate: usize,
    count: usize,
}

impl Columns {
    fn of_heading(heading: &StringRecord) -> Result<Self, String> {
        let names = heading.iter().map(|name| name.to_lowercase().replace([' ', '_', '-', '"'], ""));
        let only = |is_wanted: fn(&str) -> bool| {
            let found = Vec::from_iter(names.clone().enumerate().filter(|(_, name)| is_wanted(name)));
            if let [(column, _)] = found[..] { Some(column) } else { None }
        };

        let (Some(clients), Some(rate)) = (only(|name| CLIENTS.contains(&name)), only(is_rate)) else {
            return Err(format!(
                "the heading {:?} needs one column `clients`, and one column `rate` in requests per second; \
                 put a # before a title",
                Vec::from_iter(heading)
            ));
        };
        Ok(Self { clients, rate, count: heading.len() })
    }

    fn read(&self, row: &StringRecord, delimiter: u8) -> Result<Measurement, String> {
        if row.iter().skip(self.count).any(|cell| !cell.is_empty()) {
            return Err(format!(
                "it has {} cells; name each in a heading, and put no comma in a number",
                row.len()
            ));
        }

        let [clients, rate] = [self.clients, self.rate].map(|column| row.get(column).unwrap_or_default());
        // Spreadsheets use other delimiters in languages that write a thousand as 1.000.
        let may_be_grouped = |cell: &&str| {
            cell.split_once('.').is_some_and(|(left, right)| left.len() <= 3 && right.len() == 3)
        };
        match [clients, rate].into_iter().find(may_be_grouped) {
            Some(cell) if delimiter != b',' => {
                Err(format!("the point in {cell} may separate thousands; remove it, or round the number"))
            }
            Some(_) | None => parse(clients, rate),
        }
    }
}

fn is_rate(name: &str) -> bool {
    let counted = TIMES.iter().find_map(|time| name.strip_suffix(time));
    RATES.contains(&name) || counted.is_some_and(|count| COUNTS.contains(&count))
}

fn parse(clients: &str, rate: &str) -> Result<Measurement, String> {
    match (clients.parse(), rate.parse()) {
        (Ok(clients @ 1.0..=1e9), Ok(rate @ 1e-9..=1e12)) => Ok((clients, rate)),
        _ => Err(format!(
            "{clients:?} and {rate:?} are not a number of clients and a rate; write positive numbers such as \
             16 and 1234.5"
        )),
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
    fn heading_tells_the_columns_apart() {
        for table in [
            "rate,clients\n100.5,1\n190,2\n",
            "run;Requests/s;Clients;\r\n7;100.5;1;\r\n;;;\r\n8;190;2;\r\n",
            "# the staging cluster\n\"clients\"\t\"rate\"\n\"1\"\t\"100.5\"\n2\t190",
        ] {
            assert_eq!(read_table(table), Ok(vec![(1.0, 100.5), (2.0, 190.0)]), "{table}");
        }
    }

    #[test]
    fn invalid_measurements_are_refused_with_their_place() {
        for (table, refusal) in [
            ("1,100\r\n\r\n2,x\r\n", r#"line 3: "2" and "x" are not"#),
            ("clients,latency\n1,100\n", "line 1: the heading"),
            ("clients,requests/min\n1,100\n", "line 1: the heading"),
            ("clients,rate,rate\n1,100,200\n", "line 1: the heading"),
            ("1,100\n2,1,900\n", "line 2: it has 3 cells"),
            ("1;100\n2;1.900\n", "line 2: the point in 1.900"),
            ("1;100,5\n", r#"line 1: "1" and "100,5" are not"#),
        ] {
            let error = read_table(table).expect_err(table);
            assert!(error.starts_with(refusal), "{error}");
        }
        for entry in ["1=", "=1", "0=5", "1=-5", "1=0", "1=nan", "inf=1", "1=2=3"] {
            assert!(read(entry).is_err(), "{entry}");
        }
        assert!(read("no/such/file").expect_err("no file").starts_with("cannot read no/such/file"));
    }
}
