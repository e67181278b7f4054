//! Checks a resource against the requirements of two-phase commit.

use std::fmt::Debug;

use quorate::{NodeId, TxId};

use super::resource::failure_of;
use super::{Resource, ResourceError};
use crate::event_loop::random_seed;

/// Checks a [`Resource`] in a test, on a database that nothing else uses. The check commits each of the two
/// `writes` twice.
///
/// `open` connects to the database. It is called again each time that the check has dropped the resource. If
/// you can, let `open` crash and restart the database first. `read` returns the committed data, such as the
/// balances of accounts. Each of the two `writes` has to change those data whenever it commits. The two
/// writes must not conflict, because the check prepares both at the same time.
///
/// # Errors
/// The first requirement that the resource does not meet.
pub async fn check_resource<T: Resource, D: PartialEq + Debug>(
    mut open: impl AsyncFnMut() -> Result<T, ResourceError>,
    mut read: impl AsyncFnMut(&T) -> Result<D, ResourceError>,
    writes: [T::Write; 2],
) -> Result<(), ResourceError> {
    let mut resource = succeeds("`open`", open().await)?;

    // The check uses the longest possible IDs, which differ only in their last digits.
    let coordinator = NodeId::new(random_seed() | 0xf << 60);
    // Each round commits one write and aborts the other, and the writes swap roles from round to round. The
    // last two rounds reopen the resource after each step.
    for (round, reopens) in [false, false, true, true].into_iter().enumerate() {
        let [committed, aborted, unknown] =
            [0, 1, 2].map(|offset| TxId { coordinator, number: u64::MAX - 3 * round as u64 - offset });
        let mut data = read(&resource).await?;
        // Each step has a name for errors, and the transactions that have to be prepared after it.
        let steps = [
            (Step::Prepare(committed, round % 2), "a prepare", &[committed][..]),
            (Step::Prepare(aborted, 1 - round % 2), "a second prepare", &[aborted, committed]),
            (Step::Commit(unknown), "the commit of an unknown transaction", &[aborted, committed]),
            (Step::Abort(unknown), "the abort of an unknown transaction", &[aborted, committed]),
            (Step::Apply(committed), "a commit", &[aborted]),
            (Step::Commit(committed), "a repeated commit", &[aborted]),
            (Step::Abort(committed), "the abort of a committed transaction", &[aborted]),
            (Step::Abort(aborted), "an abort", &[]),
            (Step::Abort(aborted), "a repeated abort", &[]),
            (Step::Commit(aborted), "the commit of an aborted transaction", &[]),
        ];

        for (step, name, expected) in steps {
            let result = match step {
                Step::Prepare(tx, write) => resource.prepare(tx, &writes[write]).await,
                Step::Apply(tx) | Step::Commit(tx) => resource.commit(tx).await,
                Step::Abort(tx) => resource.abort(tx).await,
            };
            succeeds(name, result)?;
            if reopens {
                drop(resource);
                resource = succeeds("`open`", open().await)?;
            }

            let name = if reopens { format!("{name} and a restart") } else { name.into() };
            let mut listed = succeeds("`prepared`", resource.prepared().await)?;
            listed.sort();
            if listed != expected {
                return Err(format!(
                    "after {name}, `prepared` has to list {expected:?}, and lists {listed:?}"
                )
                .into());
            }

            let before = data;
            data = read(&resource).await?;
            let must_change = matches!(step, Step::Apply(_));
            let has_changed = before != data;
            if has_changed != must_change {
                let wanted = if must_change { "change" } else { "stay the same" };
                return Err(format!(
                    "after {name}, the data have to {wanted}: they were {before:?}, and are {data:?}"
                )
                .into());
            }
        }
    }
    Ok(())
}

#[derive(Clone, Copy)]
enum Step {
    /// Prepares a transaction with the write at this index.
    Prepare(TxId, usize),
    /// Commits a prepared transaction. This is the only step that must change the data.
    Apply(TxId),
    Commit(TxId),
    Abort(TxId),
}

/// Returns `result`, but rewords an error as the violated requirement that the call `name` has to succeed.
fn succeeds<T>(name: &str, result: Result<T, ResourceError>) -> Result<T, ResourceError> {
    let explain = |error: ResourceError| failure_of(&*error, quorate::cluster::Level::FIRST);
    result.map_err(|error| format!("{name} has to succeed: {}", explain(error).message()).into())
}
