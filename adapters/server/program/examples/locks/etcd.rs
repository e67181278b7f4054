//! A cluster of etcd, and clients of its lock service.
//!
//! The clients use gRPC, as etcd's own do. The three messages are encoded here, because a generated client
//! would need `protoc` for each build of the workspace.

use crate::Result;
use crate::load::Locker;
use crate::process::{NODES, Process, data_directory, free_addresses, retry};
use crate::server::LONG_LEASE;
use bytes::Bytes;
use h2::client::SendRequest;
use std::process::Stdio;
use tempfile::TempDir;
use tokio::net::TcpStream;
use tokio::process::Command;

/// The tags of the first two fields of a protobuf message, as a number and as bytes with a length.
const NUMBER_FIELDS: [u8; 2] = [0x08, 0x10];
const BYTES_FIELDS: [u8; 2] = [0x0a, 0x12];
/// The header of a gRPC message: a flag for compression, and a length.
const HEADER_BYTES: usize = 5;

pub async fn version() -> Result<String> {
    let output = String::from_utf8(Command::new("etcd").arg("--version").output().await?.stdout)?;
    Ok(output.lines().next().unwrap_or("etcd").replace(" Version:", ""))
}

pub struct Cluster {
    addresses: Vec<String>,
    _nodes: Vec<Process>,
    _directory: TempDir,
}

impl Cluster {
    pub async fn start() -> Result<Self> {
        let directory = data_directory()?;
        let (addresses, peers) = free_addresses()?;
        let members = Vec::from_iter((0..NODES).map(|at| format!("{at}=http://{}", peers[at]))).join(",");

        let mut nodes = Vec::new();
        for at in 0..NODES {
            let [client, peer] = [&addresses[at], &peers[at]].map(|address| format!("http://{address}"));
            let mut command = Command::new("etcd");
            command.args(["--name", &at.to_string(), "--initial-cluster", &members]);
            command.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
            command.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
            command.args(["--log-level", "error", "--data-dir"]).arg(directory.path().join(at.to_string()));
            command.stderr(Stdio::null());
            nodes.push(Process::start(command)?);
        }
        Ok(Self { addresses, _nodes: nodes, _directory: directory })
    }

    /// Connects the client with this number, and grants it a lease.
    pub async fn locker(&self, number: usize) -> Result<Session> {
        let address = &self.addresses[number % NODES];
        let socket = retry(async || Ok(TcpStream::connect(address).await?)).await?;
        socket.set_nodelay(true)?;
        let (requests, connection) = h2::client::handshake(socket).await?;
        tokio::spawn(connection);

        let lease = [&[NUMBER_FIELDS[1]], &*varint(1 + number as u64)].concat();
        let grant = [&[NUMBER_FIELDS[0]], &*varint(LONG_LEASE.as_secs()), &lease].concat();
        let mut session = Session { requests, origin: format!("http://{address}"), lease };
        retry(async || session.call("etcdserverpb.Lease/LeaseGrant", &grant).await).await?;
        Ok(session)
    }
}

pub struct Session {
    requests: SendRequest<Bytes>,
    origin: String,
    /// The ID of the lease, as the second field of a message.
    lease: Vec<u8>,
}

impl Session {
    async fn call(&mut self, method: &str, message: &[u8]) -> Result<Vec<u8>> {
        let request = http::Request::post(format!("{}/{method}", self.origin));
        let request = request.header("content-type", "application/grpc").header("te", "trailers").body(())?;
        let (response, mut sender) = self.requests.clone().ready().await?.send_request(request, false)?;
        let length = u32::try_from(message.len())?.to_be_bytes();
        sender.send_data([&[0], &length[..], message].concat().into(), true)?;

        let (head, mut body) = response.await?.into_parts();
        let mut reply = Vec::new();
        while let Some(data) = body.data().await.transpose()? {
            body.flow_control().release_capacity(data.len())?;
            reply.extend(data);
        }
        // A failure has no message, and its status is in the headers.
        let failure = || format!("{method} has failed: {:?}", head.headers.get("grpc-message"));
        Ok(reply.get(HEADER_BYTES..).ok_or_else(failure)?.to_vec())
    }
}

impl Locker for Session {
    /// The key that stands for the grant.
    type Grant = Vec<u8>;

    async fn acquire(&mut self, name: &str) -> Result<Vec<u8>> {
        let request = [first_field(name.as_bytes()), self.lease.clone()].concat();
        let reply = self.call("v3lockpb.Lock/Lock", &request).await?;

        // The reply has a header and the key. Both are so short that their lengths take one byte.
        if let [_, header_bytes, rest @ ..] = &*reply
            && let Some([tag, _, key @ ..]) = rest.get(usize::from(*header_bytes)..)
            && *tag == BYTES_FIELDS[1]
            && key.starts_with(name.as_bytes())
        {
            return Ok(key.to_vec());
        }
        Err("the reply to `Lock` has no key".into())
    }

    async fn release(&mut self, _: &str, key: Vec<u8>) -> Result {
        self.call("v3lockpb.Lock/Unlock", &first_field(&key)).await.map(drop)
    }
}

fn first_field(bytes: &[u8]) -> Vec<u8> {
    [&[BYTES_FIELDS[0]], &*varint(bytes.len() as u64), bytes].concat()
}

fn varint(mut number: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    while number >= 0x80 {
        bytes.push(number as u8 | 0x80);
        number >>= 7;
    }
    bytes.push(number as u8);
    bytes
}
