//! The service as a `Replica` whose state is a table in redb.

use bytes::Bytes;
use comparison::in_cluster;
use load::{Arguments, Call, Load, Put, Result, leak, serve};
use quorate_tokio::redb::{self, Redb, RedbState, Table, Transaction};
use quorate_tokio::{EntryMeta, Replica};

const VALUES: Table<u32, Bytes> = Table::new("values");

struct Store;

impl RedbState for Store {
    type Command = Put;
    type Reply = ();

    fn apply(write: &Transaction, _: EntryMeta, put: &Put) -> redb::Result<()> {
        write.insert(VALUES, &put.key, &put.value)
    }
}

#[tokio::main]
async fn main() -> Result {
    let arguments = Arguments::of_process();
    let builder = Replica::<Redb<Store>>::at(&arguments.listen, &arguments.directory);
    let replica = leak(in_cluster!(builder, arguments).start().await?);
    replica.ready().await?;

    let put = move |call: Call| async move { Ok(replica.command(call.put()).await?) };
    serve(arguments, || replica.status().is_leader, async |load: Load| load.run(put).await).await
}
