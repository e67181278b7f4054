//! Small values and locks without a leader.

mod lock;
mod schema;

pub use lock::RegisterGuard;

use std::fmt::{self, Debug};
use std::path::PathBuf;
use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use quorate::paxos::Change;
use quorate::paxos::lock::{Lock, LockChange};
use quorate::paxos::register::{self, Config, Outcome, Request};
use quorate::space::Heap;
use serde::{Serialize, de::DeserializeOwned};

use super::launch::{MAX_NODES, MAX_REQUESTS, launch};
use super::{Builder, Port, Running, refused, still_locked};
use crate::bare::Bare;
use crate::error::Error;
use crate::event_loop::Runtime;
use crate::replica::nesting;
use crate::start::NodeKind;
use crate::sync::Monitor;

/// All registers have to fit into one checkpoint.
const REGISTERS: usize = 1024;
const MAX_VALUE_BYTES: usize = 4096;
const REMEDY: &str = "it has forgotten its promises, and must not take part: put its latest directory back, \
    or copy the values from the other nodes to new registers with another `name`";

type Space = Heap<MAX_NODES, { MAX_NODES * MAX_REQUESTS }, 1, MAX_REQUESTS>;
type Service<V> = Bare<register::Registers<Edit<V>, Space, REGISTERS>>;

/// A type that [`Registers`] can hold. It has at most 64 levels of nesting, and 4 KiB when encoded.
pub trait RegisterValue:
    Clone + Default + Debug + Serialize + DeserializeOwned + Send + Sync + 'static
{
}

impl<V: Clone + Default + Debug + Serialize + DeserializeOwned + Send + Sync + 'static> RegisterValue for V {}

/// One node of 1,024 linearizable registers, numbered from 0. Each has a value and a [lock](Self::lock).
///
/// The set of nodes is fixed. After the first start, all nodes have to be connected once. From then on, any
/// majority can serve requests. A node that has lost its data stops. If a change fails,
/// [`Error::may_have_taken_effect`] tells whether repeating the change is safe.
///
/// All nodes need one type of values. A node whose type would misread its directory does not start.
#[derive_where::derive_where(Clone)]
#[derive(derive_more::Debug)]
#[debug("Registers({})", self.node.port.handle.id())]
#[must_use = "dropping the node stops it as in a crash"]
pub struct Registers<V: RegisterValue, R: Runtime> {
    node: Running<Service<V>, R>,
    locks: Arc<Monitor<lock::Locks>>,
}

impl<V: RegisterValue, R: Runtime> NodeKind for Registers<V, R> {
    type Runtime = R;
    type Settings = ();

    fn launch(builder: Builder<Self>) -> BoxFuture<'static, Result<Self, Error>> {
        let request_timeout = builder.settings.timeout;
        let config = move |id, nodes: &[_]| Config { request_timeout, ..Config::new(id, nodes) };
        Box::pin(async move {
            let locks = Arc::new(Monitor::new(lock::Locks::new(R::seed())));
            let settings = builder.settings;
            let directory = settings.storage.is_none().then(|| settings.directory.clone());
            let check = move || directory.map(schema::check::<V>).transpose();
            let update = R::unblock(check).boxed().await?.flatten();

            // The directory belongs to this node only once that has started.
            let node = launch(settings, config, Bare::new, REMEDY).await?;
            if let Some(update) = update {
                R::unblock(move || update.store()).boxed().await?;
            }
            Ok(Self { node, locks })
        })
    }
}

impl<V: RegisterValue, R: Runtime> Registers<V, R> {
    /// Configures the node that the others reach at `address`, as `host:port`, with its data in `directory`.
    /// End with [`start`](Builder::start).
    pub fn at(address: impl Into<String>, directory: impl Into<PathBuf>) -> Builder<Self> {
        Builder::new(Some("Registers"), address, directory, ())
    }

