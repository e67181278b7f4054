//! The second release of the tutorial's program, for the drills of `docs/runbook.md`.
//!
//! It adds a status page, a lock, and a defect: seat 0 panics. The variable `TLS` names a directory with
//! certificates, and `RELEASE=1` runs the first version. None of its code is for administration.

use quorate_tokio::{Client, EntryMeta, Error, Query, Replica, State, StateError, Timestamp};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

const FIRST_NODES: [&str; 3] = ["127.0.0.1:7501", "127.0.0.1:7502", "127.0.0.1:7503"];

/// The guest of each seat.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Seats(BTreeMap<u32, String>);

impl State for Seats {
    const VERSION: u8 = 2;

    type Command = (u32, String);
    type Reply = bool;

    /// Reserves a seat, unless another guest has it.
    fn apply(&mut self, _: EntryMeta, (seat, guest): &(u32, String)) -> bool {
        assert_ne!(*seat, 0, "seats are numbered from 1");
        self.0.entry(*seat).or_insert_with(|| guest.clone()) == guest
    }
}

/// A read that a client can send.
#[derive(Serialize, Deserialize)]
struct Show;

impl Query<Seats> for Show {
    type Reply = BTreeMap<u32, String>;

    fn run(self, seats: &Seats, _: Timestamp) -> Result<Self::Reply, StateError> {
        Ok(seats.0.clone())
    }
}

async fn serve(port: u16) -> Result<(), Error> {
    let node = Replica::<Seats>::at(format!("127.0.0.1:{port}"), format!("data-{port}"));
    let mut node = node.cluster(FIRST_NODES).serve_query::<Show>().http(format!("127.0.0.1:{}", port + 100));
    if let Ok(directory) = std::env::var("TLS") {
        node = node.tls(directory);
    }
    if std::env::var("RELEASE").is_ok_and(|release| release == "1") {
        node = node.max_version(1);
    }

    let node = node.start().await?;
    node.ready().await?;
    println!("{port} is ready");
    node.stopped().await
}

async fn connect() -> Result<Client<Seats>, Error> {
    match std::env::var("TLS") {
        Ok(directory) => Client::<Seats>::of(FIRST_NODES).tls(directory).connect().await,
        Err(_) => Client::<Seats>::of(FIRST_NODES).connect().await,
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["node", port] => serve(port.parse()?).await?,
        ["hold", name] => println!("{}", connect().await?.lock(name).await?.lost().await),
        ["reserve", seat, guest] => {
            let is_reserved = connect().await?.command((seat.parse()?, guest.into())).await?;
            println!("reserved: {is_reserved}");
        }
        ["show"] => println!("{:?}", connect().await?.query(Show).await?),
        _ => return Err("usage: node PORT | hold LOCK | reserve SEAT GUEST | show".into()),
    }
    Ok(())
}
