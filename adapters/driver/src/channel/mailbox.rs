//! A bounded queue with many senders, and one receiver that takes messages in batches.

use std::collections::VecDeque;
use std::fmt;

use crate::channel::notify::Notify;
use crate::sync::{Arc, Condvar, Mutex, lock, wait};

/// Creates a mailbox for `capacity` messages. Each message wakes `notify`, which several mailboxes may share.
///
/// A sender blocks while the mailbox is full. No message is lost: the receiver takes it, or it is returned to
/// its sender when the receiver closes the mailbox.
///
/// ```
/// use std::sync::Arc;
/// use quorate_driver::{Notify, mailbox};
///
/// let notify = Arc::new(Notify::default());
/// let (sender, receiver) = mailbox(8, notify.clone());
/// std::thread::spawn(move || (1..=3).try_for_each(|number| sender.send(number)));
/// let mut taken = Vec::new();
/// while taken.len() < 3 {
///     if receiver.recv_many(&mut taken, 8) == 0 {
///         notify.wait(None);
///     }
/// }
/// assert_eq!(taken, [1, 2, 3]);
/// ```
#[must_use]
pub fn mailbox<T>(capacity: usize, notify: Arc<Notify>) -> (Sender<T>, Receiver<T>) {
    let state = MailboxState { queue: VecDeque::new(), closed: false, senders: 1, blocked_senders: 0 };
    let shared = Mailbox { state: Mutex::new(state), not_full: Condvar::default(), notify, capacity };
    let shared = Arc::new(shared);
    (Sender(Arc::clone(&shared)), Receiver(shared))
}

/// Sender of a mailbox. Dropping the last one wakes the receiver.
pub struct Sender<T>(Arc<Mailbox<T>>);

/// Receiver of a mailbox. Dropping it closes the mailbox.
pub struct Receiver<T>(Arc<Mailbox<T>>);

struct Mailbox<T> {
    state: Mutex<MailboxState<T>>,
    not_full: Condvar,
    notify: Arc<Notify>,
    capacity: usize,
}

struct MailboxState<T> {
    queue: VecDeque<T>,
    closed: bool,
    senders: usize,
    /// Senders that wait until the mailbox is not full.
    blocked_senders: usize,
}

/// A message that was not sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TrySendError<T> {
    /// The mailbox is full.
    Full(T),
    /// The mailbox is closed.
    Closed(T),
}

impl<T> Sender<T> {
    /// Sends a message. Blocks while the mailbox is full.
    ///
    /// # Errors
    /// The mailbox is closed. Returns the message.
    pub fn send(&self, message: T) -> Result<(), T> {
        self.send_while(message, || true)
    }

    /// Sends a message. Blocks while the mailbox is full and `keep_waiting` returns `true`.
    ///
    /// A thread that changes the result of `keep_waiting` must call [`wake_senders`](Self::wake_senders)
    /// afterwards.
    ///
    /// # Errors
    /// The mailbox is closed, or still full when `keep_waiting` returned `false`. Returns the message.
    pub fn send_while(&self, message: T, keep_waiting: impl Fn() -> bool) -> Result<(), T> {
        // Rule mailbox.order: A message is in the mailbox before the receiver wakes up.
        let mut state = lock(&self.0.state);
        // Bounded by the receiver, which takes messages or closes the mailbox, and by `keep_waiting`.
        // Rule mailbox.recheck: A sender that wakes up and finds no room waits again.
        while state.queue.len() >= self.0.capacity && !state.closed && keep_waiting() {
            state.blocked_senders += 1;
            state = wait(&self.0.not_full, state);
            state.blocked_senders -= 1;
        }
        // Rule mailbox.closed: A closed or full mailbox returns the message.
        if state.closed || state.queue.len() >= self.0.capacity {
            return Err(message);
        }
        state.queue.push_back(message);
        drop(state);
        // Rule mailbox.wake.waited: A message that waited for room wakes the receiver.
        self.0.notify.notify();
        Ok(())
    }

    /// Sends a message without blocking.
    ///
    /// # Errors
    /// The mailbox is full or closed. Returns the message.
    pub fn try_send(&self, message: T) -> Result<(), TrySendError<T>> {
        let mut state = lock(&self.0.state);
        if state.closed {
            return Err(TrySendError::Closed(message));
        }
        // Rule mailbox.full: A full mailbox returns the message at once.
        if state.queue.len() >= self.0.capacity {
            return Err(TrySendError::Full(message));
        }
        state.queue.push_back(message);
        drop(state);
        // Rule mailbox.wake: A message wakes the receiver.
        self.0.notify.notify();
        Ok(())
    }

    /// Wakes all blocked senders, so that they check again whether to keep waiting.
    pub fn wake_senders(&self) {
        // Rule mailbox.recheck.lock: The lock is free only once each waiting sender is asleep.
        drop(lock(&self.0.state));
        // Rule mailbox.recheck.wake: Each waiting sender wakes up to check whether it goes on.
        self.0.not_full.notify_all();
    }
}

impl<T> Receiver<T> {
    /// Moves up to `limit` messages to `into`, oldest first. Returns their number without blocking.
    pub fn recv_many(&self, into: &mut Vec<T>, limit: usize) -> usize {
        let mut state = lock(&self.0.state);
        let count = state.queue.len().min(limit);
        into.extend(state.queue.drain(..count));
        let waiting = state.blocked_senders;
        drop(state);
        // Rule mailbox.room: Room in the mailbox wakes waiting senders.
        if count > 0 && waiting > 0 {
            // Rule mailbox.room.all: Room for several messages wakes several senders.
            self.0.not_full.notify_all();
        }
        count
    }

    /// Returns `true` if the mailbox is empty and all senders were dropped.
    #[must_use]
    pub fn is_disconnected(&self) -> bool {
        let state = lock(&self.0.state);
        state.senders == 0 && state.queue.is_empty()
    }

