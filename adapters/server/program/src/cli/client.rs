//! A client of one node, for the subcommands that send requests.

use crate::cli::endpoint::Endpoint;
use quorate::cluster::Level;
use quorate_node::admin::{self, Answer};
use quorate_tokio::tls::{explain_tls_error, server_name};
use redis_protocol::resp2::decode::decode;
use redis_protocol::resp2::types::OwnedFrame;
use std::fmt;
use std::io::{Error, ErrorKind, Result};
use std::net::SocketAddr;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// Time limit for a connection, and for a reply that needs no quorum.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);
/// Number of databases of the lock server.
pub(crate) const DATABASES: u8 = 16;
/// Largest accepted reply.
const MAX_REPLY_BYTES: usize = 2 << 20;
/// The error for a reply that cannot be decoded, such as the alert of a node that expects TLS.
const NOT_REDIS: &str = "not a reply of the Redis protocol or of a replica; check the port, or pass \
    --tls DIR if the node uses TLS";
const CLOSED: &str = "the connection was closed at once; check that a node runs behind this address, and \
    pass --tls DIR, with the certificates of its cluster, only if it uses TLS";
pub(crate) const NO_ANSWER: &str = "no node answers; start it, or name another one";

/// The kind of port that an operator has reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Protocol {
    /// The port for clients of the lock server.
    Redis,
    /// The port of a replica of the library, which knows the requests of this level.
    Replica(Level),
}

#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct ErrorReply(pub(crate) String);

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
    pub(crate) async fn connect(endpoint: &Endpoint) -> Result<Self> {
        endpoint.check_login().map_err(Error::other)?;
        let addresses = look_up(endpoint).await?;
        expect_answer(async {
            let mut client = Self::open(endpoint, &addresses).await?;
            client.log_in(endpoint).await?;
            Ok(client)
        })
        .await
    }

    /// Connects to either kind of port. Only the lock server gets a password. A lock server that has too many
    /// clients is [`ErrorKind::ResourceBusy`].
    pub(crate) async fn connect_as_operator(endpoint: &Endpoint) -> Result<(Self, Protocol)> {
        endpoint.check_login().map_err(Error::other)?;
        let addresses = look_up(endpoint).await?;
        expect_answer(async {
            let mut client = Self::open(endpoint, &addresses).await?;
            let protocol = client.greet().await?;
            if protocol == Protocol::Redis {
                client.log_in(endpoint).await?;
            }
            Ok((client, protocol))
        })
        .await
    }

    async fn open(endpoint: &Endpoint, addresses: &[SocketAddr]) -> Result<Self> {
        let socket = quorate_tokio::connect_any(addresses).await?;
        socket.set_nodelay(true)?;
        let stream: Box<dyn Stream> = match endpoint.tls() {
            Some(tls) => {
                let connected = tls.connect(server_name(&endpoint.address)?, socket).await;
                Box::new(connected.map_err(explain_tls_error)?)
            }
            None => Box::new(socket),
        };

        Ok(Self { stream, received: Vec::new() })
    }

    /// Sends the hello of an operator, and recognises the port by its reply.
    async fn greet(&mut self) -> Result<Protocol> {
        self.write(admin::HELLO).await?;
        while admin::WELCOME.starts_with(&self.received) {
            self.read().await?;
        }

        if self.received.starts_with(admin::WELCOME) {
            self.received.drain(..admin::WELCOME.len());
            return self.receive_answer().await.map(|answer| Protocol::Replica(answer.accepted_level()));
        }
        match self.receive().await? {
            // `NOAUTH` and the like are expected before the login. `ERR` comes from a node that is full.
            OwnedFrame::Error(error) if error_code(&error) == "ERR" => {
                Err(Error::new(ErrorKind::ResourceBusy, ErrorReply(error)))
            }
            _ => Ok(Protocol::Redis),
        }
    }

    async fn log_in(&mut self, endpoint: &Endpoint) -> Result<()> {
        if !endpoint.login.is_empty() {
            self.checked_request(&[&["AUTH".to_owned()], &endpoint.login[..]].concat()).await?;
        }
        Ok(())
    }

    pub(crate) async fn call(&mut self, request: &admin::Request) -> Result<Answer> {
        let user = ["SUDO_USER", "USER"].into_iter().find_map(|name| std::env::var(name).ok());
        let user = user.unwrap_or_else(|| format!("uid {}", rustix::process::getuid().as_raw()));
        self.write(&request.encode(&user)?).await?;
        self.receive_answer().await
    }

    async fn receive_answer(&mut self) -> Result<Answer> {
        // Bounded by the size of a frame.
        loop {
            if let Some(answer) = Answer::take(&mut self.received)? {
                return answer.map_err(Error::other);
            }
            self.read().await?;
        }
    }

    /// As [`request`](Self::request), and an error reply becomes an error.
    pub(crate) async fn checked_request<P: AsRef<[u8]>>(&mut self, parts: &[P]) -> Result<OwnedFrame> {
        self.send(parts).await?;
        self.checked_receive().await
    }

    /// As [`receive`](Self::receive), and an error reply becomes an error.
    pub(crate) async fn checked_receive(&mut self) -> Result<OwnedFrame> {
        match self.receive().await? {
            OwnedFrame::Error(error) => Err(Error::other(ErrorReply(error))),
            frame => Ok(frame),
        }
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
        self.write(&request).await
    }

    async fn write(&mut self, bytes: &[u8]) -> Result<()> {
        let written = async {
            self.stream.write_all(bytes).await?;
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
            self.read().await?;
        }
    }

    async fn read(&mut self) -> Result<()> {
        let count = self.stream.read_buf(&mut self.received).await.map_err(explain_tls_error)?;
        if count == 0 { Err(ErrorKind::UnexpectedEof.into()) } else { Ok(()) }
    }
}

