//! A cluster of lock servers, and its clients.

use crate::Result;
use crate::load::random_name;
use crate::process::{NODES, Process, data_directory, free_addresses, programs, retry};
use futures_util::future::try_join_all;
use quorate_node::admin::{ClusterReport, Health};
use redis_protocol::resp2::decode::decode;
use redis_protocol::resp2::types::OwnedFrame;
use std::hash::{BuildHasher, RandomState};
use std::io::Write;
use std::process::Stdio;
use std::time::Duration;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::process::Command;

/// A lease that outlasts the benchmark.
pub const LONG_LEASE: Duration = Duration::from_hours(1);
/// Connections that fill a table together.
const FILLERS: u64 = 256;

pub struct Cluster {
    pub addresses: Vec<String>,
    nodes: Vec<Process>,
    _directory: TempDir,
}

impl Cluster {
    pub async fn start() -> Result<Self> {
        let directory = data_directory()?;
        let (addresses, peers) = free_addresses()?;
        let program = programs()?.join("quorate");

        let mut nodes = Vec::new();
        for at in 0..NODES {
            let mut command = Command::new(&program);
            command.args(["serve", "--listen", &addresses[at], "--peer-address", &peers[at]]);
            command
                .args(["--cluster", &peers.join(","), "--data"])
                .arg(directory.path().join(at.to_string()));
            command.stdout(Stdio::null()).stderr(Stdio::null());
            nodes.push(Process::start(command)?);
        }

        let cluster = Self { addresses, nodes, _directory: directory };
        retry(async || cluster.connect(0).await?.call(&["QUORATE.INIT"]).await).await?;
        cluster.await_health().await?;
        Ok(cluster)
    }

    /// Restarts one node after the other, each time until all are healthy.
    pub async fn restart_all(&mut self) -> Result {
        for at in 0..NODES {
            self.nodes[at].restart().await?;
            self.await_health().await?;
        }
        Ok(())
    }

    async fn await_health(&self) -> Result {
        let check = async |at| {
            let OwnedFrame::BulkString(json) =
                self.connect(at).await?.call(&["QUORATE.STATUS", "ALL"]).await?
            else {
                return Err("the status is no text".into());
            };
            let ClusterReport { verdict, .. } = serde_json::from_slice(&json)?;
            if verdict.health == Health::Healthy { Ok(()) } else { Err(verdict.to_string().into()) }
        };
        for at in 0..NODES {
            retry(async || check(at).await).await?;
        }
        Ok(())
    }

    /// Connects the client with this number. The clients are spread over the nodes.
    pub async fn connect(&self, number: usize) -> Result<Connection> {
        Connection::open(&self.addresses[number % NODES]).await
    }

    pub async fn set_lock_limit(&self, limit: u64) -> Result {
        self.connect(0).await?.call(&["CONFIG", "SET", "max-locks", &limit.to_string()]).await.map(drop)
    }

    /// Returns the number of a new session.
    pub async fn open_session(&self, lease: Duration) -> Result<String> {
        let client = (RandomState::new().hash_one(()) >> 1).to_string();
        self.connect(0).await?.number(&["LOCK.OPEN", &client, &lease.as_millis().to_string()]).await
    }

    /// Acquires locks with random names, each with a short value. Returns the names and the tokens.
    pub async fn fill(&self, session: String, count: u64) -> Result<Vec<(String, String)>> {
        let fill = async |filler: u64| -> Result<_> {
            let mut connection = self.connect(filler as usize).await?;
            let mut held = Vec::new();
            for _ in (filler..count).step_by(FILLERS as usize) {
                let name = random_name();
                let token = connection.number(&["LOCK.ACQUIRE", &session, &name, "VALUE", "host-1"]).await?;
                held.push((name, token));
            }
            Ok(held)
        };
        Ok(try_join_all((0..FILLERS).map(fill)).await?.into_iter().flatten().collect())
    }

    pub async fn locker(&self, number: usize) -> Result<Session> {
        Ok(Session { connection: self.connect(number).await?, number: self.open_session(LONG_LEASE).await? })
    }

    /// The resident memory of the node that has the most.
    pub fn resident_bytes(&self) -> Result<u64> {
        self.nodes.iter().try_fold(0, |most, node| Ok(node.resident_bytes()?.max(most)))
    }
}

pub struct Session {
    connection: Connection,
    number: String,
}

impl Session {
    pub async fn acquire(&mut self, name: &str) -> Result<String> {
        self.connection.number(&["LOCK.ACQUIRE", &self.number, name]).await
    }

    pub async fn release(&mut self, name: &str, token: String) -> Result {
        let released = self.connection.number(&["LOCK.RELEASE", &self.number, name, &token]).await?;
        if released == "1" { Ok(()) } else { Err("a lock was lost".into()) }
    }
}

pub struct Connection {
    socket: TcpStream,
    buffer: Vec<u8>,
}

impl Connection {
    pub async fn open(address: &str) -> Result<Self> {
        let socket = TcpStream::connect(address).await?;
        socket.set_nodelay(true)?;
        Ok(Self { socket, buffer: Vec::new() })
    }

    /// Sends a request. An error reply is an error.
    pub async fn call(&mut self, parts: &[&str]) -> Result<OwnedFrame> {
        self.buffer.clear();
        write!(self.buffer, "*{}\r\n", parts.len())?;
        for part in parts {
            write!(self.buffer, "${}\r\n{part}\r\n", part.len())?;
        }
        self.socket.write_all(&self.buffer).await?;

        self.buffer.clear();
        while self.socket.read_buf(&mut self.buffer).await? > 0 {
            match decode(&self.buffer)? {
                Some((OwnedFrame::Error(error), _)) => return Err(error.into()),
                Some((reply, _)) => return Ok(reply),
                None => {}
            }
        }
        Err("the node has closed the connection".into())
    }

    /// Sends a request whose reply is a number, and returns its digits.
    async fn number(&mut self, parts: &[&str]) -> Result<String> {
        match self.call(parts).await? {
            OwnedFrame::Integer(number) => Ok(number.to_string()),
            reply => Err(format!("{parts:?} has returned {reply:?}").into()),
        }
    }
}
