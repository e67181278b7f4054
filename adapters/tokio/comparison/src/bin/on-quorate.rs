//! The service as a `Replica` with its default settings.

use comparison::{Arguments, Put, Service, Table};
use quorate::{EntryMeta, State};
use quorate_tokio::{Error, Replica};

#[derive(Debug, Default, serde::Serialize, serde::Deserialize)]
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

#[tokio::main]
async fn main() -> Result<(), Error> {
    let arguments = Arguments::parse();
    let builder = Replica::<Store>::at(arguments.own_address(), &arguments.directory);
    let builder = if arguments.id == 1 { builder.init()? } else { builder };
    let replica = builder.cluster(&arguments.addresses).start().await?;
    replica.ready().await?;
    comparison::serve(OnQuorate(replica)).await;
    Ok(())
}
