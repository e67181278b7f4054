//! The hardware of a board, and the one place where its task waits.

use crate::mailbox::Mailbox;
use crate::{Radio, Watchdog, now, on_clock};
use embassy_futures::select::{Either, select};
use embassy_time::{Duration, Instant, Timer};
use embedded_storage::nor_flash::NorFlash;
use quorate_radio::{BoardLink, Config, FRAME_BYTES, MIN_FRAME_BYTES, Receiver, Sizes};

/// The pause after a radio has failed to receive.
const RECEIVE_PAUSE: Duration = Duration::from_millis(2);

/// The bytes of flash from offset `START` to before `END`, in whole pages. The linker script must not
/// place the program there.
///
/// A region that is too small for its application does not compile. A larger region wears more slowly. The
/// region of a board cannot be changed later.
#[derive(Clone, Copy, Debug)]
pub struct Region<const START: u32, const END: u32>;

/// The hardware and the settings that `run` of a voter or a register takes.
#[derive(Debug)]
pub struct Board<R, G, W, F, const START: u32, const END: u32> {
    /// The cluster, the ID and the settings.
    pub config: Config,
    /// One of the [bindings](crate::radio), or any other [`Radio`].
    pub radio: R,
    /// The chip's hardware generator, as a [`CryptoRng`](crate::CryptoRng). Encryption and the detection of
    /// replays rest on it, so a generator with a fixed seed does not do.
    pub rng: G,
    /// A [`Watchdog`], or [`NoWatchdog`](crate::NoWatchdog).
    pub watchdog: W,
    /// The flash, whose writes and erases block the executor. Wrap a driver that is only `async` in
    /// [`BlockOn`](crate::BlockOn).
    pub flash: F,
    /// The part of the flash that the store may use. It must be blank at the first boot.
    pub region: Region<START, END>,
}

impl<R: Radio, G, W, F: NorFlash, const START: u32, const END: u32> Board<R, G, W, F, START, END> {
    /// Checks the radio and the region at compile time.
    pub(crate) const fn check(sizes: Sizes) {
        check_radio::<R>();
        assert!(START < END, "the second number of a region is its end, not its length");

        let page = F::ERASE_SIZE as u32;
        assert!(
            START.is_multiple_of(page) && END.is_multiple_of(page),
            "a region starts and ends with a page of flash"
        );

        let options =
            sizes.flash_options::<F>(quorate::ClusterId::new(0), quorate::NodeId::new(0), START..END);
        assert!(
            options.pages >= options.min_pages::<F>(),
            "the region of flash is too small: enlarge it to twice the size of two records and \
             three snapshots (`Sizes`)"
        );
    }
}

pub(crate) const fn check_radio<R: Radio>() {
    assert!(R::MTU >= MIN_FRAME_BYTES, "the frames of a radio must hold at least 80 bytes");
}

/// The reason why a wait has ended.
pub(crate) enum Wake<Q> {
    /// A frame of this length is in the buffer.
    Frame(usize),
    Request(Q),
    /// There is no input, and the board has to be polled again.
    Time,
}

/// Feeds the watchdog, and sends a frame if one is due. Otherwise waits for a frame, for a request of another
/// task, or for the deadline `receiver.until`. The radio sleeps during the wait unless `receiver.is_on`.
pub(crate) async fn exchange<R: Radio, Q, A>(
    radio: &mut R,
    watchdog: &mut impl Watchdog,
    link: &mut BoardLink,
    receiver: Receiver,
    mailbox: &Mailbox<Q, A>,
    frame: &mut [u8; FRAME_BYTES],
) -> Wake<Q> {
    watchdog.feed();
    let until = on_clock(receiver.until).min(Instant::now().saturating_add(watchdog.timeout() / 2));

    if let Some(transmission) = link.transmit(now(), R::MTU) {
        match radio.send(transmission.frame()).await {
            Ok(()) => transmission.sent(now()),
            Err(_) => transmission.not_sent(now()),
        }
        return Wake::Time;
    }

    if !receiver.is_on {
        radio.sleep(until).await;
    }
    // Yield once. During a flood of frames `receive` is always ready, and other tasks would never run.
    embassy_futures::yield_now().await;

    // A request that waits already comes first, or such a flood would starve it.
    let is_listening = receiver.is_on && !mailbox.has_request();
    let stop = select(mailbox.next_request(), Timer::at(until));
    let event =
        if is_listening { radio.receive_until(frame, stop).await } else { Either::Second(stop.await) };
    match event {
        Either::First(Ok(len)) => return Wake::Frame(len),
        Either::First(Err(_)) => Timer::after(RECEIVE_PAUSE).await,
        Either::Second(Either::First(request)) => return Wake::Request(request),
        Either::Second(Either::Second(())) => {}
    }
    Wake::Time
}
