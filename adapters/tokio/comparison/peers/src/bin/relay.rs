//! `relay ADDRESS TARGET` passes each connection on to `TARGET`, with a delay in both directions.
//!
//! It uses threads, because the timers of tokio are no finer than the delay.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

const DELAY: Duration = Duration::from_millis(1);

fn main() -> io::Result<()> {
    let arguments = Vec::from_iter(std::env::args().skip(1));
    let [address, target] = &arguments[..] else { panic!("start this with compare.py") };

    for near in TcpListener::bind(address)?.incoming() {
        let near = near?;
        let far = connect(target)?;
        forward(near.try_clone()?, far.try_clone()?)?;
        forward(far, near)?;
    }
    Ok(())
}

/// Waits up to a minute for a target that does not listen yet.
fn connect(target: &str) -> io::Result<TcpStream> {
    for _ in 0..1200 {
        if let Ok(stream) = TcpStream::connect(target) {
            return Ok(stream);
        }
        thread::sleep(Duration::from_millis(50));
    }
    TcpStream::connect(target)
}

fn forward(mut from: TcpStream, mut to: TcpStream) -> io::Result<()> {
    to.set_nodelay(true)?;
    let (sender, in_flight) = mpsc::sync_channel(1024);

    thread::spawn(move || {
        let mut buffer = vec![0; 256 << 10];
        while let Ok(count @ 1..) = from.read(&mut buffer)
            && sender.send((Instant::now() + DELAY, buffer[..count].to_vec())).is_ok()
        {}
    });
    thread::spawn(move || {
        for (due_at, bytes) in in_flight {
            thread::sleep(due_at.saturating_duration_since(Instant::now()));
            to.write_all(&bytes)?;
        }
        to.shutdown(Shutdown::Write)
    });
    Ok(())
}
