//! The nodes and the client of `docs/library/tutorial.md`.

use quorate_tokio::{
    Client, EntryMeta, Error, Query, Replica, ReplicaBuilder, State, StateError, Timestamp, Tokio,
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

const FIRST_NODES: [&str; 3] = ["127.0.0.1:7501", "127.0.0.1:7502", "127.0.0.1:7503"];

/// The guest of each seat.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Seats(BTreeMap<u32, String>);

impl State for Seats {
    type Command = (u32, String);
    type Reply = bool;

    /// Reserves a seat, unless another guest has it.
    fn apply(&mut self, _: EntryMeta, (seat, guest): &(u32, String)) -> bool {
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

fn settings(port: &str) -> ReplicaBuilder<Seats, Tokio> {
    let node = Replica::at(format!("127.0.0.1:{port}"), format!("data-{port}"));
    node.cluster(FIRST_NODES).serve_clients().serve_query::<Show>()
}

async fn serve(port: &str, replaced: Option<&str>) -> Result<(), Error> {
    let node = settings(port).start().await?;
    node.ready().await?;
    if let Some(address) = replaced {
        node.remove(address).await?;
    }
    println!("{port} is ready");
    node.stopped().await
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let connect = || Client::<Seats>::of(FIRST_NODES).connect();
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["init", port] => drop(settings(port).init()?),
        ["node", port] => serve(port, None).await?,
        ["node", port, "replaces", address] => serve(port, Some(address)).await?,
        ["reserve", seat, guest] => {
            let is_reserved = connect().await?.command((seat.parse()?, guest.into())).await?;
            println!("reserved: {is_reserved}");
        }
        ["show"] => println!("{:?}", connect().await?.query(Show).await?),
        _ => return Err("usage: init PORT | node PORT [replaces ADDRESS] | reserve SEAT GUEST | show".into()),
    }
    Ok(())
}
