//! The task of a member.

use crate::board::{Wake, exchange};
use crate::lease::LockLimits;
use crate::output::SharedPause;
use crate::{Board, CryptoRng, Handle, Radio, Watchdog, now};
use core::ops::Deref;
use embassy_sync::blocking_mutex::CriticalSectionMutex;
use embedded_storage::nor_flash::NorFlash;
use quorate::{Bounded, raft};
use quorate_radio::{Counters, Error, FRAME_BYTES, Member, Membership, Memory, NoContact, Sizes};

/// The cluster and the radio, as one member sees them.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Status {
    /// The member's role, the leader, and the progress of the log.
    pub raft: raft::Status,
    /// False for a learner, and for a board that has not joined yet.
    pub is_voter: bool,
    /// The active version of the state, as far as this member has applied the log.
    pub version: u8,
    /// The frames that the member has sent, received and dropped since its boot.
    pub link: Counters,
    /// Messages that the member could not decode, such as those of another application.
    pub malformed_messages: u32,
    /// The reason why the member has no state, if it has none.
    pub no_contact: Option<NoContact>,
}

#[cfg(feature = "defmt")]
impl defmt::Format for Status {
    fn format(&self, f: defmt::Formatter<'_>) {
        let Self { raft, version, is_voter, link, malformed_messages, no_contact: _ } = self;
        let leader = raft.leader.map(quorate::NodeId::get);
        let applied = raft.applied.get();
        defmt::write!(
            f,
            "version {}, leader {}, applied {}, votes {}, malformed {}, {}",
            version,
            leader,
            applied,
            is_voter,
            malformed_messages,
            link
        );
    }
}

/// An `Option` whose empty variant is all zeros, so that a `static` takes no flash.
#[derive(Clone, Copy)]
#[repr(u8)]
enum Published {
    Nothing,
    Status(Status),
}

impl Published {
    const fn status(self) -> Option<Status> {
        if let Self::Status(status) = self { Some(status) } else { None }
    }
}

/// Logs why a board has no state: when it loses its state, and then every four seconds.
#[cfg(feature = "defmt")]
struct Warnings {
    /// The period of the last warning. A board has the first period to catch up after its boot.
    last_period: u32,
}

#[cfg(feature = "defmt")]
impl Warnings {
    fn log(&mut self, no_contact: Option<NoContact>) {
        let Some(reason) = no_contact else {
            self.last_period = u32::MAX;
            return;
        };

        let period = (now().as_micros() >> 22) as u32;
        if period != self.last_period {
            self.last_period = period;
            defmt::warn!("no state: {}", reason);
        }
    }
}

/// A board with a copy of the state `A`, in a cluster of up to `NODES` members.
///
/// With `CHANGES`, boards can join as [learners or replacements](Membership). This needs more code, and one
/// of the `NODES` has to stay free for the joining board. `BUFFER` must hold the log or a snapshot. If it
/// does not, the voter does not compile:
///
/// ```compile_fail,E0080
/// # use quorate_embassy::{Locks, Voter};
/// static LOCKS: Voter<Locks, 3, false, 1024> = Voter::new();
/// ```
///
/// [`Sizes`] has the exact number:
///
/// ```
/// use quorate_embassy::{Locks, Sizes, Voter};
///
/// static LOCKS: Voter<Locks, 3, false, { Sizes::of::<Locks, 3>().buffer_bytes }> = Voter::new();
/// ```
pub struct Voter<A: Bounded, const NODES: usize, const CHANGES: bool = false, const BUFFER: usize = 2048> {
    handle: Handle<A>,
    status: CriticalSectionMutex<Published>,
    pub(crate) pause: SharedPause,
}

