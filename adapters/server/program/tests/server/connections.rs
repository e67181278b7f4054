//! Sockets of clients, and those for HTTP.

use crate::support::{TestClient, cluster, data_directory, serve, without_timers};
use quorate_server::Server;
use std::sync::Arc;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

#[tokio::test]
async fn client_can_send_a_long_pipeline_before_it_reads() {
    let data = data_directory();
    let nodes = cluster(1, &data).await;
    let served = serve(Arc::clone(&nodes[0].0), 100).await;
    let mut client = TestClient::connect(&served).await;
    // More than the sockets hold in either direction.
    let (text, count) = ("x".repeat(8_000), 5_000);
    let request = format!("*2\r\n$4\r\nECHO\r\n${}\r\n{text}\r\n", text.len());
    client.send_bytes(request.repeat(count).as_bytes()).await;
    for _ in 0..count {
        assert_eq!(client.next_reply().await.len(), text.len() + 2, "in quotes");
    }
}

#[tokio::test]
async fn client_over_the_connection_limit_is_rejected() {
    let data = data_directory();
    let nodes = cluster(1, &data).await;
    let served = serve(Arc::clone(&nodes[0].0), 1).await;
    let mut first = TestClient::connect(&served).await;
    first.assert_replies(&[("PING", "PONG")]).await;
    let mut second = TestClient::connect(&served).await;
    assert_eq!(second.next_reply().await, "ERR max number of clients reached");
    assert_eq!(second.next_reply().await, "closed");
    first.assert_replies(&[("QUIT", "OK")]).await;
    assert_eq!(first.next_reply().await, "closed");
    // The server accepts another client once it has noticed the disconnect.
    loop {
        let mut third = TestClient::connect(&served).await;
        if third.request("PING").await == "PONG" {
            break;
        }
    }
}

#[tokio::test]
async fn idle_connections_do_not_delay_a_health_check() {
    let data = data_directory();
    let (nodes, (_stop, stopped)) = (cluster(1, &data).await, watch::channel(false));
    let bind = async || TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let listener = bind().await;
    let address = listener.local_addr().expect("it listens");
    Server::new(Arc::clone(&nodes[0].0))
        .with_http(Some(listener))
        .spawn(bind().await, stopped)
        .expect("a socket");

    // No idle connection can time out, and so make way for the probe.
    without_timers(async {
        let mut idle = Vec::new();
        for _ in 0..100 {
            idle.push(TcpStream::connect(address).await.expect("it listens"));
        }

        let mut probe = TcpStream::connect(address).await.expect("it listens");
        probe.write_all(b"GET /livez HTTP/1.1\r\nhost: a\r\n\r\n").await.expect("it reads");
        let mut reply = String::new();
        probe.read_to_string(&mut reply).await.expect("a reply");
        assert!(reply.starts_with("HTTP/1.1 200 OK"), "{reply}");
    })
    .await;
}
