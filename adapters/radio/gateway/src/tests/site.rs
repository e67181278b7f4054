//! Three members behind a pseudo-terminal or a UDP socket, in virtual time.
//!
//! Time advances by one step whenever the gateway reads its clock. The members run in that step, while the
//! gateway waits. So no test depends on the speed of the host.

use super::{Sums, config};
use crate::clock::Clock;
use crate::connection::Connection;
use crate::{Config, Gateway, Phy, Port, Udp, WithLocks};
use quorate::Instant;
use quorate_radio::{Bridge, FRAME_BYTES, Member, Membership, Memory, line};
use quorate_radio_sim::{Entropy, Nor};
use serial2::SerialPort;
use std::collections::VecDeque;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::mpsc;
use std::time::Duration;

const VOTERS: &[u64] = &[1, 2, 3];
const FLASH_BYTES: u32 = 0x1_0000;
const TICK: Duration = Duration::from_millis(1);
const TICKS_IN_STEP: usize = 4;
/// The delay of each frame to the gateway, as in a slow USB adapter.
const LATENCY: Duration = Duration::from_millis(16);

pub type State = WithLocks<Sums>;

#[derive(Clone, Copy, PartialEq)]
pub enum Way {
    Serial,
    Udp,
}

pub struct Site {
    pub now: Instant,
    pub members: Vec<Member<'static, State, Nor<4, 4096>, 3, false>>,
    /// The frames that were passed to the gateway.
    pub passed: Vec<Vec<u8>>,
    pub connection: Option<Connection>,
    /// The suspensions of the host so far, which only its own clock shows.
    pub suspended: Duration,
    bridge: Option<Bridge>,
    delayed: VecDeque<(Instant, Vec<u8>)>,
    folder: tempfile::TempDir,
}

/// Opens a gateway to a new site. `script` runs before each step.
pub fn connect(
    way: Way,
    config: Config,
    mut script: impl FnMut(&mut Site) + Send + 'static,
) -> Gateway<'static, State> {
    let (send_port, port) = mpsc::channel();
    let (request_step, steps) = mpsc::channel();
    let (send_time, time) = mpsc::channel();
    std::thread::spawn(move || {
        let mut site = Site::new(way);
        let port = if way == Way::Serial { Port::serial(site.plug_in()) } else { site.bind() };
        send_port.send(port).expect("the test waits");

        for () in steps {
            script(&mut site);
            site.run(TICKS_IN_STEP);
            send_time.send(site.now.after(site.suspended)).expect("the gateway waits");
        }
    });

    let now = move || {
        request_step.send(()).expect("the site runs");
        time.recv().expect("the site runs")
    };
    let mut gateway = Gateway::open(config, port.recv().expect("a port"), VOTERS).expect("the port opens");
    gateway.clock = Clock { now: Box::new(now), longest_wait: Duration::from_micros(100) };
    gateway
}

impl Site {
    fn new(way: Way) -> Self {
        let phy = if way == Way::Serial { Phy::IEEE_802_15_4 } else { Phy::UDP };
        let now = Instant::default();
        let start = |&id: &u64| {
            let config = config(id);
            let founders = Membership::Founder(VOTERS);
            let memory =
                Memory::<State, 3, false, 4096>::new(&config, phy, &mut Entropy::new(id), founders, now);
            let flash = Nor::new(FLASH_BYTES as usize / 4096, id);
            Box::leak(Box::new(memory)).start(&config, founders, flash, 0..FLASH_BYTES).expect("it is blank")
        };

        let mut site = Self {
            now,
            members: VOTERS.iter().map(start).collect(),
            passed: Vec::new(),
            connection: None,
            suspended: Duration::ZERO,
            bridge: (way == Way::Serial).then(|| Bridge::new(phy, 1)),
            delayed: VecDeque::new(),
            folder: tempfile::tempdir().expect("a folder"),
        };
        site.run(2_000);
        site
    }

    /// Makes a terminal, and returns a link to it like those in `/dev/serial/by-id`.
    pub fn plug_in(&mut self) -> PathBuf {
        let (mut master, _) = SerialPort::pair().expect("a pseudo-terminal");
        master.set_read_timeout(Duration::ZERO).expect("a timeout");
        let device = rustix::pty::ptsname(&master, Vec::new()).expect("a name");
        self.connection = Some(Connection::Serial(master, line::Decoder::new()));

        let path = self.folder.path().join("bridge");
        std::os::unix::fs::symlink(device.to_str().expect("text"), &path).expect("a link");
        path
    }

    pub fn unplug(&mut self) {
        std::fs::remove_file(self.folder.path().join("bridge")).expect("it is plugged in");
        self.connection = None;
    }

    /// Each process has a loopback address of its own, and each site two ports on it.
    fn bind(&mut self) -> Port {
        static NEXT_PORT: AtomicU16 = AtomicU16::new(7_007);
        let host = Ipv4Addr::from(127 << 24 | std::process::id());
        let port = NEXT_PORT.fetch_add(2, Ordering::Relaxed);
        let boards = SocketAddr::from((host, port));
        let listen = SocketAddr::from((host, port + 1));

        self.connection = Some(Connection::Udp(Udp::bind(boards, vec![listen]).expect("a free port")));
        Port::Udp { listen, peers: vec![boards] }
    }

    fn run(&mut self, ticks: usize) {
        for _ in 0..ticks {
            self.now = self.now.after(TICK);
            self.serve_gateway();
            for at in 0..self.members.len() {
                self.run_member(at);
            }
        }
    }

    fn serve_gateway(&mut self) {
        let Some(connection) = &mut self.connection else { return self.delayed.clear() };
        while self.delayed.front().is_some_and(|(due, _)| *due <= self.now) {
            let (_, frame) = self.delayed.pop_front().expect("it is due");
            connection.send(&frame).expect("the buffer has space");
            self.passed.push(frame);
        }

        // A terminal fails to read while the gateway has not opened it.
        for frame in connection.receive(Duration::ZERO).into_iter().flatten().flatten() {
            match &mut self.bridge {
                Some(bridge) => bridge.on_line_frame(self.now, &frame),
                None => self.broadcast(&frame),
            }
        }

        let Some(bridge) = &mut self.bridge else { return };
        let Some(frame) = bridge.transmit(self.now).map(<[u8]>::to_vec) else { return };
        bridge.sent(self.now);
        self.broadcast(&frame);
    }

    fn run_member(&mut self, at: usize) {
        let member = &mut self.members[at];
        while member.poll(self.now).expect("the member runs") {}

        let Some(transmission) = member.link().transmit(self.now, FRAME_BYTES) else { return };
        let frame = transmission.frame().to_vec();
        transmission.sent(self.now);

        self.broadcast(&frame);
        let is_passed = self.bridge.as_mut().is_none_or(|bridge| bridge.on_radio_frame(self.now, &frame));
        if is_passed {
            self.delayed.push_back((self.now.after(LATENCY), frame));
        }
    }

    fn broadcast(&mut self, frame: &[u8]) {
        for member in &mut self.members {
            member.receive(self.now, &mut frame.to_vec());
            while member.poll(self.now).expect("the member runs") {}
        }
    }
}
