//! Decides whether the state of a member is recent enough to drive outputs.
//!
//! **Guarantees.** A state that is shown lacks no entry that was committed more than the
//! [contact timeout](crate::Timeouts::contact) ago. It is never older than a state that this board has shown
//! before, in any boot. So each member holds a lease on its copy (Gray and Cheriton, SOSP 1989), which costs
//! no write.
//!
//! ```text
//!  follower                          leader
//!     | -- nonce ----------------------> |
//!     | <--------- nonce, index, age --- |   the state after `index` was current `age` ago
//! ```
//!
//! The lease counts from `age` before the question, and starts once the follower has applied `index`.
//! Heartbeats alone would not do. Their leader may have been replaced, and somebody who jams a follower can
//! pass them on ever later.
//!
//! After a reset, the follower asks a leader of at least its stored term. That leader has applied every entry
//! that the follower has ever shown.

use super::Member;
use crate::MessageKind;
use crate::frame::{put_numbers, take_numbers};
use embedded_storage::nor_flash::NorFlash;
use quorate::codec::Malformed;
use quorate::{Bounded, Index, Instant, NodeId, Rng};

/// The reason why a member has no [state](Member::state).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum NoContact {
    /// The member hears no leader, has not joined yet, or leads and hears no majority.
    NoMajority,
    /// The member hears the leader, but gets no answer to its questions.
    Unanswered,
    /// The leader answers, but the member has not applied the leader's entries yet.
    Behind,
}

/// Defines the text of each reason once, for `Display` and for defmt.
macro_rules! describe {
    ($($reason:ident => $text:literal,)*) => {
        impl core::fmt::Display for NoContact {
            fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
                f.write_str(match self { $(Self::$reason => $text,)* })
            }
        }

        #[cfg(feature = "defmt")]
        impl defmt::Format for NoContact {
            fn format(&self, f: defmt::Formatter<'_>) {
                defmt::write!(f, "{=istr}", match self { $(Self::$reason => defmt::intern!($text),)* });
            }
        }
    };
}

describe! {
    NoMajority => "no majority is heard: if that lasts, check the power, range and key of the voters",
    Unanswered => "the leader is heard, but does not answer: check that it hears this board",
    Behind => "this board lags behind the leader: look for lost long frames, or send fewer commands",
}

/// The lease of a member on its state. Times are in microseconds.
pub(super) struct Contact {
    /// The end of the lease; `None` while the member has no contact.
    expires_at: Option<Instant>,
    /// Identifies the latest question.
    nonce: u32,
    /// When that question was first sent.
    asked_at: u64,
    next_question_at: u64,
    is_answered: bool,
    offer: Offer,
    rng: Rng,
}

/// The latest answer of the leader: the lease lasts until `expires_at` once the entry `index` is applied.
#[derive(Clone, Copy)]
struct Offer {
    index: Index,
    expires_at: u64,
}

impl Contact {
    pub(super) const fn new(seed: u64) -> Self {
        Self {
            expires_at: None,
            nonce: 0,
            asked_at: 0,
            next_question_at: 0,
            is_answered: true,
            offer: Offer { index: Index::new(0), expires_at: 0 },
            rng: Rng::new(seed),
        }
    }

    pub(super) const fn expires_at(&self) -> Option<Instant> {
        self.expires_at
    }
}

/// A message of the kind [`MessageKind::Contact`]. Its encoding is the three numbers of an answer, of which a
/// question has only the nonce, and two zeros.
pub(super) enum ContactMessage {
    Question { nonce: u64 },
    Answer { nonce: u64, index: Index, age_micros: u64 },
}

impl ContactMessage {
    pub(super) fn decode(mut bytes: &[u8]) -> Result<Self, Malformed> {
        let mut numbers = [0; 3];
        take_numbers(&mut numbers, &mut bytes)?;

        // A leader has applied at least its own first entry.
        Ok(match numbers {
            [nonce, 0, _] => Self::Question { nonce },
            [nonce, index, age_micros] => Self::Answer { nonce, index: Index::new(index), age_micros },
        })
    }
}

