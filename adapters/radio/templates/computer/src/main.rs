//! Votes in a cluster of boards, and acquires their lock on command.

use clap::Parser;
use computer::{FileFlash, STORE_BYTES, Udp};
use embassy_futures::select::{Either, Either3, select, select3};
use getrandom::{SysRng, rand_core::UnwrapErr};
use quorate_embassy::{Board, Config, Lock, Locks, Membership, NoWatchdog, Region, Voter};
use std::io::Read;
use std::net::SocketAddr;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

/// All voters of a cluster need the same type.
static LOCKS: Voter<Locks, 3> = Voter::new();
static PUMP: Lock = Lock::new(LOCKS.handle(), "pump", Duration::from_secs(60));

/// Votes with two boards. Each line on the standard input takes their pump, or gives it back.
#[derive(Parser)]
struct Options {
    /// The ID of this voter.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=3))]
    id: u64,
    /// The file with its records. Without it, the voter cannot return under its ID.
    #[arg(long, default_value = "computer.store")]
    store: PathBuf,
    /// The file with the cluster ID and the key, with which the boards were built.
    #[arg(long, default_value = quorate_site::FILE_NAME)]
    site: PathBuf,
    /// The address to listen on, such as 0.0.0.0:7007.
    #[arg(long)]
    listen: SocketAddr,
    /// The addresses of the boards, or a broadcast address.
    #[arg(required = true)]
    peers: Vec<SocketAddr>,
}

fn main() -> ExitCode {
    let Err(error) = async_io::block_on(run(Options::parse()));
    eprintln!("computer: {error}");
    ExitCode::FAILURE
}

async fn run(
    Options { id, store, site, listen, peers }: Options,
) -> Result<std::convert::Infallible, String> {
    let site = quorate_site::Site::read(&site).map_err(|error| error.to_string())?;
    let radio = Udp::bind(listen, peers).map_err(|error| format!("cannot listen on {listen}: {error}"))?;
    let flash =
        FileFlash::open(&store).map_err(|error| format!("cannot open {}: {error}", store.display()))?;
    let config = Config::new(site.cluster, id).with_keys(site.key, site.second_key());
    let rng = UnwrapErr(SysRng);
    let board = Board { config, radio, rng, watchdog: NoWatchdog, flash, region: Region::<0, STORE_BYTES> };

    let input = input().map_err(|error| error.to_string())?;
    let operate = async {
        loop {
            next_line(&input).await;
            let guard = PUMP.acquire().await;
            println!("holding the pump with token {}", guard.token().get());
            match select(next_line(&input), guard.lost()).await {
                Either::First(()) => println!("released"),
                Either::Second(()) => println!("lost: no majority has renewed the lease"),
            }
        }
    };

    let vote = LOCKS.run(board, Membership::Founder(&[1, 2, 3]), |_| {});
    match select3(vote, PUMP.run(), operate).await {
        Either3::First(error) => Err(error.to_string()),
        Either3::Second(error) => Err(error.to_string()),
        Either3::Third(never) => Ok(never),
    }
}

/// The standard input, which may be a file, as a socket that can be awaited.
fn input() -> std::io::Result<async_io::Async<UnixStream>> {
    let (mut writer, reader) = UnixStream::pair()?;
    std::thread::spawn(move || std::io::copy(&mut std::io::stdin(), &mut writer));
    async_io::Async::new(reader)
}

/// Waits for the end of a line. At the end of the input it waits for ever, and the computer only votes.
async fn next_line(input: &async_io::Async<UnixStream>) {
    let mut byte = [0];
    while input.read_with(|mut input| input.read_exact(&mut byte)).await.is_ok() {
        if byte == *b"\n" {
            return;
        }
    }
    std::future::pending().await
}
