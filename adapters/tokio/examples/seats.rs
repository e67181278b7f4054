//! Seat reservations with TLS. `seats DIRECTORY CERTIFICATES OWN_ADDRESS ADDRESS...` reserves a seat.

use quorate_tokio::{EntryMeta, Error, Replica, State};
use std::collections::HashMap;

#[derive(Debug, Default, serde::Serialize, serde::Deserialize)]
struct Seats(HashMap<u32, String>);

impl State for Seats {
    type Command = (u32, String);
    type Reply = bool;

    fn apply(&mut self, _: EntryMeta, (seat, guest): &(u32, String)) -> bool {
        self.0.entry(*seat).or_insert_with(|| guest.clone()) == guest
    }
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [data, certificates, address, nodes @ ..] = &arguments[..] else { panic!("too few arguments") };
    let seats = Replica::<Seats>::at(address, data).cluster(nodes).tls(certificates).start().await?;
    seats.ready().await?;
    let is_mine = seats.command((7, address.clone())).await?;
    let holder = seats.read(|seats| seats.0.get(&7).cloned()).await?;
    println!("seat 7 is mine: {is_mine}; it belongs to {holder:?}");
    seats.stopped().await
}
