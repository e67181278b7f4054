//! Load generator: each client sends its next request as soon as it has the reply to the last one.
//!
//! `cargo run --release -p quorate-server --example load -- set|exec|mget CLIENTS SECONDS HOST:PORT,...
//! [KEYS]`
//!
//! `set` writes one value of 256 bytes, `exec` two such values in one transaction, `mget` reads two. Each
//! client has its own keys; with KEYS, all clients choose from that number of keys.

use std::error::Error;
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

type BoxError = Box<dyn Error + Send + Sync>;

/// Requests in this time after the start are not measured.
const WARM_UP: Duration = Duration::from_secs(1);

#[derive(Clone, Copy)]
enum Workload {
    Set,
    Exec,
    Mget,
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    let [what, clients, seconds, addresses, shared @ ..] = &arguments[..] else {
        return Err("set|exec|mget CLIENTS SECONDS HOST:PORT,... [KEYS]".into());
    };
    let what = match what.as_str() {
        "set" => Workload::Set,
        "exec" => Workload::Exec,
        "mget" => Workload::Mget,
        _ => return Err("set, exec or mget".into()),
    };
    let (clients, seconds): (u64, u64) = (clients.parse()?, seconds.parse()?);
    let shared = shared.first().map(|keys| keys.parse::<u64>()).transpose()?;
    let (measure_from, until) =
        (Instant::now() + WARM_UP, Instant::now() + WARM_UP + Duration::from_secs(seconds));
    let addresses: Vec<_> = addresses.split(',').map(str::to_owned).collect();
    let mut running = JoinSet::new();
    for number in 0..clients {
        let address = addresses[number as usize % addresses.len()].clone();
        let keys =
            KeyGenerator { shared, client: number, random_state: number.wrapping_mul(0x9e37_79b9) + 1 };
        running.spawn(client(what, address, keys, measure_from, until));
    }
    let (mut latencies, mut retries) = (Vec::new(), 0);
    while let Some(ended) = running.join_next().await {
        let (times, refused) = ended??;
        latencies.extend(times);
        retries += refused;
    }
    latencies.sort_unstable();
    let at = |part: usize| latencies.get(latencies.len() * part / 1_000).copied().unwrap_or_default();
    println!(
        "{clients} clients: {:.0}/s, half within {:?}, 99 % within {:?}, 99.9 % within {:?}, \
         {retries} tried again",
        latencies.len() as f64 / seconds as f64,
        at(500),
        at(990),
        at(999),
    );
    Ok(())
}

/// Sends requests until `until`. Returns their latencies and the number of refused ones.
async fn client(
    workload: Workload,
    address: String,
    mut keys: KeyGenerator,
    measure_from: Instant,
    until: Instant,
) -> Result<(Vec<Duration>, u64), BoxError> {
    let (value, mut retries) = ("v".repeat(256), 0);
    let mut socket = TcpStream::connect(address).await?;
    socket.set_nodelay(true)?;
    let (mut latencies, mut buffer) = (Vec::new(), Vec::new());
    while Instant::now() < until {
        let (first, second) = keys.pair();
        let request = match workload {
            Workload::Set => command(&["SET", &first, &value]),
            Workload::Mget => command(&["MGET", &first, &second]),
            Workload::Exec => [
                command(&["MULTI"]),
                command(&["SET", &first, &value]),
                command(&["SET", &second, &value]),
                command(&["EXEC"]),
            ]
            .concat(),
        };
        let start = Instant::now();
        socket.write_all(request.as_bytes()).await?;
        buffer.clear();
        let refused = loop {
            if socket.read_buf(&mut buffer).await? == 0 {
                return Err("the node closed the connection".into());
            }
            let text = String::from_utf8_lossy(&buffer);
            let last = match workload {
                Workload::Set => Some(&text[..]),
                Workload::Mget => Some(&text[..]).filter(|text| is_complete_pair(text)),
                Workload::Exec => text.strip_prefix("+OK\r\n+QUEUED\r\n+QUEUED\r\n"),
            };
            match last.filter(|last| last.ends_with("\r\n")) {
                Some("+OK\r\n" | "*2\r\n+OK\r\n+OK\r\n") => break false,
                Some(last) if last.starts_with('-') => break true,
                Some(_) if matches!(workload, Workload::Mget) => break false,
                Some(last) if last.len() > 64 => return Err(format!("an odd reply: {last}").into()),
                Some(_) | None => {}
            }
        };
        if refused {
            retries += 1;
        } else if start >= measure_from {
            latencies.push(start.elapsed());
        }
    }
    Ok((latencies, retries))
}

/// True if `text` is a complete array of two bulk strings.
fn is_complete_pair(text: &str) -> bool {
    text.starts_with('-')
        || text.matches("\r\n").count() == 1 + text.matches('$').count() * 2 - text.matches("$-1").count()
            && text.matches('$').count() == 2
}

fn command(parts: &[&str]) -> String {
    let head = format!("*{}\r\n", parts.len());
    parts.iter().fold(head, |head, part| head + &format!("${}\r\n{part}\r\n", part.len()))
}

/// The keys of a client.
struct KeyGenerator {
    shared: Option<u64>,
    client: u64,
    random_state: u64,
}

impl KeyGenerator {
    fn pair(&mut self) -> (String, String) {
        let first = self.next_key();
        (first, self.next_key())
    }

    fn next_key(&mut self) -> String {
        self.random_state ^= self.random_state << 13;
        self.random_state ^= self.random_state >> 7;
        self.random_state ^= self.random_state << 17;
        match self.shared {
            Some(keys) => format!("shared:{}", self.random_state % keys),
            None => format!("load:{}:{}", self.client, self.random_state % 1_000),
        }
    }
}
