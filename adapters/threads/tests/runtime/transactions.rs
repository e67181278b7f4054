//! Two-phase commit between resources whose calls block.

use std::fs;
use std::io::ErrorKind;
use std::net::TcpListener;
use std::path::PathBuf;
use std::sync::Mutex;
use std::time::Duration;

use quorate::TxId;
use quorate_threads::transactions::check_resource;
use quorate_threads::{Resource, ResourceError, Transactions};
use tempfile::TempDir;

/// The write "slow" waits for this.
static GATE: Mutex<()> = Mutex::new(());

/// A transaction adds a file to the folder `done`.
struct Folder(PathBuf);

impl Folder {
    fn open(path: PathBuf) -> Result<Self, ResourceError> {
        Ok(fs::create_dir_all(path.join("done")).map(|()| Self(path))?)
    }

    fn count(&self) -> Result<usize, ResourceError> {
        Ok(fs::read_dir(self.0.join("done"))?.count())
    }
}

fn unless_missing(result: std::io::Result<()>) -> Result<(), ResourceError> {
    result.or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error.into()) })
}

impl Resource for Folder {
    type Write = String;

    async fn prepare(&self, tx: TxId, text: &String) -> Result<(), ResourceError> {
        drop((text == "slow").then(|| GATE.lock()));
        Ok(fs::write(self.0.join(tx.to_string()), text)?)
    }

    async fn commit(&self, tx: TxId) -> Result<(), ResourceError> {
        unless_missing(fs::rename(self.0.join(tx.to_string()), self.0.join(format!("done/{tx}"))))
    }

    async fn abort(&self, tx: TxId) -> Result<(), ResourceError> {
        unless_missing(fs::remove_file(self.0.join(tx.to_string())))
    }

    async fn prepared(&self) -> Result<Vec<TxId>, ResourceError> {
        Ok(fs::read_dir(&self.0)?.filter_map(|file| file.ok()?.file_name().to_str()?.parse().ok()).collect())
    }
}

#[test]
fn call_that_blocks_delays_no_other_transaction() -> Result<(), ResourceError> {
    let root = TempDir::new()?;
    let open = |at: usize| Folder::open(root.path().join(format!("folder-{at}")));
    check_resource(|| open(9), Folder::count, ["a".into(), "b".into()])?;
    let listeners = [(); 3].map(|()| TcpListener::bind("127.0.0.1:0").expect("a port"));
    let addresses =
        listeners.each_ref().map(|listener| listener.local_addr().expect("an address").to_string());
    let mut nodes = Vec::new();
    for (at, listener) in listeners.into_iter().enumerate() {
        let node = Transactions::at(&addresses[at], root.path().join(at.to_string()), open(at)?);
        let node = node.cluster(&addresses).listener(listener).timeout(Duration::from_secs(60));
        nodes.push(if at == 0 { node.init()? } else { node }.start()?);
    }
    for node in &nodes {
        node.ready()?;
    }
    let everywhere = |text: &str| addresses.clone().map(|address| (address, text.to_owned()));

    let gate = GATE.lock();
    let slow = nodes[0].begin(None, everywhere("slow"))?;
    nodes[1].applied(nodes[0].begin(None, everywhere("quick"))?)?;
    assert_eq!(open(2)?.count()?, 1);
    drop(gate);
    nodes[0].shutdown()?;
    nodes[1].applied(slow)?;
    assert_eq!([open(0)?.count()?, open(2)?.count()?], [2, 2]);
    Ok(())
}