impl<A: Bounded, F: NorFlash, const NODES: usize, const CHANGES: bool> Member<'_, A, F, NODES, CHANGES> {
    /// The state from which to set outputs, as of the last [`poll`](Self::poll). `None` until this member has
    /// caught up after its boot, and while it has [lost contact](crate::Timeouts::contact). The outputs then
    /// belong in their safe position.
    pub fn state(&self) -> Option<&A> {
        let has_contact = self.contact.expires_at.is_some();
        has_contact.then(|| self.stored.machine.application())
    }

    /// The reason why [`state`](Self::state) is `None`, if it is.
    pub fn no_contact(&self) -> Option<NoContact> {
        if self.contact.expires_at.is_some() {
            None
        } else if self.leader.is_none() {
            Some(NoContact::NoMajority)
        } else if self.stored.machine.applied() < self.contact.offer.index {
            Some(NoContact::Behind)
        } else {
            Some(NoContact::Unanswered)
        }
    }

    /// Asks the leader about three times in each lease, and again until it answers. A follower calls this at
    /// each heartbeat, when it is awake anyway.
    pub(super) fn renew_contact(&mut self, now: Instant) {
        let Some(leader) = self.stored.machine.status().leader else { return };
        let contact = &mut self.contact;

        if now.as_micros() >= contact.next_question_at {
            // The jitter separates the followers.
            let interval = self.timing.contact_timeout / 3;
            contact.next_question_at = now.as_micros() + interval - contact.rng.below(interval / 8);
            contact.nonce = contact.rng.next() as u32;
            contact.asked_at = now.as_micros();
            contact.is_answered = false;
        } else if contact.is_answered || contact.rng.below(2) == 0 {
            // A new leader answers nobody. If all followers asked at each heartbeat, their questions would
            // collide with the acknowledgements that it waits for.
            return;
        }

        let question = [contact.nonce.into(), 0, 0];
        self.send_contact(now, leader, &question);
        self.sleep.contact_until = now.as_micros() + 2 * self.timing.round_trip;
    }

    pub(super) fn on_contact(&mut self, now: Instant, from: NodeId, message: &ContactMessage) {
        match *message {
            ContactMessage::Question { nonce } => {
                let Some(current_at) = self.stored.machine.current_at() else { return };
                let age_micros = now.as_micros().saturating_sub(current_at.as_micros());
                self.send_contact(now, from, &[nonce, self.stored.machine.applied().get(), age_micros]);
            }
            ContactMessage::Answer { nonce, index, age_micros } => {
                let contact = &mut self.contact;
                // A delayed answer does not count for a later question.
                if contact.is_answered || nonce != u64::from(contact.nonce) {
                    return;
                }

                // A lease counts from a time at which the leader's state was current.
                let expires_at = (contact.asked_at + self.timing.contact_timeout).saturating_sub(age_micros);
                contact.offer = Offer { index, expires_at };
                contact.is_answered = true;
                self.sleep.contact_until = 0;
            }
        }
    }

    /// Extends the lease if this member has caught up with the latest offer, and ends a lease that has
    /// expired.
    pub(super) fn poll_contact(&mut self, now: Instant) {
        let contact = &mut self.contact;
        let applied = self.stored.machine.applied();
        if let Some(current_at) = self.stored.machine.current_at() {
            let expires_at = current_at.as_micros() + self.timing.contact_timeout;
            contact.offer = Offer { index: applied, expires_at };
        }

        let Offer { index, expires_at } = contact.offer;
        if applied >= index {
            contact.expires_at = Some(Instant::from_micros(expires_at));
        }
        if contact.expires_at.is_some_and(|expires_at| expires_at <= now) {
            contact.expires_at = None;
        }
    }

    fn send_contact(&mut self, now: Instant, to: NodeId, numbers: &[u64; 3]) {
        self.link.enqueue(now, to, MessageKind::Contact, |buffer| put_numbers(numbers, buffer));
    }
}
