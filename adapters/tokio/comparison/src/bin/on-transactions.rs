//! A node of `Transactions`. An operation writes the caller's row in the resources of the first two nodes.
//!
//! The resources are PostgreSQL servers if the command line names some, and otherwise tables in memory.

use std::collections::BTreeMap;
use std::sync::Mutex;

use comparison::in_cluster;
use load::{Arguments, Call, Load, Put, Result, Table, UPDATE, leak, serve};
use quorate_tokio::postgres::{Client, NoTls, Postgres, Statements};
use quorate_tokio::{Resource, Transactions, TxId};
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
struct Write(Put);

impl Statements for Write {
    async fn execute(&self, client: &Client) -> Result {
        match client.execute(UPDATE, &[&self.0.key.cast_signed(), &&*self.0.value]).await? {
            1 => Ok(()),
            _ => Err("there is no such row".into()),
        }
    }
}

#[derive(Default)]
struct Memory {
    table: Mutex<Table>,
    prepared: Mutex<BTreeMap<TxId, Put>>,
}

impl Resource for Memory {
    type Write = Write;

    async fn prepare(&self, tx: TxId, write: &Write) -> Result {
        self.prepared.lock().unwrap().insert(tx, write.0.clone());
        Ok(())
    }

    async fn commit(&self, tx: TxId) -> Result {
        if let Some(put) = self.prepared.lock().unwrap().remove(&tx) {
            self.table.lock().unwrap().put(&put);
        }
        Ok(())
    }

    async fn abort(&self, tx: TxId) -> Result {
        self.prepared.lock().unwrap().remove(&tx);
        Ok(())
    }

    async fn prepared(&self) -> Result<Vec<TxId>> {
        Ok(self.prepared.lock().unwrap().keys().copied().collect())
    }
}

#[tokio::main]
async fn main() -> Result {
    let arguments = Arguments::of_process();

    // No transaction names the resource of the third node, so it needs no database.
    match arguments.databases.get(arguments.id as usize - 1) {
        Some(database) => run_node(arguments, Postgres::new("comparison", database, NoTls)?).await,
        None => run_node(arguments, Memory::default()).await,
    }
}

async fn run_node(arguments: &'static Arguments, resource: impl Resource<Write = Write>) -> Result {
    let builder = Transactions::at(&arguments.listen, &arguments.directory, resource);
    let node = leak(in_cluster!(builder, arguments).start().await?);
    node.ready().await?;

    let transact = move |call: Call| async move {
        let write = || Write(Put { key: call.caller as u32, value: call.value.clone() });
        Ok(node.transact([0, 1].map(|at| (&arguments.addresses[at], write()))).await?)
    };
    serve(arguments, || node.status().is_leader, async |load: Load| load.run(transact).await).await
}
