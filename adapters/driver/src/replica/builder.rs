//! The settings of a replica, and its data directory.

use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::fmt;
use std::io::ErrorKind;
use std::marker::PhantomData;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use quorate::cluster::{self, Config, Identity, IdentityFile, Role, Start};
use quorate::{ClusterId, Index, NodeId, Position, SnapshotId};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::client::Access;
use super::journal::JOURNAL_FILE;
use super::log::{self, MAX_MEMBERS};
use super::node_port::{NodePort, Shared};
use super::port::Port;
use super::query::{self, Handler, Query};
use super::service::{self, MAX_WAITERS};
use super::state_directory::{PREVIOUS_STATE, is_state};
use super::state_type::StateType;
use super::updates::{Published, Publisher};
use super::{ClientHandle, Error, Replica, ReplicaHandle, ReplicaRuntime, StateMachine, StateService};
use crate::driver::system::Listen;
use crate::limits::Limits;
#[cfg(feature = "tls")]
use crate::network::tls::{Purpose, Tls};
use crate::node::{Setup, StartError};
use crate::storage::{DiskStorage, IDENTITY_FILE, Storage, StorageError, read_identity};

/// The file in a data directory that names its application.
const NAME_FILE: &str = "application";

/// The settings of one node. [`Replica::at`] begins them.
///
/// A node with data goes on with those. What an **empty** node does depends on [`cluster`](Self::cluster):
///
/// | the list | the node |
/// |---|---|
/// | has three or more addresses, and its own | begins a cluster once all of them have met empty |
/// | lacks its own address | joins the cluster of these nodes |
/// | is not given | has to be [`alone`](Self::alone), or needs [`init`](Self::init) once |
///
/// In any case, it takes the place of the member that its cluster has at its address. So the same
/// settings start a node for the first time, after a restart, and after the loss of its disk, and never make
/// a second cluster.
#[must_use = "a builder does nothing until it is started"]
pub struct ReplicaBuilder<S, R, E = ()> {
    pub(crate) address: String,
    pub(super) directory: PathBuf,
    pub(super) name: String,
    /// The start of each name, if an engine of the library is the application.
    pub(crate) engine: &'static str,
    /// The further settings of that engine.
    pub(crate) extension: E,
    pub(crate) allows_pair: bool,
    /// Tells the recovered state of that engine up to which index its log is known to be committed.
    #[cfg_attr(not(feature = "backup"), allow(dead_code, reason = "a recovery calls it"))]
    pub(crate) on_recovery: fn(&mut S, Index),
    nodes: Vec<String>,
    role: Role,
    version: u8,
    rejoins: bool,
    is_alone: bool,
    serves_clients: bool,
    queries: BTreeMap<&'static str, Handler>,
    listen: Option<String>,
    listener: Option<TcpListener>,
    pub(super) storage: Option<Box<dyn Storage>>,
    pub(crate) timeout: Duration,
    election_timeout: Duration,
    lease_drift_percent: Option<u8>,
    snapshot_entries: Option<usize>,
    log_bytes: u64,
    limits: Limits,
    #[cfg(feature = "tls")]
    certificates: Option<PathBuf>,
    types: PhantomData<fn() -> (S, R)>,
}

type Prepared<S, R, E> =
    (crate::driver::Builder<StateService, R>, Arc<Published>, Shared, ReplicaBuilder<S, R, E>);

impl<S: StateMachine, R: ReplicaRuntime> ReplicaBuilder<S, R> {
    /// Starts the node. It does not wait for the other nodes: [`ReplicaHandle::ready`] does. If the future is
    /// dropped, no node runs, but the port and the directory stay in use until the log is read.
    ///
    /// # Errors
    /// The port or the directory is in use, the directory belongs to another application or a later release,
    /// the node would overwrite a file of another program, or a certificate or a setting is not valid.
    pub fn start(self) -> R::Output<Result<Replica<S, R>, Error>> {
        R::wait(self.launch())
    }
}

