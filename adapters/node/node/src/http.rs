//! The HTTP port of a node, for probes, Prometheus and browsers. It changes nothing. Only clients on the
//! node's host see locks, with their names and holders. The lock server uses it, and so does a replica with
//! [`http`](crate::start::Builder::http).

mod locks;
mod monitor;
mod observation;
mod traffic;

pub use locks::{MAX_LOCKS, ObservedLocks, ShownLock};
pub use monitor::Monitored;
pub use observation::{Observation, PORT_METRICS};

use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::header::{self, HeaderValue};
use hyper::http::uri::Authority;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use monitor::{Check, Monitor};
use serde_json::json;
use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// Maximum number of HTTP connections. Further connections wait, even those of health checks.
pub const MAX_HTTP_CONNECTIONS: usize = 128;
/// Maximum number of concurrent requests for pages that need linearizable reads or much memory.
const MAX_LARGE_PAGES: usize = 16;
/// Time in which a client has to send its request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// Time limit of a connection. Each connection serves one request.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum size of a request.
const MAX_REQUEST_BYTES: usize = 16 << 10;
/// Pause after a failed `accept`.
const RETRY_DELAY: Duration = Duration::from_millis(100);

const TEXT: &str = "text/plain; charset=utf-8";
const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
const JSON: &str = "application/json";
const HTML: &str = "text/html; charset=utf-8";
/// The page at `/` loads nothing from elsewhere.
const CONTENT_SECURITY_POLICY: &str =
    "default-src 'none'; connect-src 'self'; script-src 'unsafe-inline'; style-src 'unsafe-inline'";
const PATHS: &str = "/         status page\n\
                     /status   its values, as JSON\n\
                     /livez    does this node work?\n\
                     /readyz   can it read and commit?\n\
                     /metrics  values for Prometheus\n\
                     With ?verbose, /livez lists its checks, and /readyz gives the verdict.\n";

type Reply = Response<Full<Bytes>>;

/// Observes a node, and answers requests until the future is dropped.
pub async fn serve(node: impl Monitored, listener: TcpListener) {
    let monitor = Arc::new(Monitor::new(node));
    tokio::join!(monitor.measure(), accept(&monitor, listener));
}

async fn accept(monitor: &Arc<Monitor<impl Monitored>>, listener: TcpListener) {
    let mut connections = JoinSet::new();
    let large_pages = Arc::new(Semaphore::new(MAX_LARGE_PAGES));

    loop {
        tokio::select! {
            Some(_) = connections.join_next() => {}
            accepted = listener.accept(), if connections.len() < MAX_HTTP_CONNECTIONS => {
                let Ok((socket, from)) = accepted else {
                    sleep(RETRY_DELAY).await;
                    continue;
                };
                let monitor = Arc::clone(monitor);
                connections.spawn(serve_connection(monitor, Arc::clone(&large_pages), socket, from));
            }
        }
    }
}

async fn serve_connection(
    monitor: Arc<Monitor<impl Monitored>>,
    large_pages: Arc<Semaphore>,
    socket: TcpStream,
    from: SocketAddr,
) {
    let service = service_fn(async |request| {
        Ok::<_, Infallible>(answer(&*monitor, &large_pages, from, &request).await)
    });
    let mut connection = http1::Builder::new();
    connection.timer(TokioTimer::new()).header_read_timeout(REQUEST_TIMEOUT);
    connection.keep_alive(false).max_buf_size(MAX_REQUEST_BYTES);

    // A client that fails or is too slow gets no answer.
    let serving = connection.serve_connection(TokioIo::new(socket), service);
    let _ = timeout(CONNECTION_TIMEOUT, serving).await;
}

