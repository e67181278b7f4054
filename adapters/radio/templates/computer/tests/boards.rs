//! The program takes a lock that boards respect. They run in this process, with the network stack of embassy.

use async_io::Async;
use computer::{FileFlash, STORE_BYTES};
use embassy_futures::select::{Either4, select4};
use embassy_net::udp::{PacketMetadata, UdpSocket};
use embassy_net::{Ipv4Cidr, StackResources, StaticConfigV4};
use embassy_net_driver_channel::{self as channel, driver};
use embassy_time::with_timeout;
use getrandom::{SysRng, rand_core::UnwrapErr};
use quorate_embassy::{Board, Config, Lock, Locks, Membership, NoWatchdog, Region, Voter, radio::Udp};
use quorate_site::{FILE_NAME, Site};
use std::io::{BufRead, BufReader, Write};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

const PORT: u16 = 7007;
/// The headers of IPv4 and UDP.
const HEADER_BYTES: usize = 28;

static BOARDS: [Voter<Locks, 3>; 2] = [Voter::new(), Voter::new()];
static PUMP: Lock = Lock::new(BOARDS[0].handle(), "pump", Duration::from_secs(60));

/// A board that broadcasts on its network. The datagrams of that are relayed through `wire`.
async fn board(id: u64, folder: &Path, wire: std::net::UdpSocket, peers: [SocketAddr; 2]) {
    let mut state = channel::State::<256, 8, 8>::new();
    let (mut cable, device) = channel::new(&mut state, driver::HardwareAddress::Ip);
    cable.set_link_state(driver::LinkState::Up);
    let address = Ipv4Cidr::new(Ipv4Addr::new(10, 0, 0, id as u8), 24);
    let config = embassy_net::Config::ipv4_static(StaticConfigV4 {
        address,
        gateway: None,
        dns_servers: Default::default(),
    });
    let mut resources = StackResources::<2>::new();
    let (stack, mut network) = embassy_net::new(device, config, &mut resources, id);
    let (mut headers, mut buffers) = ([[PacketMetadata::EMPTY; 8]; 2], [[0; 1024]; 2]);
    let ([rx_headers, tx_headers], [rx, tx]) = (&mut headers, &mut buffers);
    let mut socket = UdpSocket::new(stack, rx_headers, rx, tx_headers, tx);
    socket.bind(PORT).expect("a free port");

    let (wire, (_, mut incoming, mut outgoing)) = (Async::new(wire).expect("a socket"), cable.split());
    let send = async {
        loop {
            let packet = outgoing.tx_buf().await;
            peers.iter().for_each(|peer| _ = wire.get_ref().send_to(&packet[HEADER_BYTES..], peer));
            outgoing.tx_done();
        }
    };
    let receive = async {
        loop {
            let packet = incoming.rx_buf().await;
            let Ok((len, _)) = wire.recv_from(&mut packet[HEADER_BYTES..]).await else { continue };
            packet[..HEADER_BYTES].copy_from_slice(&broadcast_header(len as u16));
            incoming.rx_done(HEADER_BYTES + len);
        }
    };
    let radio = Udp { socket, peers: &[(Ipv4Addr::BROADCAST, PORT).into()] };
    let flash = FileFlash::open(&folder.join(id.to_string())).expect("a new file");
    let site = Site::read(&folder.join(FILE_NAME)).expect("a site");
    let config = Config::new(site.cluster, id).with_keys(site.key, None);
    let rng = UnwrapErr(SysRng);
    let board = Board { config, radio, rng, watchdog: NoWatchdog, flash, region: Region::<0, STORE_BYTES> };
    let vote = BOARDS[id as usize - 2].run(board, Membership::Founder(&[1, 2, 3]), |_| {});
    let Either4::<_, _, (), ()>::First(error) = select4(vote, network.run(), send, receive).await else {
        return;
    };
    panic!("board {id}: {error}");
}

fn broadcast_header(len: u16) -> Vec<u8> {
    let mut words =
        [0x4500, 28 + len, 0, 0, 0x4011, 0, 0x0A00, 0x0063, 0xFFFF, 0xFFFF, PORT, PORT, 8 + len, 0];
    words[5] = !(words[..10].iter().map(|&word| u32::from(word)).sum::<u32>() % 0xFFFF) as u16;
    words.iter().flat_map(|word| word.to_be_bytes()).collect()
}

struct Computer(Child);

impl Computer {
    /// Enters a line, and returns the answer.
    fn ask(&mut self) -> String {
        writeln!(self.0.stdin.as_mut().expect("a pipe")).expect("it runs");
        BufReader::new(self.0.stdout.as_mut().expect("a pipe")).lines().next().expect("a line").expect("text")
    }
}

impl Drop for Computer {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

#[test]
fn board_waits_while_the_computer_holds_the_lock() {
    let folder = tempfile::tempdir().expect("a folder");
    let [free, second, third] =
        [(); 3].map(|()| std::net::UdpSocket::bind("127.0.0.1:0").expect("a free port"));
    let [one, two, three] = [&free, &second, &third].map(|socket| socket.local_addr().expect("an address"));
    drop(free);
    Site::create(&folder.path().join(FILE_NAME)).expect("a new file");
    for (id, wire, peers) in [(2, second, [one, three]), (3, third, [one, two])] {
        let folder = folder.path().to_owned();
        std::thread::spawn(move || async_io::block_on(board(id, &folder, wire, peers)));
    }
    let start = || {
        let mut command = Command::new(env!("CARGO_BIN_EXE_computer"));
        command
            .current_dir(&folder)
            .arg("--store")
            .arg(folder.path().join("1"))
            .arg("--listen")
            .args([one, two, three].map(|at| at.to_string()));
        Computer(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("it starts"))
    };
    let token = |answer: String| {
        answer.strip_prefix("holding the pump with token ").expect(&answer).parse::<u64>().expect("a token")
    };

    let mut computer = start();
    let first = token(computer.ask());
    std::thread::spawn(|| async_io::block_on(PUMP.run()));
    assert!(async_io::block_on(with_timeout(embassy_time::Duration::from_secs(1), PUMP.acquire())).is_err());
    assert_eq!(computer.ask(), "released");
    let second = async_io::block_on(PUMP.acquire()).token().get();
    drop(computer);
    let third = token(start().ask());
    assert!(first < second && second < third, "it has restarted from its file, and tokens rise");
}

#[test]
#[cfg(target_os = "linux")]
fn directory_of_the_store_need_not_be_readable() {
    use std::os::unix::fs::PermissionsExt;
    let folder = tempfile::tempdir().expect("a temporary directory");
    let set_mode =
        |mode| std::fs::set_permissions(&folder, PermissionsExt::from_mode(mode)).expect("it is ours");
    set_mode(0o333);
    let open = || {
        // Root reads any directory. The call fails for other users, and affects only this thread.
        let _ = rustix::thread::set_thread_uid(rustix::thread::Uid::from_raw(65534));
        FileFlash::open(&folder.path().join("store")).map(drop)
    };
    let opened = std::thread::scope(|scope| scope.spawn(open).join().expect("no panic"));
    set_mode(0o700);
    opened.expect("the directory can be entered");
}