impl<S: StateMachine, R: ReplicaRuntime, E: Send + 'static> ReplicaBuilder<S, R, E> {
    pub(crate) fn new(address: String, directory: PathBuf, extension: E) -> Self {
        Self {
            address,
            directory,
            name: S::default_name(),
            engine: "",
            extension,
            allows_pair: false,
            on_recovery: |_, _| {},
            nodes: Vec::new(),
            role: Role::Voter,
            version: S::VERSION,
            rejoins: false,
            is_alone: false,
            serves_clients: false,
            queries: BTreeMap::new(),
            listen: None,
            listener: None,
            storage: None,
            timeout: Duration::from_secs(5),
            election_timeout: Duration::from_millis(300),
            lease_drift_percent: None,
            snapshot_entries: None,
            log_bytes: log::DISK_LOG_BYTES,
            limits: Limits {
                queued_requests: MAX_WAITERS,
                max_backoff: Duration::from_secs(1),
                ..Limits::default()
            },
            #[cfg(feature = "tls")]
            certificates: None,
            types: PhantomData,
        }
    }

    /// Lists the first nodes of the cluster, or any of its running ones, each once and in any order. A
    /// cluster has up to 15.
    pub fn cluster(mut self, addresses: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.nodes = addresses.into_iter().map(Into::into).collect();
        self.nodes.sort();
        self
    }

    /// Makes this node a cluster of its own, which no other can join while it has this setting. For
    /// development and tests.
    pub const fn alone(mut self) -> Self {
        self.is_alone = true;
        self
    }

    /// The role in which this node joins. The default is a voter.
    pub const fn role(mut self, role: Role) -> Self {
        self.role = role;
        self
    }

    /// Runs as the release of an earlier version would. No upgrade beyond it can be finished, so the way back
    /// stays open even if a new command is sent.
    pub fn max_version(mut self, version: u8) -> Self {
        self.version = version.clamp(1, S::VERSION);
        self
    }

    /// Lets a node that is started after its removal join as a new member, which replaces its old data. Set
    /// it for pods that are scaled down and up with their volumes. A node that is removed while it runs still
    /// stops.
    pub const fn rejoin(mut self) -> Self {
        self.rejoins = true;
        self
    }

    /// Lets clients connect to the port of this node. They can send commands, take locks and watch events,
    /// and have no rights of a member. With `tls` they need a certificate.
    pub const fn serve_clients(mut self) -> Self {
        self.serves_clients = true;
        self
    }

    /// [Serves clients](Self::serve_clients), and lets them send this query.
    ///
    /// # Panics
    /// Another query has the same [name](Query::name).
    pub fn serve_query<Q: Query<S, Reply: Serialize + DeserializeOwned> + Serialize + DeserializeOwned>(
        mut self,
    ) -> Self {
        let is_new = self.queries.insert(Q::name(), query::handle::<S, Q>).is_none();
        assert!(is_new, "two queries have the name {}: implement `Query::name` for one", Q::name());
        self.serve_clients()
    }

    /// Listens on another address than the one that the others use, such as `0.0.0.0:7501`.
    pub fn listen(mut self, address: impl Into<String>) -> Self {
        self.listen = Some(address.into());
        self
    }

    /// Listens on a bound socket, for example one on a free port.
    pub fn listener(mut self, listener: TcpListener) -> Self {
        self.listener = Some(listener);
        self
    }

    /// Encrypts the connections, and accepts only nodes with a certificate of this cluster. **Without it,
    /// anyone who can connect can take part.** [`tls`](crate::tls) describes the files in the directory, and
    /// makes them. New ones are used without a restart.
    #[cfg(feature = "tls")]
    pub fn tls(mut self, directory: impl Into<PathBuf>) -> Self {
        self.certificates = Some(directory.into());
        self
    }

    /// Names the application. A node refuses directories, backups and peers with another name. The default is
    /// the name of the type without its module, so set the old name when you rename the type.
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.name = format!("{}{}", self.engine, name.into());
        self
    }

    /// The time for which a request waits for a leader, and then again for its answer. An application that
    /// keeps its node waiting for as long counts as stalled: the node hands over, and reports a problem. The
    /// default is 5 s.
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// The shortest time without a leader before an election. It grows by itself on slow networks and disks.
    /// The default is 300 ms.
    pub const fn election_timeout(mut self, timeout: Duration) -> Self {
        self.election_timeout = timeout;
        self
    }

    /// Lets the leader answer reads without a message, for as long as a majority has promised not to elect
    /// another one. **Reads can be stale unless the clock of this machine runs within `max_drift_percent` of
    /// the true time**, also while the machine is suspended or migrated. 10 covers the corrections of NTP.
    ///
    /// The leader and a majority need it. Before a node restarts without it, or with a shorter
    /// [`election_timeout`](Self::election_timeout), it has to be down for the former timeout.
    pub const fn lease_reads(mut self, max_drift_percent: u8) -> Self {
        self.lease_drift_percent = Some(max_drift_percent);
        self
    }

    /// Replaces the log by a snapshot after this many entries. The default is 131,072, or a 32nd of the
    /// [log on disk](Self::log_on_disk) if that comes first. The copy of a larger state is replaced
    /// when the log has become as large.
    pub const fn snapshot_entries(mut self, entries: usize) -> Self {
        self.snapshot_entries = Some(entries);
        self
    }

    /// The bytes of the log that a leader keeps on its disk for a node that it fills with a copy of the
    /// state. If that node lacks more, it gets another copy, and the leader logs an error. The default is
    /// 8 GiB.
    ///
    /// Each node keeps up to an eighth of it for nodes that were away, and up to five quarters in all. These
    /// are the bytes of the entries: each sync also takes up to 4 KiB of padding, which is most of a log of
    /// rare, small commands. A node keeps less if its disk is almost full. Memory holds only the last 64 MiB.
    pub const fn log_on_disk(mut self, bytes: u64) -> Self {
        self.log_bytes = bytes;
        self
    }

    /// Changes the sizes of queues and buffers, as in `limits(|limits| limits.backlog_bytes = 1 << 20)`.
    pub fn limits(mut self, change: impl FnOnce(&mut Limits)) -> Self {
        change(&mut self.limits);
        self
    }

    /// Keeps the log in another storage than files in the directory.
    pub fn storage(mut self, storage: impl Storage) -> Self {
        self.storage = Some(Box::new(storage));
        self
    }

    /// Begins a new cluster in the directory, with this node as its only member. Others can then join it.
    /// Call this when a person asks for it, and not at each start: a node that has lost its disk would begin
    /// a second cluster. Call it after the other settings.
    ///
    /// # Errors
    /// The directory has data or cannot be written, the port is in use, or a certificate or a setting is not
    /// valid.
    pub fn init(mut self) -> Result<Self, Error> {
        self.check_start()?;
        claim_directory(&self.directory, &self.name)?;
        let identity = first_identity::<R>(&self.address, self.version);
        match &mut self.storage {
            Some(storage) => storage.init(identity)?,
            None => DiskStorage::open_managed(&self.directory, log::disk_options())?.init(identity)?,
        }
        Ok(self)
    }

    pub(crate) async fn launch(self) -> Result<Replica<S, R>, Error> {
        let (node, published, shared, settings) = R::unblock(|| self.prepare()).await?;
        let node = Arc::new(node.launch(move || settings.open()).await?);
        let port = Arc::new(NodePort { node: node.handle().borrow().clone(), published, shared });
        let tasks = Arc::clone(&port.node.0);
        let access =
            Access::new(Port::Node(Arc::clone(&port)), tasks, port.shared.timeout, S::VERSION, R::seed());
        let client = ClientHandle::new(access);
        let handle = ReplicaHandle { port, client };
        Ok(Replica { node, handle: handle.into() })
    }

    fn prepare(mut self) -> Result<Prepared<S, R, E>, Error> {
        let config = self.config()?;
        #[cfg(feature = "tls")]
        let tls = self.open_tls()?;
        claim_directory(&self.directory, &self.name)?;

        let mut machine = log::settings(self.election_timeout, S::IS_DURABLE);
        machine.snapshot_entries = self.snapshot_entries.unwrap_or(machine.snapshot_entries);
        machine.raft.trailing_entries = u32::try_from(machine.snapshot_entries / 4).unwrap_or(u32::MAX);
        machine.raft.lease_drift_percent = self.lease_drift_percent;
        // With 0, the node could not read a log that is on the disk already.
        machine.log_bytes = self.log_bytes.max(1);
        machine.request_timeout = self.timeout;
        let mut setup = Setup::new(cluster::Settings {
            version_of: log::version_of,
            ..cluster::Settings::managed(config, machine)
        });
        setup.limits =
            Limits { shutdown_timeout: self.timeout.max(self.limits.shutdown_timeout), ..self.limits };
        setup.application = application_id(&self.name);
        #[cfg(feature = "tls")]
        tls.iter().for_each(|tls| setup.security = Some(Arc::clone(tls) as _));
        let shared = Shared {
            name: self.name.clone(),
            timeout: self.timeout,
            version: self.version,
            spawn_thread: R::spawn_thread,
            #[cfg(feature = "tls")]
            tls,
        };
        let published = Arc::new(Published::new());
        let config = service::Config {
            state_type: StateType::of::<S>(),
            directory: self.directory.clone(),
            timeout: self.timeout,
            serves_clients: self.serves_clients,
            queries: std::mem::take(&mut self.queries),
        };
        let service = StateService::new(config, &self.limits, Publisher(Arc::clone(&published)));
        let mut node = crate::driver::Builder::with_service(setup, service);
        node.listen = self
            .listener
            .take()
            .map(Listen::Socket)
            .or(self.listen.take().map(Listen::Address))
            .or(node.listen);
        Ok((node, published, shared, self))
    }

    /// Fails if the start would. A new cluster fills the directory, after which it cannot be begun again.
    pub(super) fn check_start(&self) -> Result<(), Error> {
        self.config()?;
        #[cfg(feature = "tls")]
        self.open_tls()?;
        if self.listener.is_some() {
            return Ok(());
        }
        let address = self.listen.as_ref().unwrap_or(&self.address);
        match R::bind(address) {
            Err(source) if source.kind() == ErrorKind::AddrInUse => {
                Err(StartError::Listen { address: address.clone(), source }.into())
            }
            // The directory may be meant for a host with other addresses.
            Ok(_) | Err(_) => Ok(()),
        }
    }

    #[cfg(feature = "tls")]
    fn open_tls(&self) -> Result<Option<Arc<Tls>>, Error> {
        let Some(directory) = &self.certificates else { return Ok(None) };
        let purpose = if self.serves_clients { Purpose::NodeWithClients } else { Purpose::Node };
        let tls = Tls::open_for(directory, purpose).map_err(Error::setup)?;
        tls.check_address(&self.address).map_err(Error::setup)?;
        Ok(Some(tls))
    }

    fn config(&self) -> Result<Config, Error> {
        quorate::codec::check_type::<S::Command>()
            .map_err(|invalid| Error::encoding("a command", invalid))?;
        self.nodes.iter().chain([&self.address]).try_for_each(|address| check_address(address))?;
        if let Some([twice, _]) = self.nodes.windows(2).find(|pair| pair[0] == pair[1]) {
            return Err(Error::setup(format!(
                "`cluster` lists {twice} twice: give each node its own address"
            )));
        } else if self.is_alone && !self.nodes.is_empty() {
            return Err(Error::setup("a node cannot be `alone` and have a `cluster`: remove one of the two"));
        } else if !self.is_alone {
            check_reachable(&self.address)?;
        }
        let nodes = (1..).map(NodeId::new).zip(self.nodes.iter().cloned());
        let start = match nodes.clone().find(|(_, address)| *address == self.address) {
            Some((id, _)) => Start::Listed { id, nodes: nodes.collect() },
            None if self.nodes.is_empty() => Start::Wait,
            None => Start::Join { cluster: None, role: self.role, replaces: None },
        };
        let mut config = Config::new(&self.address, start);
        config.seeds = self.nodes.iter().filter(|other| **other != self.address).cloned().collect();
        (config.node.version, config.election_timeout) = (self.version, self.election_timeout);
        (config.rejoins, config.allows_pair) = (self.rejoins, self.allows_pair);
        config.max_members = if self.is_alone { 1 } else { MAX_MEMBERS };
        Ok(config)
    }

    fn open(self) -> Result<Box<dyn Storage>, StorageError> {
        let mut storage = match self.storage {
            Some(storage) => storage,
            None => Box::new(DiskStorage::open_managed(&self.directory, log::disk_options())?),
        };
        if self.nodes.iter().any(|other| *other != self.address) {
            return Ok(storage);
        }
        let contents = storage.load()?;
        let is_member = matches!(contents.identity, Some(IdentityFile::Member(_)));
        if !is_member && contents.damage.is_none() && contents.records.is_empty() {
            if !self.is_alone {
                let directory = self.directory.display();
                return Err(StorageError::new(format!(
                    "{directory} is empty, and this node knows no other: list them in `cluster`, or call \
                     `alone` or `init`"
                )));
            }
            storage.init(first_identity::<R>(&self.address, self.version))?;
        }
        Ok(storage)
    }
}

