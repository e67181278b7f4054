//! The service as a `Replica` with its default settings, or as a `Client` of such replicas.

use clap::Parser;
use comparison::{Arguments, Put, Service, Table};
use quorate::{EntryMeta, State, Timestamp};
use quorate_tokio::{Client, Error, Query, Replica, StateError};
use serde::{Deserialize, Serialize};

#[derive(Debug, Default, Serialize, Deserialize)]
struct Store(Table);

impl State for Store {
    type Command = Put;
    type Reply = ();

    fn apply(&mut self, _: EntryMeta, put: &Put) {
        self.0.put(put);
    }
}

#[derive(Clone)]
struct OnQuorate(Replica<Store>);

impl Service for OnQuorate {
    async fn put(&self, put: Put) {
        self.0.command(put).await.unwrap();
    }

    async fn length_of(&self, key: u32) -> usize {
        self.0.read(move |store| store.0.length_of(key)).await.unwrap()
    }

    fn is_leader(&self) -> bool {
        self.0.status().is_leader
    }
}

#[derive(Serialize, Deserialize)]
struct LengthOf(u32);

impl Query<Store> for LengthOf {
    type Reply = usize;

    fn run(self, store: &Store, _: Timestamp) -> Result<usize, StateError> {
        Ok(store.0.length_of(self.0))
    }
}

#[derive(Clone)]
struct Outside(Client<Store>);

impl Service for Outside {
    async fn put(&self, put: Put) {
        self.0.command(put).await.unwrap();
    }

    async fn length_of(&self, key: u32) -> usize {
        self.0.query(LengthOf(key)).await.unwrap()
    }

    fn is_leader(&self) -> bool {
        false
    }
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    let Arguments { id, directory, listen, tls, addresses, .. } = Arguments::parse();
    let Some(position) = (id as usize).checked_sub(1) else {
        comparison::serve(Outside(Client::of(addresses).connect().await?)).await;
        return Ok(());
    };

    let mut builder = Replica::<Store>::at(&addresses[position], directory).listen(listen);
    if let Some(certificates) = tls {
        builder = builder.tls(certificates);
    }
    if id == 1 {
        builder = builder.init()?;
    }

    let replica = builder.cluster(addresses).serve_query::<LengthOf>().start().await?;
    replica.ready().await?;
    comparison::serve(OnQuorate(replica)).await;
    Ok(())
}
