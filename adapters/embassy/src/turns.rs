//! Lets tasks take turns, in the order in which they have asked.
//!
//! The mutex of embassy-sync has one waker, so two waiting tasks wake each other without end, and a busy one
//! starves the others. Its fair semaphore loses a wake-up if the first in line is cancelled.

use core::cell::RefCell;
use core::future::poll_fn;
use core::task::{Poll, Waker};
use embassy_sync::blocking_mutex::CriticalSectionMutex;
use embassy_time::{Duration, Timer};

/// Places in the line. Further tasks look for one at intervals.
const PLACES: usize = 8;
const INTERVAL: Duration = Duration::from_millis(20);

pub(crate) struct Turns(CriticalSectionMutex<RefCell<Line>>);

struct Line {
    last_number: u32,
    /// The first one has its turn.
    places: heapless::Vec<(u32, Option<Waker>), PLACES>,
}

/// A place in the line, which is left when this is dropped.
pub(crate) struct Turn<'t> {
    turns: &'t Turns,
    /// Differs from the numbers of all recent turns.
    number: u32,
}

impl Turns {
    pub(crate) const fn new() -> Self {
        Self(CriticalSectionMutex::new(RefCell::new(Line { last_number: 0, places: heapless::Vec::new() })))
    }

    /// Waits until all earlier turns have ended.
    pub(crate) async fn take(&self) -> Turn<'_> {
        let turn = loop {
            match self.with_line(Line::enter) {
                Some(number) => break Turn { turns: self, number },
                None => Timer::after(INTERVAL).await,
            }
        };
        poll_fn(|context| self.with_line(|line| line.poll(turn.number, context.waker()))).await;
        turn
    }

    fn with_line<T>(&self, access: impl FnOnce(&mut Line) -> T) -> T {
        self.0.lock(|line| access(&mut line.borrow_mut()))
    }
}

impl Line {
    fn enter(&mut self) -> Option<u32> {
        self.last_number = self.last_number.wrapping_add(1);
        self.places.push((self.last_number, None)).ok().map(|()| self.last_number)
    }

    fn poll(&mut self, number: u32, waker: &Waker) -> Poll<()> {
        let Some(place) = self.places.iter_mut().skip(1).find(|place| place.0 == number) else {
            return Poll::Ready(());
        };
        place.1 = Some(waker.clone());
        Poll::Pending
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        let next = self.turns.with_line(|line| {
            line.places.remove(line.places.iter().position(|place| place.0 == self.number)?);
            line.places.first_mut()?.1.take()
        });
        next.into_iter().for_each(Waker::wake);
    }
}