pub(crate) fn check_reachable(address: &str) -> Result<(), Error> {
    if ["0.0.0.0:", "[::]:"].iter().any(|any| address.starts_with(any)) {
        return Err(Error::setup(format!(
            "no node can reach {address}: name this host, and pass {address} to `listen`"
        )));
    }
    Ok(())
}

pub(crate) fn check_address(address: &str) -> Result<(), Error> {
    let port = address.rsplit_once(':').and_then(|(_, port)| port.parse::<u16>().ok());
    port.map(drop)
        .ok_or_else(|| Error::setup(format!("'{address}' is not an address: write it as HOST:PORT")))
}

/// The number that names an application in a handshake.
pub(crate) fn application_id(name: &str) -> u64 {
    SnapshotId::of(Position::ORIGIN, name.as_bytes()).digest
}

fn first_identity<R: ReplicaRuntime>(address: &str, version: u8) -> Identity {
    let id = NodeId::new(1);
    Identity::first(ClusterId::new(R::seed()), id, &[(id, address.to_owned())].into(), 1, version)
}

/// Creates a data directory for an application, or checks that it belongs to that one.
pub(crate) fn claim_directory(directory: &Path, name: &str) -> Result<(), Error> {
    if check_directory(directory, name)? {
        return Ok(());
    }
    let content = format!("{name}\n");
    if let Some(file) = foreign_file(directory, content.as_bytes()) {
        return Err(Error::setup(quorate_disk::Error::ForeignFile { file }));
    }
    let created = quorate_disk::DirectoryLock::new(directory).map_err(Error::setup)?;
    let written = quorate_disk::replace_file(directory, NAME_FILE, content.as_bytes());
    drop(created);
    written.map_err(|error| Error::setup(format!("cannot write in {}: {error}", directory.display())))
}

