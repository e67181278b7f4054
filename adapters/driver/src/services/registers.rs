//! Small values and locks without a leader.

mod lock;

pub use lock::RegisterGuard;

use std::fmt::{self, Debug};
use std::sync::Arc;

use quorate::codec::encoded_bytes;
use quorate::paxos::Change;
use quorate::paxos::lock::{Lock, LockChange};
use quorate::paxos::register::{self, Config, Outcome, Request};
use quorate::space::Heap;
use serde::{Serialize, de::DeserializeOwned};

use super::builder::{MAX_NODES, MAX_REQUESTS};
use super::{Builder, Door, Port, refused};
use crate::bare::Bare;
use crate::driver::Runtime;
use crate::replica::Error;
use crate::sync::Monitor;

/// All registers have to fit into one checkpoint.
const REGISTERS: usize = 1024;
const MAX_VALUE_BYTES: usize = 4096;
const REMEDY: &str = "it has forgotten its promises, and must not take part: put its latest directory back, \
    or copy the values from the other nodes to new registers with another `name`";

type Space = Heap<MAX_NODES, { MAX_NODES * MAX_REQUESTS }, 1, MAX_REQUESTS>;
type Service<V> = Bare<register::Registers<Edit<V>, Space, REGISTERS>>;

/// A type that [`Registers`] can hold. Its encoding may have up to 4 KiB.
pub trait RegisterValue:
    Clone + Default + Debug + Serialize + DeserializeOwned + Send + Sync + 'static
{
}

impl<V: Clone + Default + Debug + Serialize + DeserializeOwned + Send + Sync + 'static> RegisterValue for V {}

/// One node of 1,024 linearizable registers, numbered from 0. Each has a value and a [lock](Self::lock).
///
/// The nodes are fixed. All of them have to meet once, and then any majority serves. A node that has lost its
/// data stops. If a change fails, [`Error::may_have_taken_effect`] tells whether it is safe to repeat.
#[must_use = "dropping the node stops it as in a crash"]
pub struct Registers<V: RegisterValue, R: Runtime>(Arc<Door<Service<V>, R, Arc<Monitor<lock::Locks>>>>);

door!(Registers<V: RegisterValue>, shut_down_unlocked);

impl<V: RegisterValue, R: Runtime> Builder<Registers<V, R>> {
    /// Starts the node, without waiting for its peers. [`Builder`] lists the errors.
    pub fn start(self) -> R::Output<Result<Registers<V, R>, Error>> {
        let request_timeout = self.timeout;
        let config = move |id, nodes: &[_]| Config { request_timeout, ..Config::new(id, nodes) };
        R::wait(async move {
            let locks = Arc::new(Monitor::new(lock::Locks::new(R::seed())));
            self.launch(config, Bare::new, REMEDY, locks).await.map(Registers)
        })
    }
}

impl<V: RegisterValue, R: Runtime> Registers<V, R> {
    /// Reads a value. It is the default until its first change.
    pub fn get(&self, register: u16) -> R::Output<Result<V, Error>> {
        let node = Arc::clone(&self.0.node);
        R::wait(async move { Ok(node.read(register).await?.0) })
    }

    /// Computes the new value from the present one, atomically, and returns it. If the function returns
    /// `None`, the value stays. The node may call it several times, so it has to be short and without side
    /// effects.
    ///
    /// If the future is dropped, the change may still take effect, and a new call applies it again.
    pub fn update(
        &self,
        register: u16,
        update: impl Fn(&V) -> Option<V> + Send + Sync + 'static,
    ) -> R::Output<Result<Option<V>, Error>> {
        let (node, update) = (Arc::clone(&self.0.node), Arc::new(update));
        R::wait(async move {
            match node.run(register, Some(Edit::Value(update.clone()))).await? {
                Ok((value, _)) => Ok(Some(value)),
                Err((present, _)) if update(&present).is_none() => Ok(None),
                Err(_) => {
                    Err(refused(format!("the value has more than {MAX_VALUE_BYTES} bytes: use a `Replica`")))
                }
            }
        })
    }
}

impl<V: RegisterValue> Port<Service<V>> {
    async fn read(&self, register: u16) -> Result<(V, Lock), Error> {
        let (Ok(contents) | Err(contents)) = self.run(register, None).await?;
        Ok(contents)
    }

    /// The contents of the register are `Ok` if the edit has made them, and `Err` if they are unchanged.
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

type Update<V> = Arc<dyn Fn(&V) -> Option<V> + Send + Sync>;

/// A change of the value of a register, or of its lock.
enum Edit<V> {
    Value(Update<V>),
    Lock(LockChange),
}

impl<V: RegisterValue> Change for Edit<V> {
    type Value = (V, Lock);

    fn apply(&self, (value, lock): &(V, Lock)) -> Option<(V, Lock)> {
        Some(match self {
            Self::Value(update) => {
                (update(value).filter(|new| encoded_bytes(new) <= MAX_VALUE_BYTES)?, *lock)
            }
            Self::Lock(change) => (value.clone(), change.apply(lock)?),
        })
    }
}

impl<V> Debug for Edit<V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Edit").finish_non_exhaustive()
    }
}
