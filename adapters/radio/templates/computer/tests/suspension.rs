//! A suspension of the computer, in which the clock advances and the timeouts of the system do not.

use computer::{FileFlash, STORE_BYTES, Udp};
use embassy_futures::select::{Either3, select3};
use embassy_time::Timer;
use getrandom::{SysRng, rand_core::UnwrapErr};
use quorate_embassy::{Board, Config, Lock, Locks, Membership, NoWatchdog, Region, Voter};
use quorate_gateway::Clock;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::sync::mpsc;
use std::time::Duration;

const HOUR: Duration = Duration::from_secs(3_600);

static SUSPENDED_HOURS: AtomicU32 = AtomicU32::new(0);
static LOCKS: Voter<Locks, 3> = Voter::new();
static PUMP: Lock = Lock::new(LOCKS.handle(), "pump", Duration::from_secs(60));

fn suspend_for_an_hour() {
    SUSPENDED_HOURS.fetch_add(1, Relaxed);
}

/// A process has one clock, so this file has one test.
#[test]
fn suspension_counts_for_timers_and_leases() {
    let Clock { now: mut awake, longest_wait } = Clock::system();
    let now = Box::new(move || awake().after(HOUR * SUSPENDED_HOURS.load(Relaxed)));
    computer::replace_clock(Clock { now, longest_wait });

    timer_expires_after_a_suspension();
    lease_expires_during_a_suspension();
}

fn timer_expires_after_a_suspension() {
    let timer = Timer::after_secs(HOUR.as_secs());
    let (expired, expiry) = mpsc::channel();
    std::thread::spawn(move || {
        async_io::block_on(timer);
        expired.send(())
    });
    assert!(expiry.recv_timeout(Duration::from_millis(500)).is_err());

    suspend_for_an_hour();
    expiry.recv_timeout(Duration::from_secs(30)).expect("the timer expires");
}

fn lease_expires_during_a_suspension() {
    let folder = tempfile::tempdir().expect("a folder");
    let flash = FileFlash::open(&folder.path().join("store")).expect("a new file");
    let radio = Udp::bind(([127, 0, 0, 1], 0).into(), Vec::new()).expect("a free port");
    let config = Config::new(7, 1).with_keys([7; 32], None);
    let rng = UnwrapErr(SysRng);
    let board = Board { config, radio, rng, watchdog: NoWatchdog, flash, region: Region::<0, STORE_BYTES> };

    let hold = async {
        let guard = PUMP.acquire().await;
        assert!(guard.is_held());
        suspend_for_an_hour();
        assert!(!guard.is_held());
    };
    let vote = LOCKS.run(board, Membership::Founder(&[1]), |_| {});
    assert!(matches!(async_io::block_on(select3(vote, PUMP.run(), hold)), Either3::Third(())));
}