/// A file that a replica would overwrite or delete, in a directory that no replica has claimed. `content` is
/// that of the missing [`NAME_FILE`].
fn foreign_file(directory: &Path, content: &[u8]) -> Option<PathBuf> {
    // An interrupted claim leaves a part of the content in the spare file, and a complete one leaves zeros.
    let spare = directory.join(format!("{NAME_FILE}.new"));
    let is_own = |(at, byte): (usize, &u8)| *byte == 0 || content.get(at) == Some(byte);
    match std::fs::read(&spare) {
        Ok(bytes) if bytes.is_empty() => {}
        Ok(bytes) if bytes.iter().enumerate().all(is_own) => return None,
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        Ok(_) | Err(_) => return Some(spare),
    }
    if matches!(read_identity(directory), Ok(Some(_))) {
        return None;
    }
    let is_needed = |name: &str| {
        [IDENTITY_FILE, JOURNAL_FILE].contains(&name.strip_suffix(".new").unwrap_or(name))
            || name == PREVIOUS_STATE
            || is_state(name)
    };
    let mut entries = std::fs::read_dir(directory).ok()?.flatten();
    entries.find(|entry| entry.file_name().to_str().is_some_and(is_needed)).map(|entry| entry.path())
}

/// Checks that a directory has no data of another application. Returns whether it names this one.
pub(super) fn check_directory(directory: &Path, name: &str) -> Result<bool, Error> {
    let shown = directory.display();
    match std::fs::read_to_string(directory.join(NAME_FILE)) {
        Ok(found) if found.trim_end() == name => Ok(true),
        // An engine of the library puts its own name first.
        Ok(found) => {
            let found = found.trim_end();
            let [(theirs, other), (engine, _)] =
                [found, name].map(|it| it.split_once(": ").unwrap_or(("", it)));
            let rename = if theirs == engine {
                format!(", or set `name(\"{other}\")` if it was renamed")
            } else {
                String::new()
            };
            Err(Error::setup(format!(
                "{shown} has the data of the application '{found}', and this is '{name}': choose another \
                 directory{rename}"
            )))
        }
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(Error::setup(format!("cannot read {shown}: {error}")))
        }
        Err(_) if directory.exists() && !matches!(quorate_disk::owner(directory), Ok(None)) => {
            Err(Error::setup(format!(
                "{shown} has the log of another program, or lacks its file `{NAME_FILE}`: choose another \
                 directory"
            )))
        }
        Err(_) => Ok(false),
    }
}

impl<S, R, E> fmt::Debug for ReplicaBuilder<S, R, E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ReplicaBuilder({} at {} in {})", self.name, self.address, self.directory.display())
    }
}
