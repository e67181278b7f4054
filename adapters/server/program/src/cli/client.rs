//! A client of one node, for the subcommands that send requests.

use crate::cli::endpoint::Endpoint;
use quorate_tokio::tls::{explain_tls_error, server_name};
use redis_protocol::resp2::decode::decode;
use redis_protocol::resp2::types::OwnedFrame;
use std::fmt;
use std::io::{Error, ErrorKind, Result};
use std::net::SocketAddr;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;

/// Time limit for a connection, and for a reply that needs no quorum.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);
/// Largest accepted reply.
const MAX_REPLY_BYTES: usize = 2 << 20;
/// The error for a reply that cannot be decoded, such as the alert of a node that expects TLS.
const NOT_REDIS: &str = "not a reply of the Redis protocol; if the node uses TLS, pass --tls DIR";
pub(crate) const NO_ANSWER: &str = "no node answers; start it, or name another one";

/// A socket, with or without TLS.
trait Stream: AsyncRead + AsyncWrite + Send + Sync + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Sync + Unpin> Stream for S {}

/// A connection to a node.
pub(crate) struct Client {
    stream: Box<dyn Stream>,
    /// Received bytes that are not decoded yet.
    received: Vec<u8>,
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Client")
    }
}

impl Client {
    /// Connects and logs in.
    pub(crate) async fn connect(endpoint: &Endpoint) -> Result<Self> {
        endpoint.check_login().map_err(Error::other)?;
        let addresses = endpoint.look_up().await?;
        let connected = with_timeout(REQUEST_TIMEOUT, Self::try_connect(endpoint, &addresses)).await;
        connected.map_err(|error| match error.kind() {
            ErrorKind::ConnectionRefused | ErrorKind::TimedOut => Error::new(error.kind(), NO_ANSWER),
            _ => error,
        })
    }

    async fn try_connect(endpoint: &Endpoint, addresses: &[SocketAddr]) -> Result<Self> {
        let socket = TcpStream::connect(addresses).await?;
        socket.set_nodelay(true)?;
        let stream: Box<dyn Stream> = match endpoint.tls() {
            Some(tls) => {
                let connected = tls.connect(server_name(&endpoint.address)?, socket).await;
                Box::new(connected.map_err(explain_tls_error)?)
            }
            None => Box::new(socket),
        };

        let mut client = Self { stream, received: Vec::new() };
        if !endpoint.login.is_empty() {
            let login: Vec<_> =
                ["AUTH"].into_iter().chain(endpoint.login.iter().map(String::as_str)).collect();
            if let OwnedFrame::Error(error) = client.request(&login).await? {
                return Err(Error::other(error));
            }
        }
        Ok(client)
    }

    /// Sends a request and returns its reply. If the future is dropped before the reply arrives, the
    /// connection cannot be used again.
    pub(crate) async fn request<P: AsRef<[u8]>>(&mut self, parts: &[P]) -> Result<OwnedFrame> {
        self.send(parts).await?;
        self.receive().await
    }

    /// Sends a request without waiting for its reply. Keep the number of outstanding replies small: once the
    /// socket buffers are full, both ends wait for each other.
    pub(crate) async fn send<P: AsRef<[u8]>>(&mut self, parts: &[P]) -> Result<()> {
        let mut request = format!("*{}\r\n", parts.len()).into_bytes();
        for part in parts.iter().map(AsRef::as_ref) {
            request.extend_from_slice(format!("${}\r\n", part.len()).as_bytes());
            request.extend_from_slice(part);
            request.extend_from_slice(b"\r\n");
        }

        let written = async {
            self.stream.write_all(&request).await?;
            self.stream.flush().await
        };
        // `main` treats a broken pipe as a closed standard output, and exits with 0. So a broken connection
        // must be reported as another kind of error.
        written.await.map_err(|error| match error.kind() {
            ErrorKind::BrokenPipe => ErrorKind::ConnectionReset.into(),
            _ => error,
        })
    }