    /// Rejects further messages. The receiver can still take those in the mailbox.
    pub fn close(&self) {
        // Rule mailbox.close: A mailbox is closed before its senders wake up.
        lock(&self.0.state).closed = true;
        // Rule mailbox.close.wake: A closed mailbox wakes all waiting senders.
        self.0.not_full.notify_all();
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        // Rule mailbox.senders: A mailbox stays open until its last sender is dropped.
        lock(&self.0.state).senders += 1;
        Self(Arc::clone(&self.0))
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        let mut state = lock(&self.0.state);
        state.senders -= 1;
        let last = state.senders == 0;
        drop(state);
        // Rule mailbox.senders.last: The last sender that is dropped wakes the receiver.
        if last {
            self.0.notify.notify();
        }
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        self.close();
        // Rule mailbox.discard: A dropped receiver discards its messages, which may hold reply channels.
        let left = std::mem::take(&mut lock(&self.0.state).queue);
        drop(left);
    }
}

impl<T> fmt::Debug for Sender<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Sender({} of {})", lock(&self.0.state).queue.len(), self.0.capacity)
    }
}

impl<T> fmt::Debug for Receiver<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Receiver({} of {})", lock(&self.0.state).queue.len(), self.0.capacity)
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;
    use std::time::Duration;

    fn pair(capacity: usize) -> (Sender<u64>, Receiver<u64>) {
        mailbox(capacity, Arc::new(Notify::default()))
    }

    #[test]
    fn full_or_closed_mailbox_returns_the_message() {
        let (sender, receiver) = pair(2);
        assert_eq!((sender.try_send(1), sender.try_send(2)), (Ok(()), Ok(())));
        assert_eq!(sender.try_send(3), Err(TrySendError::Full(3)));
        let mut taken = Vec::new();
        assert_eq!(receiver.recv_many(&mut taken, 1), 1);
        assert_eq!(sender.try_send(4), Ok(()));
        receiver.close();
        assert_eq!((sender.try_send(5), sender.send(6)), (Err(TrySendError::Closed(5)), Err(6)));
        assert_eq!(
            (receiver.recv_many(&mut taken, 9), taken),
            (2, vec![1, 2, 4]),
            "a closed mailbox keeps its messages"
        );
    }

    #[test]
    fn blocked_sender_gets_its_message_back_on_close() {
        let (sender, receiver) = pair(1);
        sender.send(1).expect("the mailbox has room");
        let waiting = std::thread::spawn(move || (sender.send(2), sender.send(3)));
        let mut taken = Vec::new();
        while taken.len() < 2 {
            receiver.recv_many(&mut taken, 1);
            std::thread::sleep(Duration::from_millis(1));
            if taken.len() == 1 {
                assert!(lock(&receiver.0.state).queue.len() <= 1, "the capacity is one");
            }
        }
        drop(receiver);
        let (second, third) = waiting.join().expect("no panic");
        assert_eq!(second, Ok(()));
        assert!(matches!(third, Ok(()) | Err(3)));
    }

    #[test]
    fn blocked_sender_wakes_on_room_and_on_close() {
        let (sender, receiver) = pair(1);
        let sender = &sender;
        sender.send(0).expect("the mailbox has room");
        std::thread::scope(|scope| {
            let (done, ended) = std::sync::mpsc::channel();
            let wait_until_blocked = |count| {
                while lock(&receiver.0.state).blocked_senders < count {
                    std::thread::yield_now();
                }
            };
            for message in [1, 2] {
                let done = done.clone();
                scope.spawn(move || done.send(sender.send(message)));
            }
            wait_until_blocked(2);
            receiver.recv_many(&mut Vec::new(), 1);
            assert_eq!(ended.recv_timeout(Duration::from_secs(60)), Ok(Ok(())), "one message was taken");
            wait_until_blocked(1);
            receiver.close();
            let given_back = ended.recv_timeout(Duration::from_secs(60));
            assert!(matches!(given_back, Ok(Err(1 | 2))), "{given_back:?}");
        });
    }

    #[test]
    fn send_while_returns_when_its_condition_ends() {
        let (sender, receiver) = pair(1);
        sender.send(1).expect("the mailbox has room");
        let goes_on = std::sync::atomic::AtomicBool::new(true);
        std::thread::scope(|scope| {
            let waiting =
                scope.spawn(|| sender.send_while(2, || goes_on.load(std::sync::atomic::Ordering::Acquire)));
            while lock(&receiver.0.state).blocked_senders == 0 {
                std::thread::yield_now();
            }
            goes_on.store(false, std::sync::atomic::Ordering::Release);
            sender.wake_senders();
            assert_eq!(waiting.join().expect("no panic"), Err(2));
        });
        assert_eq!(receiver.recv_many(&mut Vec::new(), 9), 1);
    }

    #[test]
    fn receiver_wakes_when_the_last_sender_drops() {
        let (notify, start) = (Arc::new(Notify::default()), std::time::Instant::now());
        let (sender, receiver) = mailbox(4, Arc::clone(&notify));
        let other = sender.clone();
        drop(sender);
        assert!(!receiver.is_disconnected());
        let ending = std::thread::spawn(move || {
            other.send(1).expect("the mailbox is open");
            // Long enough for the receiver to wait.
            std::thread::sleep(Duration::from_millis(50));
        });
        let mut taken = Vec::new();
        while !receiver.is_disconnected() {
            notify.wait(Some(start + Duration::from_secs(60)));
            receiver.recv_many(&mut taken, 4);
        }
        assert!(start.elapsed().as_secs() < 50, "a notification was lost");
        ending.join().expect("no panic");
        assert_eq!(taken, [1]);
    }
}
