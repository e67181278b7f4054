//! The unread messages of a subscriber, and the memory for them.
//!
//! Each inbox has some space of its own. The rest of its messages count against the surplus of the node, and
//! against the share of its tenant. While either is exceeded, the fullest inbox that uses it overflows.

use crate::node::SHARES;
use crate::resp::Value;
use crate::sync::{Mutex, Permit};
use std::collections::VecDeque;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::task::Waker;

/// The size of the unread messages that any client may have.
const INBOX_BYTES: usize = 8 << 20;
/// Maximum size of the further messages for all clients that keep reading. A message counts once.
const SURPLUS_BYTES: usize = 128 << 20;

/// The memory for the messages in overfull inboxes. The default is that of a whole node.
#[derive(Debug)]
pub(super) struct Surplus {
    capacity_bytes: usize,
    used_bytes: AtomicUsize,
}

impl Default for Surplus {
    fn default() -> Self {
        Self { capacity_bytes: SURPLUS_BYTES, used_bytes: AtomicUsize::new(0) }
    }
}

impl Surplus {
    pub(super) fn of_tenant() -> Self {
        Self { capacity_bytes: SURPLUS_BYTES / SHARES, ..Self::default() }
    }

    pub(super) fn is_exceeded(&self) -> bool {
        self.used_bytes.load(Ordering::Relaxed) > self.capacity_bytes
    }
}

/// The bytes of one message, which count against a surplus until this value is dropped.
#[derive(Debug)]
struct Charge {
    surplus: Arc<Surplus>,
    bytes: usize,
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.surplus.used_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// A message, which all its receivers share.
#[derive(Debug)]
pub(super) struct Delivery {
    value: Value,
    /// At most one charge for each surplus. The overfull inboxes keep them alive.
    charges: Mutex<Vec<Weak<Charge>>>,
}

impl Delivery {
    pub(super) fn new(value: Value) -> Arc<Self> {
        Arc::new(Self { value, charges: Mutex::default() })
    }

    /// Returns true if the message counts against a surplus that is exceeded.
    pub(super) fn lacks_space(&self) -> bool {
        self.charges.lock().iter().filter_map(Weak::upgrade).any(|charge| charge.surplus.is_exceeded())
    }

    fn charge(&self, surplus: &Arc<Surplus>) -> Arc<Charge> {
        let mut charges = self.charges.lock();
        let existing =
            charges.iter().filter_map(Weak::upgrade).find(|charge| Arc::ptr_eq(&charge.surplus, surplus));
        existing.unwrap_or_else(|| {
            let bytes = self.value.weight();
            surplus.used_bytes.fetch_add(bytes, Ordering::Relaxed);
            let charge = Arc::new(Charge { surplus: Arc::clone(surplus), bytes });
            charges.push(Arc::downgrade(&charge));
            charge
        })
    }
}

#[derive(Debug, Default)]
pub(super) struct Inbox {
    messages: VecDeque<(Arc<Delivery>, Option<Permit>)>,
    bytes: usize,
    /// The charges to the node and to the tenant, for as many of the latest messages as cover the excess.
    charges: VecDeque<(Arc<Charge>, Option<Arc<Charge>>)>,
    charged_bytes: usize,
    /// Messages were lost.
    pub(super) has_overflowed: bool,
    /// The task of the connection.
    pub(super) waker: Option<Waker>,
}

impl Inbox {
    pub(super) fn push(
        &mut self,
        message: &Arc<Delivery>,
        permit: Option<Permit>,
        surplus: &Arc<Surplus>,
        share: Option<&Arc<Surplus>>,
    ) {
        let weight = message.value.weight();
        self.messages.push_back((Arc::clone(message), permit));
        self.bytes += weight;
        if self.excess_bytes() > 0 {
            self.charges.push_back((message.charge(surplus), share.map(|share| message.charge(share))));
            self.charged_bytes += weight;
        }
        self.wake();
    }

    pub(super) fn pop(&mut self) -> Option<Value> {
        let (message, _) = self.messages.pop_front()?;
        self.bytes -= message.value.weight();
        while let Some((oldest, _)) = self.charges.front()
            && self.charged_bytes - oldest.bytes >= self.excess_bytes()
        {
            self.charged_bytes -= oldest.bytes;
            self.charges.pop_front();
        }
        Some(Arc::try_unwrap(message).map_or_else(|shared| shared.value.clone(), |message| message.value))
    }

    /// Frees the surplus, and makes the connection end. The messages keep their permits until then, because
    /// those limit the work of one step of the node.
    pub(super) fn overflow(&mut self) {
        self.has_overflowed = true;
        self.charges.clear();
        self.charged_bytes = 0;
        self.wake();
    }

    fn wake(&mut self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    /// The size of the messages beyond the space of the inbox itself.
    pub(super) const fn excess_bytes(&self) -> usize {
        self.bytes.saturating_sub(INBOX_BYTES)
    }
}