    /// Receives the reply to the oldest outstanding request.
    pub(crate) async fn receive(&mut self) -> Result<OwnedFrame> {
        loop {
            let decoded =
                decode(&self.received).map_err(|_| Error::new(ErrorKind::InvalidData, NOT_REDIS))?;
            if let Some((frame, length)) = decoded {
                self.received.drain(..length);
                return Ok(frame);
            }

            if self.received.len() >= MAX_REPLY_BYTES {
                return Err(ErrorKind::InvalidData.into());
            }
            let count = self.stream.read_buf(&mut self.received).await?;
            if count == 0 {
                return Err(ErrorKind::UnexpectedEof.into());
            }
        }
    }
}

/// Sends a request that needs no quorum. An error reply becomes an error.
pub(crate) async fn send_request(node: &Endpoint, request: &[&str]) -> Result<OwnedFrame> {
    send_request_within(REQUEST_TIMEOUT, node, request).await
}

/// Sends a request and waits up to `timeout` for its reply. An error reply becomes an error.
pub(crate) async fn send_request_within(
    timeout: Duration,
    node: &Endpoint,
    request: &[&str],
) -> Result<OwnedFrame> {
    let mut client = Client::connect(node).await?;
    match with_timeout(timeout, client.request(request)).await? {
        OwnedFrame::Error(error) => Err(Error::other(error)),
        frame => Ok(frame),
    }
}

/// The nodes that `node` lists, with their client addresses if known.
pub(crate) async fn fetch_members(
    node: &Endpoint,
) -> std::result::Result<Vec<(u64, Option<String>)>, String> {
    let reply = send_request(node, &["QUORATE.MEMBERS"]).await.map_err(|error| format!("{node}: {error}"))?;
    let member = |member: &OwnedFrame| match items(member)? {
        [id, client_address] => Some((number(id)?, text(client_address))),
        _ => None,
    };
    let members = items(&reply).and_then(|members| members.iter().map(member).collect());
    members.ok_or_else(|| format!("{node}: unexpected reply; is this a quorate node?"))
}

/// The error message for the case that `contact` answers, but no member answers at the client address that
/// [`fetch_members`] has returned for that member.
pub(crate) fn no_member_answers(contact: &Endpoint, members: &[(u64, Option<String>)]) -> String {
    let addresses: Vec<_> = members.iter().filter_map(|(_, address)| address.as_deref()).collect();
    format!(
        "{contact} answers, but no node does at its own address ({}); \
         start the nodes with an --advertise that can be reached from here",
        addresses.join(", ")
    )
}

/// Asks all other nodes to transfer the leadership of their groups to one node.
pub(crate) async fn transfer_leaderships(contact: &Endpoint, to: u64) -> std::result::Result<(), String> {
    for (_, address) in fetch_members(contact).await?.into_iter().filter(|(id, _)| *id != to) {
        if let Some(address) = address {
            // Ignore errors: a node that is down has no leadership to transfer.
            let _ = send_request(&contact.at(&address), &["QUORATE.TRANSFER", &to.to_string()]).await;
        }
    }
    Ok(())
}

pub(crate) fn items(frame: &OwnedFrame) -> Option<&[OwnedFrame]> {
    match frame {
        OwnedFrame::Array(items) => Some(items),
        _ => None,
    }
}

/// Value of `name` in an array of name-value pairs.
pub(crate) fn field<'f>(frame: &'f OwnedFrame, name: &str) -> Option<&'f OwnedFrame> {
    let (pairs, _) = items(frame)?.as_chunks::<2>();
    pairs.iter().find(|[field, _]| text(field).as_deref() == Some(name)).map(|[_, value]| value)
}

/// Fails with [`ErrorKind::TimedOut`] after `limit`.
pub(crate) async fn with_timeout<T>(limit: Duration, future: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::time::timeout(limit, future).await.unwrap_or_else(|_| Err(ErrorKind::TimedOut.into()))
}

/// Value of an integer that is not negative.
pub(crate) fn number(frame: &OwnedFrame) -> Option<u64> {
    match frame {
        OwnedFrame::Integer(number) => u64::try_from(*number).ok(),
        _ => None,
    }
}

/// Value of a bulk string in UTF-8.
pub(crate) fn text(frame: &OwnedFrame) -> Option<String> {
    match frame {
        OwnedFrame::BulkString(bytes) => String::from_utf8(bytes.clone()).ok(),
        _ => None,
    }
}