    /// Reads the value of a register. A register that was never changed has the default value.
    pub fn get(&self, register: u16) -> BoxFuture<'static, Result<V, Error>> {
        let node = self.node.port();
        Box::pin(async move { Ok(node.read(register).await?.0) })
    }

    /// Atomically replaces the value of a register by the result of `update`, and returns the new value. If
    /// `update` returns `None`, the register is unchanged. The node may call `update` several times, so the
    /// function has to be short and free of side effects.
    ///
    /// If the future is dropped, the change may still take effect, and a new call applies it again.
    pub fn update(
        &self,
        register: u16,
        update: impl Fn(&V) -> Option<V> + Send + Sync + 'static,
    ) -> BoxFuture<'static, Result<Option<V>, Error>> {
        let node = self.node.port();
        let update = Arc::new(update);
        Box::pin(async move {
            match node.run(register, Some(Edit::Value(update.clone()))).await? {
                Ok((value, _)) => Ok(Some(value)),
                // The register is unchanged: either `update` has returned `None`, or the new value is
                // invalid. Calling `update` again tells which.
                Err((present, _)) => {
                    let Some(new) = update(&present) else { return Ok(None) };
                    check_value(&new)?;
                    Err(refused("`update` has had two results for one value: remove its side effects"))
                }
            }
        })
    }

    /// Waits until the locks of dropped guards are released, refuses further requests, and closes the files.
    /// If the future is dropped, the node may keep running: call this again.
    ///
    /// # Errors
    /// The node had stopped before for another reason, its disk hangs, or it cannot release a lock in time.
    pub fn shutdown(&self) -> BoxFuture<'static, Result<(), Error>> {
        let Self { node, locks } = self.clone();
        Box::pin(async move {
            let all_released = locks.until(|locks| locks.are_released().then_some(()));
            let has_timed_out = node.port.within(node.port.timeout, all_released).await == Ok(None);
            node.shut_down().await?;
            if has_timed_out { Err(still_locked()) } else { Ok(()) }
        })
    }

    /// Waits until the node has stopped and closed its files.
    ///
    /// # Errors
    /// The node was not shut down.
    pub fn stopped(&self) -> BoxFuture<'static, Result<(), Error>> {
        self.node.stopped()
    }
}

impl<V: RegisterValue> Port<Service<V>> {
    async fn read(&self, register: u16) -> Result<(V, Lock), Error> {
        let (Ok(contents) | Err(contents)) = self.run(register, None).await?;
        Ok(contents)
    }

    /// Applies `edit` to a register, or only reads the register if `edit` is `None`. Returns the value and
    /// the lock afterwards. The inner result is `Ok` if the edit was applied, and `Err` if the register is
    /// unchanged.
    async fn run(&self, register: u16, edit: Option<Edit<V>>) -> Result<Result<(V, Lock), (V, Lock)>, Error> {
        const NO_MAJORITY: &str = "no majority has answered, or the nodes are new and have not all met";
        if usize::from(register) >= REGISTERS {
            return Err(refused(format!("there is no register {register}: choose one below {REGISTERS}")));
        }

        let request = edit.map_or(Request::Get { register }, |change| Request::Change { register, change });
        match self.request(request).await? {
            Outcome::Applied(contents) => Ok(Ok(contents)),
            Outcome::Current(contents) => Ok(Err(contents)),
            Outcome::TimedOut => Err(self.unavailable(NO_MAJORITY)),
            Outcome::Unknown => Err(self.unavailable(NO_MAJORITY).in_doubt()),
            Outcome::Refused(cause) => {
                Err(Error::encoding("the new value", quorate::codec::InvalidValue::of::<V>(cause)))
            }
        }
    }
}

/// Refuses a value that the other nodes could not store or decode.
fn check_value(value: &impl RegisterValue) -> Result<(), Error> {
    if nesting::encode("the new value", value)?.len() > MAX_VALUE_BYTES {
        return Err(refused(format!("the value has more than {MAX_VALUE_BYTES} bytes: use a `Replica`")));
    }
    Ok(())
}

type Update<V> = Arc<dyn Fn(&V) -> Option<V> + Send + Sync>;

/// A change of the value of a register, or of its lock.
enum Edit<V> {
    Value(Update<V>),
    Lock(LockChange),
}

impl<V: RegisterValue> Change for Edit<V> {
    type Value = (V, Lock);

    /// Returns the new value and lock, or `None` if the register stays unchanged. An invalid value is
    /// rejected.
    fn apply(&self, (value, lock): &(V, Lock)) -> Option<(V, Lock)> {
        Some(match self {
            Self::Value(update) => (update(value).filter(|new| check_value(new).is_ok())?, *lock),
            Self::Lock(change) => (value.clone(), change.apply(lock)?),
        })
    }
}

impl<V> Debug for Edit<V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Edit").finish_non_exhaustive()
    }
}