async fn look_up(endpoint: &Endpoint) -> Result<Vec<SocketAddr>> {
    endpoint
        .look_up()
        .await
        .map_err(|error| Error::new(error.kind(), format!("{error}; check the host name")))
}

/// Limits the time for a connection, and words the errors of an address at which no node runs.
async fn expect_answer<T>(connect: impl Future<Output = Result<T>>) -> Result<T> {
    with_timeout(REQUEST_TIMEOUT, connect).await.map_err(|error| match error.kind() {
        ErrorKind::ConnectionRefused | ErrorKind::TimedOut => Error::new(error.kind(), NO_ANSWER),
        ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset => Error::new(error.kind(), CLOSED),
        _ => error,
    })
}

/// The first word of an error reply, such as `TRYAGAIN`. The other words are for people.
pub(crate) fn error_code(reply: &str) -> &str {
    reply.split_once(' ').map_or(reply, |(code, _)| code)
}

pub(crate) fn is_error(frame: &OwnedFrame, code: &str) -> bool {
    matches!(frame, OwnedFrame::Error(reply) if error_code(reply) == code)
}

/// The code of the error reply that has failed a request. `None` for any other error.
pub(crate) fn reply_code(error: &Error) -> Option<&str> {
    error_reply(error).map(error_code)
}

fn error_reply(error: &Error) -> Option<&str> {
    let ErrorReply(reply) = error.get_ref()?.downcast_ref()?;
    Some(reply)
}

/// Returns true for an error reply or a TLS error that neither time nor another node would change.
pub(crate) fn is_refusal(error: &Error) -> bool {
    let is_temporary = matches!(reply_code(error), Some("CLUSTERDOWN" | "TRYAGAIN"))
        || error_reply(error).is_some_and(|reply| reply.starts_with("WRONGPASS NOPASSWORD "));
    matches!(error.kind(), ErrorKind::Other | ErrorKind::InvalidData) && !is_temporary
}

pub(crate) fn items(frame: &OwnedFrame) -> Option<&[OwnedFrame]> {
    match frame {
        OwnedFrame::Array(items) => Some(items),
        _ => None,
    }
}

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
