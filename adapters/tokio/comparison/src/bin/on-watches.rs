//! A `Replica` that emits each value as an event, or a `Client` that writes values and watches them.

use bytes::Bytes;
use comparison::in_cluster;
use load::{Arguments, Call, Load, Put, Result, Table, WATCHES, Watchers, leak, serve};
use quorate_tokio::{Client, EntryMeta, Event, Replica, State};
use serde::{Deserialize, Serialize};

#[derive(Debug, Default, Serialize, Deserialize)]
struct Store {
    table: Table,
    #[serde(skip)]
    events: Vec<Event>,
}

impl State for Store {
    type Command = Put;
    type Reply = ();

    fn apply(&mut self, _: EntryMeta, put: &Put) {
        self.table.put(put);
        self.events.push(Event::new(Watchers::key_of(put.key as usize), &put.value));
    }

    fn take_events(&mut self) -> Vec<Event> {
        std::mem::take(&mut self.events)
    }
}

#[tokio::main]
async fn main() -> Result {
    let arguments = Arguments::of_process();
    match arguments.address() {
        Some(address) => run_node(arguments, address).await,
        None => run_client(arguments).await,
    }
}

async fn run_node(arguments: &Arguments, address: &str) -> Result {
    let builder = Replica::<Store>::at(address, &arguments.directory).serve_clients();
    let replica = in_cluster!(builder, arguments).start().await?;
    replica.ready().await?;

    serve(arguments, || replica.status().is_leader, async |load: Load| load.unknown()).await
}

async fn run_client(arguments: &Arguments) -> Result {
    let client = leak(Client::<Store>::of(&arguments.addresses).connect().await?);
    let watchers = leak(Watchers::new(arguments.callers));

    let index = client.index().await?;
    for _ in 0..WATCHES {
        let mut watch = client.watch::<Bytes>(Watchers::PREFIX, index);
        watchers.spawn(async move {
            loop {
                watchers.on_event(&watch.next().await?.key)?;
            }
        });
    }

    let put = move |call: Call| async move {
        client.command(Put { key: call.caller as u32, value: call.value }).await?;
        watchers.seen_by_all(call.caller).await
    };
    serve(arguments, || false, async |load: Load| load.run(put).await).await
}