impl<A: Bounded, const NODES: usize, const CHANGES: bool, const BUFFER: usize>
    Voter<A, NODES, CHANGES, BUFFER>
{
    const SIZES: Sizes = Memory::<A, NODES, CHANGES, BUFFER>::SIZES;

    /// A voter that does not run yet. Its memory is in the future of [`run`](Self::run).
    #[must_use]
    #[expect(clippy::new_without_default, reason = "it is made for a `static`")]
    pub const fn new() -> Self {
        const { _ = Self::SIZES };
        Self {
            handle: Handle::new(),
            status: CriticalSectionMutex::new(Published::Nothing),
            pause: SharedPause::new(),
        }
    }

    /// Runs the voter until it has to stop, and returns why. Call it in one task.
    ///
    /// `on_change` sets the outputs, which start in their safe position. It must not block.
    ///
    /// - It gets the state once the voter has caught up after its boot, and then after new entries. No state
    ///   is older than one that it got before, even in an earlier boot.
    /// - It gets `None` when the voter [loses contact](crate::Timeouts::contact), and before `run` returns.
    ///   The outputs then have to return to their safe position. A frame that is being sent or a write to
    ///   flash delays that call, by less than the timeout of the [`Watchdog`].
    ///
    /// Boards get a state at different times. They also skip states. So outputs that exclude each other need
    /// an [`ExclusiveOutput`](crate::ExclusiveOutput).
    pub async fn run<R: Radio, G: CryptoRng, W: Watchdog, F: NorFlash, const START: u32, const END: u32>(
        &self,
        mut board: Board<R, G, W, F, START, END>,
        membership: Membership<'_>,
        mut on_change: impl FnMut(Option<&A>),
    ) -> Error<F::Error> {
        const { Board::<R, G, W, F, START, END>::check(Self::SIZES) };
        let _running = self.handle.mailbox.start();
        if A::VERSION > 1 {
            self.handle.mailbox.set_upgrade_delay(&board.config.timeouts(board.radio.phy(), NODES));
        }

        let mut memory = Memory::<A, NODES, CHANGES, BUFFER>::new(
            &board.config,
            board.radio.phy(),
            &mut board.rng,
            membership,
            now(),
        );
        let mut member = match memory.start(&board.config, membership, board.flash, START..END) {
            Ok(member) => member,
            Err(error) => return error,
        };
        // Only a lock table has notifications, so other states omit this code.
        let has_locks = size_of::<A::Notification>() > 0;
        if has_locks {
            let limits = LockLimits::new(&board.config, board.radio.phy(), NODES, &board.watchdog);
            self.handle.mailbox.on_started(board.config.id, board.rng.next_u64(), limits);
        }

        // The last entry of the state that `on_change` has.
        let mut shown = None;
        #[cfg(feature = "defmt")]
        let mut warnings = Warnings { last_period: 0 };
        let mut frame = [0; FRAME_BYTES];
        loop {
            match member.poll(now()) {
                Ok(true) => continue,
                Ok(false) => self.publish(&mut member),
                Err(error) => {
                    // A voter that stops leaves its outputs in their safe position.
                    on_change(None);
                    return error;
                }
            }

            let state = member.state();
            let latest = state.map(|_| member.machine().applied());
            if latest != shown {
                shown = latest;
                on_change(state);
            }
            #[cfg(feature = "defmt")]
            warnings.log(member.no_contact());
            self.handle.mailbox.respond(member.take_response());

            let receiver = member.receiver(now());
            match exchange(
                &mut board.radio,
                &mut board.watchdog,
                member.link(),
                receiver,
                &self.handle.mailbox,
                &mut frame,
            )
            .await
            {
                Wake::Frame(len) => member.receive(now(), frame.get_mut(..len).unwrap_or_default()),
                Wake::Request(request) => member.request(now(), request),
                Wake::Time => {}
            }
        }
    }

    /// The handle, for a [`Lock`](crate::Lock).
    pub const fn handle(&self) -> &Handle<A> {
        &self.handle
    }

    /// The latest status; `None` until the voter has started.
    pub fn status(&self) -> Option<Status> {
        self.status.lock(|status| *status).status()
    }

    /// Updates the status that other tasks read, and the pause of the outputs. With `defmt`, logs a new
    /// leader, and that this board votes.
    #[inline(never)]
    fn publish<F: NorFlash>(&self, member: &mut Member<'_, A, F, NODES, CHANGES>) {
        member.need_pause(self.pause.needed_millis());
        self.pause.raise_agreed(member.pause_millis());

        let raft = member.machine().status();
        let malformed_messages = member.malformed_messages();
        let is_voter =
            member.machine().members().contains(&raft::Member { id: raft.id, role: raft::MemberRole::Voter });
        let status = Status {
            raft,
            version: member.machine().version(),
            is_voter,
            link: *member.link().counters(),
            malformed_messages,
            no_contact: member.no_contact(),
        };

        let _earlier =
            self.status.lock(|published| core::mem::replace(published, Published::Status(status))).status();
        #[cfg(feature = "defmt")]
        {
            let (earlier_leader, was_voter) =
                _earlier.map_or((None, true), |earlier| (earlier.raft.leader, earlier.is_voter));
            if let Some(leader) = raft.leader.filter(|&leader| Some(leader) != earlier_leader) {
                defmt::info!("board {=u64} leads in term {=u64}", leader.get(), raft.term.get());
            }
            if CHANGES && is_voter && !was_voter {
                defmt::info!("this board votes");
            }
        }
    }
}

impl<A: Bounded, const NODES: usize, const CHANGES: bool, const BUFFER: usize> Deref
    for Voter<A, NODES, CHANGES, BUFFER>
{
    type Target = Handle<A>;

    fn deref(&self) -> &Handle<A> {
        &self.handle
    }
}
