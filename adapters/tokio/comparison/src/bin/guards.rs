//! Measures the locks of the library with a full table: their rate and memory, a rolling restart, and the
//! death of a client with many locks.
//!
//! Three nodes and the holder of the locks are processes of this program. Each answers a line on its input
//! with its number of locks, and shuts down when that input ends.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use clap::Parser;
use futures_util::future::try_join_all;
use futures_util::{StreamExt, TryStreamExt, stream};
use quorate::Rng;
use quorate_tokio::{Client, LimitsChange, Locks, Replica};
use tokio::task::block_in_place;
use tokio::time::sleep;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

const CALLERS: u64 = 250;
const ROUND: Duration = Duration::from_secs(10);
const LEASE: Duration = Duration::from_secs(10);

#[derive(Parser)]
struct Arguments {
    /// An empty directory for the nodes.
    directory: PathBuf,
    /// The locks that are held while the rate and the memory are measured.
    #[arg(long, default_value_t = 1_000_000)]
    locks: u64,
    /// The locks of the client that outlasts a rolling restart, and then dies.
    #[arg(long, default_value_t = 100_000)]
    client_locks: u64,

    #[arg(long, hide = true, value_delimiter = ',')]
    cluster: Vec<String>,
    #[arg(long, hide = true)]
    node: Option<usize>,
}

#[tokio::main]
async fn main() -> Result<()> {
    let Arguments { directory, locks, client_locks, cluster, node } = Arguments::parse();
    match node {
        Some(at) => run_node(&directory, &cluster, at).await,
        None if !cluster.is_empty() => run_holder(cluster, locks).await,
        None => {
            measure_table(Cluster::start(directory.join("table"))?, locks).await?;
            measure_client(Cluster::start(directory.join("client"))?, client_locks).await
        }
    }
}

async fn measure_table(cluster: Cluster, locks: u64) -> Result<()> {
    let client = Client::<Locks>::of(cluster.addresses.clone()).connect().await?;
    let empty_rate = rate(&client, 0).await?;
    let empty_bytes = cluster.nodes.iter().map(Process::resident_bytes).sum::<Result<u64>>()?;
    let idle_holder_bytes = cluster.holder(0)?.resident_bytes()?;

    let mut holder = cluster.holder(locks)?;
    sleep(ROUND).await;
    let full_bytes = cluster.nodes.iter().map(Process::resident_bytes).sum::<Result<u64>>()?;
    let full_rate = rate(&client, CALLERS).await?;

    println!("acquire and release, {CALLERS} callers, empty table: {empty_rate:.0} a second");
    println!("the same beside {} held locks: {full_rate:.0} a second", holder.locks()?);
    println!("bytes of a lock on a node: {}", full_bytes.saturating_sub(empty_bytes) / 3 / locks);
    println!("bytes of a lock in its holder: {}", (holder.resident_bytes()? - idle_holder_bytes) / locks);
    Ok(())
}

async fn measure_client(mut cluster: Cluster, locks: u64) -> Result<()> {
    let mut holder = cluster.holder(locks)?;
    for at in 0..cluster.nodes.len() {
        cluster.restart(at)?;
    }
    sleep(LEASE).await;
    println!("locks that a client keeps through a rolling restart: {} of {locks}", holder.locks()?);

    let client = Client::<Locks>::of(cluster.addresses.clone()).connect().await?;
    drop(holder);
    let died_at = Instant::now();
    let mut longest_wait = Duration::ZERO;
    while cluster.nodes[0].locks()? > 0 {
        let began_at = Instant::now();
        client.command(()).await?;
        longest_wait = longest_wait.max(began_at.elapsed());
    }
    println!("with a lease of {LEASE:?}, they are free {:.1?} after its death", died_at.elapsed());
    println!("longest wait of a command meanwhile: {longest_wait:.0?}");
    Ok(())
}

/// The number of times a second that the callers together acquire and release a lock of a random name.
async fn rate(client: &Client<Locks>, first_seed: u64) -> Result<f64> {
    let began_at = Instant::now();
    let caller = async |seed| {
        let mut rng = Rng::new(seed);
        let mut count = 0;
        while began_at.elapsed() < ROUND {
            client.lock(&random_name(&mut rng)).await?.release().await?;
            count += 1;
        }
        Ok::<u32, quorate_tokio::Error>(count)
    };
    let counts = try_join_all((first_seed..first_seed + CALLERS).map(caller)).await?;
    Ok(f64::from(counts.iter().sum::<u32>()) / began_at.elapsed().as_secs_f64())
}

