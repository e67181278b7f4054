//! The requests of operators that concern transactions.

use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use quorate::TxId;
use quorate::cluster::Operation;
use quorate::two_phase::xa::{Decision, Status};

use super::worker::Worker;
use crate::admin::{Answer, MAX_LISTED_TRANSACTIONS, PendingTransaction, Request};
use crate::error::{Error, ErrorKind};
use crate::replica::api::admin::{Extension, millis};

impl Extension for Worker {
    fn serve(self: Arc<Self>, request: &Request) -> Option<BoxFuture<'static, Result<Answer, Error>>> {
        Some(match *request {
            Request::Transactions => self.list().boxed(),
            Request::Resolve(tx, decision) => self.resolve_listed(tx, decision).boxed(),
            Request::ResolveHere(tx, decision) => {
                async move { self.resolve_here(tx, decision).await.map(|()| Answer::Found(true)) }.boxed()
            }
            Request::Change(Operation::Remove(id)) => {
                // The resource at an address belongs to the latest member there. Only that one is drained.
                let members = self.handle.status().members;
                let address = members.iter().find(|member| member.id == id)?.address.clone();
                members.iter().rfind(|member| member.address == address).filter(|latest| latest.id == id)?;
                async move { self.remove(address).await.map(|()| Answer::Done) }.boxed()
            }
            _ => return None,
        })
    }

    #[cfg(feature = "http")]
    fn encode_metrics(
        &self,
        encoder: &mut prometheus_client::encoding::DescriptorEncoder<'_>,
    ) -> std::fmt::Result {
        super::metrics::encode(self, encoder)
    }
}

impl Worker {
    async fn list(self: Arc<Self>) -> Result<Answer, Error> {
        self.check_bootstrapped().await?;
        let listed = self.listed().await?;

        let describe = |status: Status| PendingTransaction {
            transaction: status.id.to_string(),
            key: status.key,
            since_ms: millis(status.age),
            state: status.outcome.name().into(),
            pending: status.pending,
            mixed: status.mixed,
        };
        Ok(Answer::Transactions(listed.into_iter().take(MAX_LISTED_TRANSACTIONS).map(describe).collect()))
    }

    /// The transactions in doubt. An operator gets an error where a program would keep waiting.
    async fn listed(self: &Arc<Self>) -> Result<Vec<Status>, Error> {
        let message = "this node does not know its transactions yet: ask again, or ask another node";
        let listed = self.in_doubt_until(self.after(self.timeout)).await;
        listed.ok_or_else(|| Error::new(ErrorKind::Unavailable, message))
    }

    /// Decides a transaction only if it is listed, so that a mistyped ID aborts no healthy transaction.
    async fn resolve_listed(self: Arc<Self>, tx: TxId, decision: Decision) -> Result<Answer, Error> {
        self.handle.read(|_| ()).await?;
        let is_listed = self.listed().await?.iter().any(|status| status.id == tx);
        if is_listed {
            self.resolve(tx, decision).await?;
        }
        Ok(Answer::Found(is_listed))
    }
}
