//! The task of a board that keeps a register.

mod lock;

pub use lock::{RegisterGuard, RegisterLock};

use crate::board::{Wake, exchange};
use crate::lease::LockLimits;
use crate::mailbox::Mailbox;
use crate::{Board, CryptoRng, Radio, Watchdog, now};
use core::fmt::Debug;
use embassy_sync::blocking_mutex::CriticalSectionMutex;
use embedded_storage::nor_flash::NorFlash;
use postcard::experimental::max_size::MaxSize;
use quorate::paxos::register::Outcome;
use quorate::paxos::{Change, Update};
use quorate_radio::{CommandError, Counters, Error, FRAME_BYTES, RegisterMemory, Sizes};
use serde::{Serialize, de::DeserializeOwned};

/// The value of a [`Register`]: any type with these traits whose encoding has at most 128 bytes, or 92 beside
/// a lock. Boards do not check that it [decodes again](quorate::codec::round_trip).
pub trait RegisterValue:
    Clone + Debug + Default + PartialEq + MaxSize + Serialize + DeserializeOwned + 'static
{
}

impl<T: Clone + Debug + Default + PartialEq + MaxSize + Serialize + DeserializeOwned + 'static> RegisterValue
    for T
{
}

/// Adds the state of a [`RegisterLock`] to a [`Register`].
pub type WithLock = quorate::paxos::lock::LockChange;

/// Leaves the lock out of a [`Register`].
#[derive(Debug)]
pub enum WithoutLock {}

impl Change for WithoutLock {
    type Value = ();

    fn apply(&self, (): &()) -> Option<()> {
        match *self {}
    }
}

/// The counters of a register's radio.
#[derive(Clone, Copy, Debug)]
#[cfg_attr(feature = "defmt", derive(defmt::Format))]
#[non_exhaustive]
pub struct RegisterStatus {
    /// The frames that the board has sent, received and dropped since its boot.
    pub link: Counters,
    /// Messages that the board could not decode, such as values of another firmware.
    pub malformed_messages: u32,
}

/// A value that a fixed set of `NODES` boards replicates with Paxos, in about half the code of a
/// [`Voter`](crate::Voter).
///
/// The initial value is the default of `T`. Reads and changes are linearizable, and need a majority of the
/// boards. A board executes its calls one at a time, in order. Calls wait until the board runs.
///
/// ```
/// use quorate_embassy::{CommandError, Register};
///
/// static PARTS: Register<u32, 3> = Register::new();
///
/// // `PARTS.run(board, &[1, 2, 3])` runs beside this.
/// async fn take_part() -> Result<bool, CommandError> {
///     Ok(PARTS.update(|parts| parts.checked_sub(1)).await?.is_ok())
/// }
/// ```
///
/// # Errors
///
/// A call fails if no majority has answered in time, or if the board has stopped. A change that has failed or
/// was dropped may still take effect, once. It cannot do so after a later change of this board has succeeded.
pub struct Register<T: RegisterValue, const NODES: usize, L: Change = WithoutLock> {
    mailbox: Mailbox<Request<T, L>, Outcome<Contents<T, L>>>,
    status: CriticalSectionMutex<Option<RegisterStatus>>,
}

/// `None` reads the register.
type Request<T, L> = Option<Edit<T, L>>;

/// The value and the lock.
type Contents<T, L> = (T, <L as Change>::Value);

/// A change of the value or of the lock.
#[derive(Debug)]
enum Edit<T, L> {
    Value(Update<T>),
    Lock(L),
}

impl<T: RegisterValue, L: Change> Change for Edit<T, L> {
    type Value = Contents<T, L>;

    fn apply(&self, (value, lock): &Contents<T, L>) -> Option<Contents<T, L>> {
        Some(match self {
            Self::Value(update) => (update.apply(value)?, lock.clone()),
            Self::Lock(change) => (value.clone(), change.apply(lock)?),
        })
    }
}

impl<T: RegisterValue, const NODES: usize, L: Change<Value: MaxSize>> Register<T, NODES, L> {
    const SIZES: Sizes = RegisterMemory::<Edit<T, L>, NODES>::SIZES;

