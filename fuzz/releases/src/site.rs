//! The files and addresses of one kind of node, and their way into an archive and out of it.

use std::fs;
use std::io::ErrorKind;
use std::net::TcpListener;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;
use tempfile::TempDir;

use crate::Result;

const ACKNOWLEDGED: &str = "acknowledged.json";
/// Below the ports that the system assigns to other sockets.
const FIRST_PORT: usize = 21_000;

/// A temporary directory, and a loopback address.
///
/// Stored data name the addresses of their nodes, so the ports cannot be free ones. Instead each kind of node
/// has an IP address of its own, and one site at a time uses it.
pub struct Site {
    directory: TempDir,
    archive: PathBuf,
    ip: String,
    _reservation: TcpListener,
}

impl Site {
    /// Waits until no other site has the address, in any process.
    pub fn new(network: u8, archive: PathBuf) -> Result<Self> {
        let ip = format!("127.81.{network}.1");
        for _ in 0..6_000 {
            match TcpListener::bind(format!("{ip}:{FIRST_PORT}")) {
                Err(error) if error.kind() == ErrorKind::AddrInUse => {
                    std::thread::sleep(Duration::from_millis(100));
                }
                bound => return Ok(Self { directory: TempDir::new()?, archive, ip, _reservation: bound? }),
            }
        }
        Err(format!("another program listens on {ip}:{FIRST_PORT}: stop it").into())
    }

    /// The address of a node. The next nine ports are free for its shards.
    pub fn address(&self, node: usize) -> String {
        format!("{}:{}", self.ip, FIRST_PORT + 10 * (node + 1))
    }

    pub fn addresses(&self, nodes: usize) -> Vec<String> {
        (0..nodes).map(|node| self.address(node)).collect()
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// The data directory of a node.
    pub fn data(&self, node: usize) -> PathBuf {
        self.path(&format!("node-{node}"))
    }

    pub fn backup(&self) -> PathBuf {
        self.path("backup")
    }

    /// Deletes the data directories, before a restore.
    pub fn lose_disks(&self, nodes: usize) -> Result {
        Ok((0..nodes).try_for_each(|node| fs::remove_dir_all(self.data(node)))?)
    }

    /// Writes the archive. The files of running nodes are as a crash of their process would leave them.
    pub fn pack(&self, acknowledged: &impl Serialize) -> Result {
        fs::write(self.path(ACKNOWLEDGED), serde_json::to_vec(acknowledged)?)?;

        // Segments are mostly zeros, which the copy and the archive store as holes.
        let copy = TempDir::new()?;
        execute(Command::new("cp").args(["-r", "--sparse=always"]).arg(self.path(".")).arg(copy.path()))?;
        let options = ["--sparse", "--sort=name", "--owner=0", "--group=0", "--numeric-owner", "--mtime=@0"];
        execute(Command::new("tar").args(options).arg("-czf").arg(&self.archive).arg(".").current_dir(&copy))
    }

    pub fn unpack(&self) -> Result {
        execute(Command::new("tar").arg("-xmzf").arg(&self.archive).current_dir(&self.directory))
    }

    /// The results that the release has acknowledged.
    pub fn acknowledged<T: DeserializeOwned>(&self) -> Result<T> {
        Ok(serde_json::from_slice(&fs::read(self.path(ACKNOWLEDGED))?)?)
    }

    /// Runs the command line in the directory, while the nodes continue.
    pub async fn quorate(&self, arguments: &[&str]) -> Result {
        let mut command = Command::new(std::env::current_exe()?.with_file_name("quorate"));
        command.args(arguments).current_dir(&self.directory);
        tokio::task::spawn_blocking(move || execute(&mut command)).await?
    }
}

fn execute(command: &mut Command) -> Result {
    let output = command.output().map_err(|error| format!("cannot run {command:?}: {error}"))?;
    if !output.status.success() {
        return Err(format!("{command:?} has failed: {}", String::from_utf8_lossy(&output.stderr)).into());
    }
    Ok(())
}
