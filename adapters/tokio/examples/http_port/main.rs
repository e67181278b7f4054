//! Three nodes and a client that talk only through the HTTP ports of their service.
//!
//! A connection begins as a request for `/quorate`, and is then upgraded as a WebSocket would be. Anybody can
//! send that request, so the nodes use TLS within the upgraded connection.

mod upgrade;

use std::path::Path;

use axum::routing::get;
use axum::serve::ListenerExt;
use axum::{BoxError, Router};
use quorate_tokio::tls::Authority;
use quorate_tokio::{Client, EntryMeta, Replica, ReplicaBuilder, State, Tokio, Transport};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

#[derive(Debug, Default, serde::Serialize, serde::Deserialize)]
struct Counter(u64);

impl State for Counter {
    type Command = u64;
    type Reply = u64;

    fn apply(&mut self, _: EntryMeta, amount: &u64) -> u64 {
        self.0 = self.0.saturating_add(*amount);
        self.0
    }
}

/// Starts a node, and serves its peers and its API on one port.
async fn serve(
    settings: ReplicaBuilder<Counter, Tokio>,
    port: TcpListener,
    bootstraps: bool,
) -> Result<Replica<Counter>, BoxError> {
    let (route, transport) = upgrade::transport();
    let settings = settings.transport(transport);
    let node = if bootstraps { settings.init()? } else { settings }.start().await?;

    let reader = node.clone();
    let count = async move || {
        let count = reader.read(|counter| counter.0.to_string()).await;
        count.map_err(|error| (axum::http::StatusCode::SERVICE_UNAVAILABLE, error.to_string()))
    };
    let api = Router::new().route("/count", get(count)).route("/quorate", route);
    tokio::spawn(axum::serve(port.tap_io(|socket| drop(socket.set_nodelay(true))), api).into_future());
    Ok(node)
}

async fn get_count(address: &str) -> Result<u64, BoxError> {
    let mut socket = TcpStream::connect(address).await?;
    socket.write_all(b"GET /count HTTP/1.0\r\n\r\n").await?;
    let mut response = String::new();
    socket.read_to_string(&mut response).await?;
    Ok(response.lines().last().unwrap_or_default().parse()?)
}

async fn run(root: &Path) -> Result<(), BoxError> {
    let authority = Authority::open(root.join("authority"), "counter")?;
    let certificates = authority.issue_node("127.0.0.1")?;

    let (mut ports, mut addresses) = (Vec::new(), Vec::new());
    for _ in 0..3 {
        let port = TcpListener::bind("127.0.0.1:0").await?;
        addresses.push(port.local_addr()?.to_string());
        ports.push(port);
    }
    let mut nodes = Vec::new();
    for (number, port) in ports.into_iter().enumerate() {
        let settings = Replica::at(&addresses[number], root.join(number.to_string())).cluster(&addresses);
        nodes.push(serve(settings.tls(&certificates).serve_clients(), port, number == 0).await?);
    }

    let client = Client::<Counter>::of(&addresses).transport(Transport::outgoing(upgrade::dial));
    client.tls(authority.issue_client("adder")?).connect().await?.command(5).await?;
    for (node, address) in nodes.iter().zip(&addresses) {
        node.ready().await?;
        let count = get_count(address).await?;
        println!("http://{address}/count is {count}");
        assert_eq!(count, 5);
    }

    for node in nodes {
        node.shutdown().await?;
    }
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    run(tempfile::tempdir()?.path()).await
}
