//! A transport that upgrades HTTP requests.

use axum::extract::Request;
use axum::http::StatusCode;
use axum::routing::{MethodRouter, get};
use hyper_util::rt::TokioIo;
use quorate_tokio::Transport;

/// Returns the handler of `/quorate`, and the transport that gets its connections.
pub fn transport() -> (MethodRouter, Transport) {
    let (sender, mut accepted) = tokio::sync::mpsc::channel(16);
    let route = get(async move |request: Request| {
        tokio::spawn(async move {
            let Ok(stream) = hyper::upgrade::on(request).await else { return };
            drop(sender.send(Ok(TokioIo::new(stream))).await);
        });
        (StatusCode::SWITCHING_PROTOCOLS, [("connection", "upgrade"), ("upgrade", "quorate")])
    });
    (route, Transport::new(futures_util::stream::poll_fn(move |context| accepted.poll_recv(context)), dial))
}

pub async fn dial(peer: String) -> Result<TokioIo<hyper::upgrade::Upgraded>, axum::BoxError> {
    let socket = tokio::net::TcpStream::connect(&peer).await?;
    socket.set_nodelay(true)?;
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(socket)).await?;
    tokio::spawn(connection.with_upgrades());
    let request = Request::get("/quorate").header("host", peer).header("connection", "upgrade");
    let response = sender.send_request(request.header("upgrade", "quorate").body(String::new())?).await?;
    Ok(TokioIo::new(hyper::upgrade::on(response).await?))
}