fn random_name(rng: &mut Rng) -> String {
    format!("order/{:016x}{:016x}", rng.next(), rng.next())
}

async fn run_node(directory: &Path, cluster: &[String], at: usize) -> Result<()> {
    let directory = directory.join(at.to_string());
    let is_founder = at == 0 && !directory.exists();
    let node = Replica::<Locks>::at(&cluster[at], directory).cluster(cluster).serve_clients();
    let node = if is_founder { node.init()? } else { node }.start().await?;
    node.ready().await?;
    if is_founder {
        node.set_limits(LimitsChange { locks: Some(100_000_000), ..LimitsChange::default() }).await?;
    }

    while is_asked()? {
        println!("{}", node.limits().await?.locks.used);
    }
    Ok(node.shutdown().await?)
}

async fn run_holder(cluster: Vec<String>, locks: u64) -> Result<()> {
    let client = &Client::<Locks>::of(cluster).connect().await?;
    let mut rng = Rng::new(u64::MAX);
    let names = stream::iter(0..locks).map(|_| random_name(&mut rng));
    let requests = names.map(|name| async move { client.lock_with_ttl(&name, LEASE).await });
    let guards: Vec<_> = requests.buffer_unordered(1000).try_collect().await?;

    while is_asked()? {
        println!("{}", guards.iter().filter(|guard| !guard.remaining().is_zero()).count());
    }
    Ok(())
}

/// Waits for a line of the parent process. Returns false once that has closed the input.
fn is_asked() -> Result<bool> {
    Ok(block_in_place(|| std::io::stdin().read_line(&mut String::new()))? > 0)
}

struct Cluster {
    directory: PathBuf,
    addresses: Vec<String>,
    nodes: Vec<Process>,
}

impl Cluster {
    fn start(directory: PathBuf) -> Result<Self> {
        let listeners = [(); 3].map(|()| TcpListener::bind("127.0.0.1:0"));
        let addresses = listeners.into_iter().map(|listener| Ok(listener?.local_addr()?.to_string()));
        let mut cluster = Self { directory, addresses: addresses.collect::<Result<_>>()?, nodes: Vec::new() };

        cluster.nodes = (0..3).map(|at| cluster.spawn("--node", at)).collect::<Result<_>>()?;
        for node in &mut cluster.nodes {
            node.locks()?;
        }
        Ok(cluster)
    }

    fn restart(&mut self, at: usize) -> Result<()> {
        // This closes the input first.
        self.nodes[at].0.wait()?;
        self.nodes[at] = self.spawn("--node", at as u64)?;
        self.nodes[at].locks().map(drop)
    }

    /// Starts a holder, and waits until it has its locks.
    fn holder(&self, locks: u64) -> Result<Process> {
        let mut holder = self.spawn("--locks", locks)?;
        holder.locks()?;
        Ok(holder)
    }

    fn spawn(&self, option: &str, value: u64) -> Result<Process> {
        let mut command = Command::new(std::env::current_exe()?);
        command.arg(&self.directory).args([
            "--cluster",
            &self.addresses.join(","),
            option,
            &value.to_string(),
        ]);
        Ok(Process(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?))
    }
}

/// A node or a holder, which is killed when this is dropped.
struct Process(Child);

impl Process {
    fn locks(&mut self) -> Result<u64> {
        writeln!(self.0.stdin.as_mut().ok_or("the process has stopped")?)?;
        let mut output = BufReader::new(self.0.stdout.as_mut().ok_or("the process has no output")?);
        let mut line = String::new();
        block_in_place(|| output.read_line(&mut line))?;
        Ok(line.trim().parse()?)
    }

    fn resident_bytes(&self) -> Result<u64> {
        let output = Command::new("ps").args(["-o", "rss=", "-p", &self.0.id().to_string()]).output()?;
        Ok(String::from_utf8(output.stdout)?.trim().parse::<u64>()? * 1024)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // Both fail if the process has ended already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