/// Routes a request to its page. `large_pages` limits how many expensive pages are produced at a time.
async fn answer(
    monitor: &Monitor<impl Monitored>,
    large_pages: &Semaphore,
    from: SocketAddr,
    request: &Request<Incoming>,
) -> Reply {
    if !matches!(*request.method(), Method::GET | Method::HEAD) {
        let mut refusal = reply(StatusCode::METHOD_NOT_ALLOWED, TEXT, "use GET\n");
        refusal.headers_mut().insert(header::ALLOW, HeaderValue::from_static("GET, HEAD"));
        return refusal;
    }

    let is_verbose = request.uri().query() == Some("verbose");
    let is_large = ["/status", "/readyz", "/metrics"].contains(&request.uri().path());
    let _permit = if is_large { large_pages.acquire().await.ok() } else { None };

    match request.uri().path() {
        "/" => reply(StatusCode::OK, HTML, include_str!("http/status.html")),
        // The names of locks are shown only to clients on this host.
        "/status" => match monitor.page(is_local(from, request)).await {
            Ok(values) => reply(StatusCode::OK, JSON, values.to_string()),
            Err(verdict) => {
                reply(StatusCode::SERVICE_UNAVAILABLE, JSON, json!({ "verdict": verdict }).to_string())
            }
        },
        "/livez" => report(&monitor.liveness().await, is_verbose),
        "/readyz" => match monitor.verdict().await {
            verdict if !verdict.is_ready() => {
                reply(StatusCode::SERVICE_UNAVAILABLE, TEXT, format!("{verdict}\n"))
            }
            verdict if is_verbose => reply(StatusCode::OK, TEXT, format!("{verdict}\n")),
            _ => reply(StatusCode::OK, TEXT, "ok\n"),
        },
        "/metrics" => match monitor.exposition().await {
            Ok(metrics) => reply(StatusCode::OK, OPEN_METRICS, metrics),
            Err(error) => reply(StatusCode::SERVICE_UNAVAILABLE, TEXT, format!("{error}\n")),
        },
        _ => reply(StatusCode::NOT_FOUND, TEXT, PATHS),
    }
}

/// Returns true if the request comes directly from this host. A request through a proxy is not local. A
/// request from a web page whose host name resolves to this host (DNS rebinding) is not local either.
fn is_local<B>(from: SocketAddr, request: &Request<B>) -> bool {
    let host = request.headers().get(header::HOST).and_then(|host| Authority::try_from(host.as_bytes()).ok());
    let is_localhost_or_ip =
        |host: &str| host == "localhost" || host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
    let is_relayed =
        ["forwarded", "x-forwarded-for"].iter().any(|name| request.headers().contains_key(*name));

    from.ip().to_canonical().is_loopback()
        && !is_relayed
        && host.is_some_and(|host| is_localhost_or_ip(host.host()))
}

/// Lists the failed checks, or all checks if `is_verbose`.
fn report(checks: &[Check], is_verbose: bool) -> Reply {
    let mut text = String::new();
    for (name, failure) in checks {
        match failure {
            Some(failure) => text += &format!("{name}: {failure}\n"),
            None if is_verbose => text += &format!("{name}: ok\n"),
            None => {}
        }
    }

    if checks.iter().any(|(_, failure)| failure.is_some()) {
        return reply(StatusCode::SERVICE_UNAVAILABLE, TEXT, text);
    }
    reply(StatusCode::OK, TEXT, if is_verbose { text } else { "ok\n".to_owned() })
}

fn reply(status: StatusCode, content_type: &'static str, body: impl Into<Bytes>) -> Reply {
    let mut reply = Response::new(Full::new(body.into()));
    *reply.status_mut() = status;

    let headers = reply.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    headers.insert(header::CONTENT_SECURITY_POLICY, HeaderValue::from_static(CONTENT_SECURITY_POLICY));
    reply
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_requests_from_this_host_to_its_own_names_are_local() {
        let [local, mapped, other] = ["127.0.0.1:9", "[::ffff:127.0.0.1]:9", "10.0.0.1:9"]
            .map(|from| from.parse().expect("an address"));
        for (from, host, expected) in [
            (local, "localhost:7611", true),
            (local, "[::1]:7611", true),
            (mapped, "127.0.0.1", true),
            (other, "localhost:7611", false),
            (local, "localhost.example:7611", false),
            (local, "[", false),
            (local, "", false),
        ] {
            let request = Request::builder().header(header::HOST, host).body(()).expect("a request");
            assert_eq!(is_local(from, &request), expected, "{host} from {from}");
        }

        let relayed =
            Request::builder().header(header::HOST, "127.0.0.1").header("X-Forwarded-For", "10.0.0.1");
        assert!(!is_local(local, &relayed.body(()).expect("a request")));
    }
}
