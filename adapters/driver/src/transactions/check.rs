//! Checks a resource against the requirements of two-phase commit.

use std::fmt::Debug;

use quorate::{NodeId, TxId};

use super::resource::failure_of;
use super::{Resource, ResourceError};
use crate::driver::random_seed;

/// Checks a [`Resource`] in a test, on a database that nothing else uses. It commits each write twice.
///
/// `open` connects to the database, each time after the previous resource was dropped. Let it crash and
/// restart the database first, if you can. `read` returns the committed data, such as the balances. Each of
/// the `writes` changes these whenever it commits, and both can be prepared at the same time: otherwise the
/// check waits for a lock.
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
    for (round, reopens) in [false, false, true, true].into_iter().enumerate() {
        let [kept, undone, unknown] =
            [0, 1, 2].map(|at| TxId { coordinator, number: u64::MAX - 3 * round as u64 - at });
        let mut data = read(&resource).await?;
        let steps = [
            (Step::Prepare(kept, round % 2), "a prepare", &[kept][..]),
            (Step::Prepare(undone, 1 - round % 2), "a second prepare", &[undone, kept]),
            (Step::Commit(unknown), "the commit of an unknown transaction", &[undone, kept]),
            (Step::Abort(unknown), "the abort of an unknown transaction", &[undone, kept]),
            (Step::Apply(kept), "a commit", &[undone]),
            (Step::Commit(kept), "a repeated commit", &[undone]),
            (Step::Abort(kept), "the abort of a committed transaction", &[undone]),
            (Step::Abort(undone), "an abort", &[]),
            (Step::Abort(undone), "a repeated abort", &[]),
            (Step::Commit(undone), "the commit of an aborted transaction", &[]),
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
    /// With the index of its write.
    Prepare(TxId, usize),
    /// The one commit that has an effect.
    Apply(TxId),
    Commit(TxId),
    Abort(TxId),
}

fn succeeds<T>(name: &str, result: Result<T, ResourceError>) -> Result<T, ResourceError> {
    result.map_err(|error| format!("{name} has to succeed: {}", failure_of(&*error).message()).into())
}
