//! Reports the sagas in doubt to operators, and passes on their decisions.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use futures_util::{FutureExt, TryFutureExt};
use quorate::saga::{Command, Decision, Reply, SagaStatus};

use super::{NodeHandle, Table, retry};
use crate::admin::{Answer, MAX_LISTED_TRANSACTIONS, PendingTransaction, Request};
use crate::error::Error;
use crate::problem::{Kind, Problem};
use crate::replica::ReplicaHandle;
use crate::replica::api::admin::Extension;

const PROBLEM: &str = "sagas wait for an operator: see `quorate transactions`, or `in_doubt`";

pub(super) struct Doubts(ReplicaHandle<Table>);

impl Doubts {
    pub(super) fn start(table: &ReplicaHandle<Table>, node: &NodeHandle) -> Self {
        node.tasks().spawn(Box::pin(report(table.clone(), node.clone()).map(drop)));
        Self(table.clone())
    }

    async fn list(self: Arc<Self>) -> Result<Answer, Error> {
        // A doubt is shown even without a majority. But a stale copy, such as that of a node which is still
        // joining, cannot show that there is none.
        let mut names = self.0.read_stale(names_in_doubt).await?;
        if names.is_empty() {
            names = self.0.read(names_in_doubt).await?;
        }

        let listed = names.iter().take(MAX_LISTED_TRANSACTIONS);
        Ok(Answer::Transactions(listed.map(|name| PendingTransaction::of_saga(name)).collect()))
    }
}

impl Extension for Doubts {
    fn serve(self: Arc<Self>, request: &Request) -> Option<BoxFuture<'static, Result<Answer, Error>>> {
        match request {
            Request::Transactions => Some(self.list().boxed()),
            Request::ResolveSaga(name, decision) => {
                Some(resolve(self.0.clone(), name.clone(), *decision).map_ok(Answer::Found).boxed())
            }
            _ => None,
        }
    }
}

/// Reports a problem for as long as any saga is in doubt. The loop ends when the node stops.
async fn report(table: ReplicaHandle<Table>, node: NodeHandle) -> Result<(), Error> {
    loop {
        retry(&node, || table.wait_for(|table| table.has_doubts().then_some(()))).await?;
        table.set_service_problems([Problem::degraded(Kind::InDoubt, PROBLEM)]);

        retry(&node, || table.wait_for(|table| (!table.has_doubts()).then_some(()))).await?;
        table.set_service_problems([]);
    }
}

pub(super) fn names_in_doubt(table: &Table) -> Vec<String> {
    let in_doubt = table.list(Some(SagaStatus::InDoubt), None);
    in_doubt.map(|summary| String::from_utf8_lossy(&summary.saga).into()).collect()
}

pub(super) async fn resolve(
    table: ReplicaHandle<Table>,
    name: String,
    decision: Decision,
) -> Result<bool, Error> {
    let reply = table.command(Command::Resolve { saga: name.into(), decision }).await?;
    Ok(reply == Reply::Accepted)
}
