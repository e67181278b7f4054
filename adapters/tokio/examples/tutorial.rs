//! The program of `docs/library/tutorial.md`.

use quorate::{EntryMeta, State};
use quorate_tokio::{Error, Replica};
use std::collections::BTreeMap;
use tokio::io::{AsyncBufReadExt, BufReader};

/// Who has which seat.
#[derive(Debug, Default, serde::Serialize, serde::Deserialize)]
struct Seats(BTreeMap<u32, String>);

impl State for Seats {
    type Command = (u32, String);
    type Reply = bool;

    /// Reserves a seat, unless another guest has it.
    fn apply(&mut self, _: EntryMeta, (seat, guest): &(u32, String)) -> bool {
        self.0.entry(*seat).or_insert_with(|| guest.clone()) == guest
    }
}

async fn answer(seats: &Replica<Seats>, line: &str) -> Result<String, Error> {
    Ok(match line.split_whitespace().collect::<Vec<_>>()[..] {
        ["reserve", seat, guest] => match seat.parse() {
            Ok(seat) => format!("reserved: {}", seats.command((seat, guest.into())).await?),
            Err(_) => "a seat is a number".into(),
        },
        ["show"] => seats.read(|seats| format!("{:?}", seats.0)).await?,
        ["status"] => seats.status().to_string(),
        ["remove", address] => seats.remove(address).await.map(|()| "removed".into())?,
        _ => "reserve SEAT GUEST | show | status | remove ADDRESS".into(),
    })
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let port = std::env::args().nth(1).ok_or("name a port")?;
    let first_nodes = ["127.0.0.1:7501", "127.0.0.1:7502", "127.0.0.1:7503"];
    let seats = Replica::<Seats>::at(format!("127.0.0.1:{port}"), format!("data-{port}"));
    let seats = seats.cluster(first_nodes).start().await?;
    seats.ready().await?;
    println!("ready");

    let mut lines = BufReader::new(tokio::io::stdin()).lines();
    while let Some(line) = lines.next_line().await? {
        println!("{}", answer(&seats, &line).await.unwrap_or_else(|error| format!("error: {error}")));
    }
    Ok(seats.shutdown().await?)
}
