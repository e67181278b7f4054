//! The processes, ports and directories of a cluster.

use crate::Result;
use rustix::process::{Pid, Signal, kill_process};
use std::net::TcpListener;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use tempfile::TempDir;
use tokio::process::{Child, Command};

pub const NODES: usize = 3;
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// The folder with the programs of this build, such as `target/release`.
pub fn programs() -> Result<PathBuf> {
    Ok(std::env::current_exe()?.ancestors().nth(2).ok_or("this program is not in `examples`")?.into())
}

/// A folder for data. The system's temporary folder may be in memory, where a sync costs nothing.
pub fn data_directory() -> Result<TempDir> {
    Ok(TempDir::new_in(programs()?)?)
}

/// Two free addresses on loopback for each node: for clients, and for peers.
pub fn free_addresses() -> Result<(Vec<String>, Vec<String>)> {
    let listeners = (0..2 * NODES).map(|_| TcpListener::bind("127.0.0.1:0"));
    let listeners = listeners.collect::<std::io::Result<Vec<_>>>()?;
    let addresses = listeners.iter().map(|listener| Ok(listener.local_addr()?.to_string()));

    let mut clients = addresses.collect::<Result<Vec<_>>>()?;
    let peers = clients.split_off(NODES);
    Ok((clients, peers))
}

/// Repeats an attempt until it succeeds, as it does once a cluster has started.
pub async fn retry<T>(mut attempt: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    let started = Instant::now();
    loop {
        match attempt().await {
            Err(_) if started.elapsed() < START_TIMEOUT => {}
            result => return result,
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// A node, which is killed when it is dropped.
pub struct Process {
    command: Command,
    child: Child,
}

impl Process {
    pub fn start(mut command: Command) -> Result<Self> {
        let spawned = command.kill_on_drop(true).spawn();
        let program = command.as_std().get_program().display();
        let child = spawned.map_err(|error| format!("cannot start {program}: {error}"))?;
        Ok(Self { command, child })
    }

    /// Stops the node in order, and starts it again.
    pub async fn restart(&mut self) -> Result {
        kill_process(self.id()?, Signal::TERM)?;
        self.child.wait().await?;
        self.child = self.command.spawn()?;
        Ok(())
    }

    pub fn resident_bytes(&self) -> Result<u64> {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.id()?.as_raw_pid()))?;
        let size = status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.strip_suffix("kB"));
        Ok(size.ok_or("the node has ended")?.trim().parse::<u64>()? << 10)
    }

    fn id(&self) -> Result<Pid> {
        Ok(self.child.id().and_then(|id| Pid::from_raw(id.cast_signed())).ok_or("the node has ended")?)
    }
}
