//! An open port, which sends and receives frames.

use crate::{Port, Udp};
use quorate_radio::FRAME_BYTES;
use quorate_radio::line::{self, Noise};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{FlockOperation, flock};
use serial2::SerialPort;
use std::io::{self, ErrorKind};
use std::os::fd::AsFd;
use std::time::Duration;

/// A serial port that accepts no bytes for this long has failed.
const WRITE_TIMEOUT: Duration = Duration::from_millis(250);
/// The most reads in one `receive`, so that a flood cannot keep a request from timing out.
const MAX_READS: usize = 1_024;

/// A received frame, or bytes that are none.
pub(crate) type Received = Result<Vec<u8>, Noise>;

pub(crate) enum Connection {
    Serial(SerialPort, line::Decoder),
    Udp(Udp),
}

impl Connection {
    pub fn open(port: &Port) -> io::Result<Self> {
        match port {
            Port::Serial { path, baud, .. } => {
                let mut serial = SerialPort::open(path, *baud)?;
                // Two readers would each get a part of the bytes.
                flock(&serial, FlockOperation::NonBlockingLockExclusive)
                    .map_err(|_| io::Error::new(ErrorKind::ResourceBusy, "another program uses it"))?;

                serial.set_read_timeout(Duration::ZERO)?;
                serial.set_write_timeout(WRITE_TIMEOUT)?;
                Ok(Self::Serial(serial, line::Decoder::new()))
            }
            Port::Udp { listen, peers } => Udp::bind(*listen, peers.clone()).map(Self::Udp),
        }
    }

    pub fn send(&self, frame: &[u8]) -> io::Result<()> {
        match self {
            Self::Serial(serial, _) => serial.write_all(&line::encode(frame).ok_or(ErrorKind::InvalidInput)?),
            Self::Udp(udp) => udp.send(frame),
        }
    }

    /// Waits up to `timeout` for input, and returns the frames that have arrived.
    pub fn receive(&mut self, timeout: Duration) -> io::Result<Vec<Received>> {
        let mut frames = Vec::new();
        let Err(error) = self.read_all(timeout, &mut frames) else { return Ok(frames) };
        match error.kind() {
            ErrorKind::WouldBlock | ErrorKind::TimedOut | ErrorKind::Interrupted => Ok(frames),
            _ => Err(error),
        }
    }

    fn read_all(&mut self, timeout: Duration, frames: &mut Vec<Received>) -> io::Result<()> {
        let descriptor = match self {
            Self::Serial(serial, _) => (*serial).as_fd(),
            Self::Udp(udp) => (*udp).as_fd(),
        };
        let timeout = Timespec::try_from(timeout).map_err(io::Error::other)?;
        poll(&mut [PollFd::new(&descriptor, PollFlags::IN)], Some(&timeout))?;

        for _ in 0..MAX_READS {
            self.read(frames)?;
        }
        Ok(())
    }

    fn read(&mut self, frames: &mut Vec<Received>) -> io::Result<()> {
        let mut buffer = [0; FRAME_BYTES];
        match self {
            Self::Serial(serial, decoder) => {
                let len = serial.read(&mut buffer)?;
                if len == 0 {
                    return Err(io::Error::new(ErrorKind::UnexpectedEof, "the device was unplugged"));
                }

                for &byte in buffer.iter().take(len) {
                    let Some(decoded) = decoder.push(byte).transpose() else { continue };
                    frames.push(decoded.map(<[u8]>::to_vec));
                }
            }
            Self::Udp(udp) => {
                let len = udp.receive(&mut buffer)?;
                frames.push(buffer.get(..len).map(<[u8]>::to_vec).ok_or(Noise));
            }
        }
        Ok(())
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        // Linux waits up to 30 s for unsent bytes when it closes a serial port.
        if let Self::Serial(serial, _) = self {
            let _ = serial.discard_output_buffer();
        }
    }
}