    /// A register that does not run yet. Its memory is in the future of [`run`](Self::run).
    #[must_use]
    #[expect(clippy::new_without_default, reason = "it is made for a `static`")]
    pub const fn new() -> Self {
        const { _ = Self::SIZES };
        Self { mailbox: Mailbox::new(), status: CriticalSectionMutex::new(None) }
    }

    /// Runs one of the `boards` until it has to stop, and returns why. Call it in one task.
    ///
    /// The IDs are at most 65,535, and never change. The register first becomes available when each board has
    /// heard from all others.
    pub async fn run<R: Radio, G: CryptoRng, W: Watchdog, F: NorFlash, const START: u32, const END: u32>(
        &self,
        mut board: Board<R, G, W, F, START, END>,
        boards: &[u64; NODES],
    ) -> Error<F::Error> {
        const { Board::<R, G, W, F, START, END>::check(Self::SIZES) };
        let _running = self.mailbox.start();

        let mut memory = RegisterMemory::new(&board.config, board.radio.phy(), &mut board.rng, boards, now());
        let mut member = match memory.start(&board.config, boards, board.flash, START..END) {
            Ok(member) => member,
            Err(error) => return error,
        };
        let has_lock = L::Value::POSTCARD_MAX_SIZE > 0;
        if has_lock {
            let limits = LockLimits::new(&board.config, board.radio.phy(), NODES, &board.watchdog);
            self.mailbox.on_started(board.config.id, board.rng.next_u64(), limits);
        }

        let mut frame = [0; FRAME_BYTES];
        loop {
            if let Err(error) = member.poll(now()) {
                return error;
            }

            self.status.lock(|status| {
                let link = *member.link().counters();
                *status = Some(RegisterStatus { link, malformed_messages: member.malformed_messages() });
            });
            self.mailbox.respond(member.take_response());

            let receiver = member.receiver();
            match exchange(
                &mut board.radio,
                &mut board.watchdog,
                member.link(),
                receiver,
                &self.mailbox,
                &mut frame,
            )
            .await
            {
                Wake::Frame(len) => member.receive(now(), frame.get_mut(..len).unwrap_or_default()),
                Wake::Request(edit) => member.request(edit),
                Wake::Time => {}
            }
        }
    }

    /// Reads the value. A read writes nothing, unless it finds an unfinished change.
    ///
    /// # Errors
    /// See [`Register`].
    pub async fn get(&self) -> Result<T, CommandError> {
        let (Ok(value) | Err(value)) = self.call(None).await?;
        Ok(value)
    }

    /// Replaces the value.
    ///
    /// # Errors
    /// See [`Register`].
    pub async fn set(&self, value: T) -> Result<(), CommandError> {
        self.call(Some(Update::Set(value))).await.map(drop)
    }

    /// Replaces the value if it is the expected one. The inner result is `Ok` with the new value, or `Err`
    /// with the current one.
    ///
    /// # Errors
    /// See [`Register`].
    pub fn compare_and_set(
        &self,
        expected: T,
        new: T,
    ) -> impl Future<Output = Result<Result<T, T>, CommandError>> {
        self.call(Some(Update::CompareAndSet { expected, new }))
    }

    /// Computes the new value from the current one, possibly several times. The inner result is `Ok` with
    /// the new value, or `Err` with the current one if `update` has returned `None`.
    ///
    /// # Errors
    /// See [`Register`].
    pub fn update(
        &self,
        update: fn(&T) -> Option<T>,
    ) -> impl Future<Output = Result<Result<T, T>, CommandError>> {
        self.call(Some(Update::With(update)))
    }

    /// The latest status; `None` until the board has started.
    pub fn status(&self) -> Option<RegisterStatus> {
        self.status.lock(|status| *status)
    }

    /// Applies `update`, or reads the value for `None`. The inner result is `Ok` with the new value after a
    /// change, and otherwise `Err` with the current value.
    async fn call(&self, update: Option<Update<T>>) -> Result<Result<T, T>, CommandError> {
        match self.mailbox.call(update.map(Edit::Value)).await.ok_or(CommandError::Stopped)? {
            Outcome::Applied((value, _)) => Ok(Ok(value)),
            Outcome::Current((value, _)) => Ok(Err(value)),
            Outcome::TimedOut | Outcome::Unknown => Err(CommandError::TimedOut),
            Outcome::Refused(_) => Err(CommandError::Invalid),
        }
    }
}
