//! The *floor*: the least that three processes with synced logs have to do under this load.
//!
//! Node 1 always leads, and has one thread. It sends all waiting requests to both followers as one batch, and
//! answers them when it and one follower have synced the writes. There are no elections, checksums, sessions,
//! snapshots or recovery.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, BufReader, Read, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::time::Duration;

use load::{Arguments, Call, Load, Put, Result, Table, check_length, leak, serve};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, oneshot};

const LOG_BYTES: usize = 64 << 20;
const SECTOR_BYTES: usize = 4096;
const MAX_BATCH: usize = 2048;

enum Request {
    Put(Put, oneshot::Sender<()>),
    Get(u32, oneshot::Sender<usize>),
}

/// The way to the leader's task. A follower has none.
struct Floor(Option<mpsc::UnboundedSender<Request>>);

impl Floor {
    async fn ask<T>(&self, request: impl FnOnce(oneshot::Sender<T>) -> Request) -> T {
        let (reply, result) = oneshot::channel();
        self.0.as_ref().unwrap().send(request(reply)).unwrap();
        result.await.unwrap()
    }

    async fn put(&self, call: Call) -> Result {
        self.ask(|reply| Request::Put(call.put(), reply)).await;
        Ok(())
    }

    async fn read_length(&self, call: Call) -> Result {
        check_length(self.ask(|reply| Request::Get(call.own_key(), reply)).await, &call)
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result {
    let arguments = Arguments::of_process();
    let log = Log::create(&arguments.directory)?;

    let service = if arguments.is_founder() {
        let listener = TcpListener::bind(&arguments.listen).await?;
        let followers = [listener.accept().await?.0, listener.accept().await?.0];
        let (sender, requests) = mpsc::unbounded_channel();
        tokio::spawn(lead(followers, log, requests));
        Floor(Some(sender))
    } else {
        std::thread::spawn(move || follow(&arguments.addresses[0], log));
        Floor(None)
    };

    let service = leak(service);
    let run = async |load: Load| match &*load.operation {
        "put" => load.run(move |call| service.put(call)).await,
        "length" => load.run(move |call| service.read_length(call)).await,
        _ => load.unknown(),
    };
    serve(arguments, || service.0.is_some(), run).await
}

async fn lead(
    mut followers: [TcpStream; 2],
    mut log: Log,
    mut requests: mpsc::UnboundedReceiver<Request>,
) -> io::Result<()> {
    for follower in &followers {
        follower.set_nodelay(true)?;
    }
    let mut table = Table::default();
    let mut frame = Vec::new();
    let mut in_flight = VecDeque::new();
    // A follower acknowledges each batch with one byte.
    let mut unacknowledged = [0; 2];
    let [mut first_bytes, mut second_bytes] = [[0; 64]; 2];

    loop {
        let mut batch = Vec::new();
        let [first, second] = &mut followers;
        tokio::select! {
            Ok(count @ 1..) = first.read(&mut first_bytes) => unacknowledged[0] -= count,
            Ok(count @ 1..) = second.read(&mut second_bytes) => unacknowledged[1] -= count,
            1.. = requests.recv_many(&mut batch, MAX_BATCH) => {
                encode(&batch, &mut frame);
                first.write_all(&frame).await?;
                second.write_all(&frame).await?;
                log.write(&frame[size_of::<u32>()..])?;

                in_flight.push_back(batch);
                unacknowledged = unacknowledged.map(|count| count + 1);
            }
            else => return Ok(()),
        }

        let committed = in_flight.len() - unacknowledged[0].min(unacknowledged[1]);
        for request in in_flight.drain(..committed).flatten() {
            match request {
                Request::Put(put, reply) => {
                    table.put(&put);
                    reply.send(()).unwrap();
                }
                Request::Get(key, reply) => reply.send(table.length_of(key)).unwrap(),
            }
        }
    }
}

/// Fills `frame` with a length, and with the writes of a batch.
fn encode(batch: &[Request], frame: &mut Vec<u8>) {
    frame.resize(size_of::<u32>(), 0);
    for request in batch {
        if let Request::Put(put, _) = request {
            postcard::to_io(put, &mut *frame).unwrap();
        }
    }

    let (length, writes) = frame.split_first_chunk_mut().unwrap();
    *length = (writes.len() as u32).to_le_bytes();
}

fn follow(leader: &str, mut log: Log) -> io::Result<()> {
    let connect = |_| {
        std::thread::sleep(Duration::from_millis(50));
        std::net::TcpStream::connect(leader).ok()
    };
    let leader = (0..1000).find_map(connect).expect("the leader listens");
    leader.set_nodelay(true)?;

    let mut leader = BufReader::with_capacity(64 << 10, leader);
    let mut table = Table::default();
    let mut writes = Vec::new();
    loop {
        let mut length = [0; size_of::<u32>()];
        leader.read_exact(&mut length)?;
        writes.resize(u32::from_le_bytes(length) as usize, 0);
        leader.read_exact(&mut writes)?;

        log.write(&writes)?;
        leader.get_mut().write_all(&[0])?;

        let mut unapplied = &writes[..];
        while let Ok((put, rest)) = postcard::take_from_bytes(unapplied) {
            table.put(&put);
            unapplied = rest;
        }
    }
}

/// A preallocated ring in a file. Each batch takes one direct, durable write.
struct Log {
    file: File,
    buffer: Vec<u8>,
    offset: usize,
}

impl Log {
    fn create(directory: &str) -> io::Result<Self> {
        std::fs::create_dir_all(directory)?;
        let mut options = File::options();
        options.create_new(true).write(true).custom_flags(libc::O_DIRECT | libc::O_DSYNC);
        let file = options.open(format!("{directory}/log"))?;

        let mut log = Self { file, buffer: vec![0; LOG_BYTES + SECTOR_BYTES], offset: 0 };
        log.write(&vec![0; LOG_BYTES])?;
        Ok(log)
    }

    /// Makes no system call if `bytes` is empty.
    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        let start = self.buffer.as_ptr().align_offset(SECTOR_BYTES);
        let sectors = &mut self.buffer[start..][..bytes.len().next_multiple_of(SECTOR_BYTES)];
        sectors[..bytes.len()].copy_from_slice(bytes);

        if self.offset + sectors.len() > LOG_BYTES {
            self.offset = 0;
        }
        self.file.write_all_at(sectors, self.offset as u64)?;
        self.offset += sectors.len();
        Ok(())
    }
}
