//! `quorate dev`: a cluster in one process, whose nodes can be killed and restarted with a key.
//!
//! Each node has its own log, its own connections to its peers and its own port for clients, as under
//! `quorate serve`.

mod events;

use crate::cli::arguments::DevArgs;
use crate::cli::cluster::show::{NodeStatus, status_rows, table_heading};
use crate::cli::error::BoxError;
use crate::cli::escape::escape;
use crate::cli::node::checks::cannot_listen;
use crate::cli::node::open_files;
use crate::cli::node::prepare::{new_cluster_id, stored_identity, unix_time};
use crate::cli::node::stop;
use crate::cli::terminal::{Colour, Key, Keyboard, LiveText, paint};
use events::Events;
use quorate::NodeId;
use quorate::cluster::{Config, Identity, Rejection};
use quorate::raft::Status;
use quorate_frontend::Frontend;
use quorate_node::admin::LogStatus;
use quorate_node::admin::Redundancy;
use quorate_node::backup::start_at_clock;
use quorate_node::http::ShownLock;
use quorate_server::{MAX_CONNECTIONS, NodeConfig, Server, ServerNode, create_node, held_locks, open_disk};
use quorate_tokio::node::{StartError, StopReason};
use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpSocket};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{MissedTickBehavior, interval};

/// Time between two refreshes of the status.
const REFRESH_INTERVAL: Duration = Duration::from_millis(100);
/// The port of the status page is the first client port plus this offset.
const PAGE_PORT_OFFSET: u16 = 200;
/// Maximum number of locks on the screen.
const MAX_LOCKS: usize = 3;
/// Length of the queue of connections that a node has not accepted yet.
const BACKLOG: u32 = 1024;
/// Time after which the status table appears although a node cannot serve.
const READY_TIMEOUT: Duration = Duration::from_secs(30);

/// Lines below the table; each fits 80 columns.
const LEGEND: [&str; 4] = [
    "",
    "term     Raft term; it rises with each leader election",
    "commit   commit index: the last log entry that a quorum has stored",
    "applied  applied index: the last log entry that this node has executed",
];

/// Runs a cluster until the user stops it or a node fails.
pub(crate) async fn run(arguments: DevArgs, screen: Option<LiveText>) -> Result<(), BoxError> {
    let mut cluster = Cluster::start(&arguments).await?;
    let is_ready = tokio::time::timeout(READY_TIMEOUT, cluster.ready()).await.unwrap_or(false);

    let state = if is_ready { "ready" } else { "unavailable" };
    let count = cluster.nodes.len() - cluster.removals().len();
    let plural = if count == 1 { "" } else { "s" };
    let data = arguments.data.display();
    println!("quorate: cluster of {count} node{plural} {state}, data in {data}, stop with Ctrl-C");
    if cluster.settings.page.is_some() {
        println!("quorate: status page at http://127.0.0.1:{}", arguments.port + PAGE_PORT_OFFSET);
    }

    let mut keyboard = if screen.is_some() { Keyboard::open() } else { None };
    let result = cluster.run(screen.as_ref(), keyboard.as_mut()).await;
    cluster.shutdown().await;
    result
}

/// The nodes of this process.
struct Cluster {
    settings: Arc<Settings>,
    nodes: Vec<DevNode>,
    events: Events,
}

/// Settings that all nodes share.
struct Settings {
    data: PathBuf,
    max_connections: usize,
    peer_addresses: BTreeMap<NodeId, SocketAddr>,
    client_addresses: BTreeMap<NodeId, SocketAddr>,
    /// The socket of the status page. `None` if another program uses the port.
    page: Option<std::net::TcpListener>,
}

impl Settings {
    fn directory(&self, id: NodeId) -> PathBuf {
        self.data.join(format!("node-{}", id.get()))
    }

    /// Bootstraps a cluster if the directories are empty. Otherwise checks that they match the nodes.
    fn prepare_directories(&self) -> Result<(), BoxError> {
        let nodes: BTreeMap<_, _> =
            self.peer_addresses.iter().map(|(id, address)| (*id, address.to_string())).collect();
        let stored =
            nodes.keys().map(|id| stored_identity(&self.directory(*id))).collect::<Result<Vec<_>, _>>()?;

        let Some(Identity { founders, .. }) = stored.iter().flatten().next() else {
            let (cluster, now) = (new_cluster_id(), unix_time());
            for &id in nodes.keys() {
                let identity = Identity::first(cluster, id, &nodes, quorate_kv::VERSION);
                create_node(&self.directory(id), start_at_clock(identity, now))?;
            }
            return Ok(());
        };

        let data = self.data.display();
        let count = founders.len();
        if count != nodes.len() {
            return Err(format!(
                "{data} belongs to another cluster; start with --nodes {count}, or choose another --data"
            )
            .into());
        }
        if stored.contains(&None) {
            return Err(format!(
                "a node in {data} has lost its data; delete all of them, or choose another --data"
            )
            .into());
        }
        Ok(())
    }
}

struct DevNode {
    id: NodeId,
    state: NodeState,
    /// Latest status while the node ran.
    last_status: Option<Status>,
}

enum NodeState {
    Running(RunningNode),
    /// Both ports are reserved, and connections to them are refused.
    Killed(Ports),
    /// A task is starting or killing the node, and returns the node's next state. The status table shows the
    /// text as the node's role meanwhile.
    Changing(&'static str, JoinHandle<Result<NodeState, BoxError>>),
    /// The node is no longer a member, and has stopped. The others keep running.
    Removed,
    /// Starting or killing the node has failed, which stops the whole cluster.
    Failed,
}

struct RunningNode {
    node: Arc<ServerNode>,
    /// The frontend that `server` serves.
    frontend: Arc<Frontend>,
    server: JoinHandle<()>,
    stop: watch::Sender<bool>,
}

/// Sockets for peers and clients that are bound and do not listen.
struct Ports {
    peers: TcpSocket,
    clients: TcpSocket,
}

/// Sockets for peers and clients that accept connections.
struct Listeners {
    peers: TcpListener,
    clients: TcpListener,
}

impl Ports {
    fn reserve(peers: SocketAddr, clients: SocketAddr) -> Result<Self, BoxError> {
        let bind = |address| {
            let socket = TcpSocket::new_v4()?;
            socket.set_reuseaddr(true)?;
            socket.bind(address)?;
            io::Result::Ok(socket)
        };
        let reserve = |address| bind(address).map_err(|error| cannot_listen(address, "--port", &error));
        Ok(Self { peers: reserve(peers)?, clients: reserve(clients)? })
    }

    fn listen(self) -> io::Result<Listeners> {
        Ok(Listeners { peers: self.peers.listen(BACKLOG)?, clients: self.clients.listen(BACKLOG)? })
    }
}

enum Event {
    Stop,
    Removed(NodeId),
    Failed(BoxError),
    Key(Key),
    Refresh,
}

impl Cluster {
    /// Binds the ports of all nodes, prepares their data directories, and starts the nodes.
    async fn start(arguments: &DevArgs) -> Result<Self, BoxError> {
        let DevArgs { nodes: count, data, port } = arguments;
        let local_nodes = usize::from(*count);
        let cluster_size = local_nodes;
        let serves_http = true;
        let max_connections =
            open_files::connections(MAX_CONNECTIONS, local_nodes, cluster_size, serves_http)?;

        let mut peer_addresses = BTreeMap::new();
        let mut client_addresses = BTreeMap::new();
        let mut listeners = Vec::new();
        for (number, client_port) in (1..=*count).zip(*port..) {
            let ports =
                Ports::reserve((Ipv4Addr::LOCALHOST, 0).into(), (Ipv4Addr::LOCALHOST, client_port).into())?;
            let id = NodeId::new(number.into());
            peer_addresses.insert(id, ports.peers.local_addr()?);
            client_addresses.insert(id, ports.clients.local_addr()?);
            listeners.push((id, ports.listen()?));
        }
        let page = TcpListener::bind((Ipv4Addr::LOCALHOST, port + PAGE_PORT_OFFSET)).await;
        let page = page.and_then(TcpListener::into_std).ok();

        let settings = Arc::new(Settings {
            data: data.clone(),
            max_connections,
            peer_addresses,
            client_addresses,
            page,
        });
        settings.prepare_directories()?;

        let mut nodes = Vec::new();
        for (id, listeners) in listeners {
            let state = start_node(Arc::clone(&settings), id, listeners).await?;
            nodes.push(DevNode { id, state, last_status: None });
        }
        Ok(Self { settings, nodes, events: Events::new() })
    }

    /// Waits until all members can serve. Returns false if a node fails first.
    async fn ready(&mut self) -> bool {
        for node in &mut self.nodes {
            if let NodeState::Running(running) = &node.state
                && running.frontend.ready().await.is_err()
            {
                let Event::Removed(_) = node.stopped().await else { return false };
                node.retire().await;
            }
        }
        true
    }

    /// Handles key presses and refreshes the status until the user stops the cluster or a node fails. Without
    /// a screen, prints only the rows that have changed.
    async fn run(
        &mut self,
        screen: Option<&LiveText>,
        mut keyboard: Option<&mut Keyboard>,
    ) -> Result<(), BoxError> {
        let has_keys = keyboard.is_some();
        let mut previous = Vec::new();
        let mut printed_removals = Vec::new();
        let mut refresh = interval(REFRESH_INTERVAL);
        refresh.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut stop = std::pin::pin!(stop::requested()?);

        loop {
            let key = async {
                match &mut keyboard {
                    Some(keyboard) => keyboard.next().await,
                    None => std::future::pending().await,
                }
            };
            let event = tokio::select! {
                () = &mut stop => Event::Stop,
                event = self.first_stop() => event,
                key = key => Event::Key(key),
                _ = refresh.tick() => Event::Refresh,
            };
            match event {
                Event::Stop => return Ok(()),
                Event::Removed(id) => {
                    if let Some(node) = self.nodes.iter_mut().find(|node| node.id == id) {
                        node.retire().await;
                    }
                }
                Event::Failed(error) => return Err(error),
                Event::Key(Key::Quit) => return Ok(()),
                Event::Key(Key::Node(id)) => self.toggle(NodeId::new(id)),
                Event::Refresh => {}
            }

            for node in &mut self.nodes {
                if matches!(&node.state, NodeState::Changing(_, change) if change.is_finished()) {
                    node.finish_change().await?;
                }
            }

            let nodes = self.status().await;
            match screen {
                Some(screen) => {
                    self.events.observe(&nodes);
                    let lines = self.screen_lines(&nodes, &self.locks().await, has_keys);
                    let screen = screen.clone();
                    // A terminal that accepts no output must not delay the stop.
                    tokio::select! {
                        () = &mut stop => return Ok(()),
                        shown = tokio::task::spawn_blocking(move || screen.show(&lines)) => shown?,
                    }
                }
                None => {
                    let removals = self.removals();
                    let rows = status_rows(&changed_nodes(&previous, &nodes));
                    let new_removals = removals.iter().filter(|line| !printed_removals.contains(*line));
                    for line in rows.iter().chain(new_removals) {
                        println!("{line}");
                    }
                    printed_removals = removals;
                }
            }
            previous = nodes;
        }
    }

    /// Kills a running node, or restarts a killed one. Has no effect while an earlier change is in progress.
    fn toggle(&mut self, id: NodeId) {
        let Some(index) = self.nodes.iter().position(|node| node.id == id) else { return };
        let node = self.nodes.remove(index);

        let state = match node.state {
            NodeState::Running(running) => {
                self.events.on_change(id, "killed");
                let settings = Arc::clone(&self.settings);
                NodeState::Changing("killed", tokio::spawn(kill_node(settings, id, running)))
            }
            NodeState::Killed(ports) => {
                self.events.on_change(id, "restarted");
                let settings = Arc::clone(&self.settings);
                let starting = tokio::spawn(async move { start_node(settings, id, ports.listen()?).await });
                NodeState::Changing("starting", starting)
            }
            state @ (NodeState::Changing(..) | NodeState::Removed | NodeState::Failed) => state,
        };
        self.nodes.insert(index, DevNode { state, ..node });
    }

    /// Waits until a running node stops by itself.
    async fn first_stop(&self) -> Event {
        futures_util::future::select_all(self.nodes.iter().map(|node| Box::pin(node.stopped()))).await.0
    }

    fn removals(&self) -> Vec<String> {
        let data = escape(self.settings.data.display());
        let removed = self.nodes.iter().filter(|node| matches!(node.state, NodeState::Removed));
        let line =
            |id: NodeId| format!("node {} was removed; to start over, stop and delete {data}", id.get());
        removed.map(|node| line(node.id)).collect()
    }

    async fn status(&mut self) -> Vec<NodeStatus> {
        let mut nodes = Vec::new();
        for node in &mut self.nodes {
            let address = self.settings.client_addresses.get(&node.id).map(SocketAddr::to_string);
            let address = address.unwrap_or_default();
            let stopped = |role| NodeStatus::stopped(node.id, role, node.last_status.as_ref(), &address);
            let status = match &node.state {
                NodeState::Running(running) => match running.node.frontend().raft_status().await {
                    Ok(status) => {
                        node.last_status = status;
                        NodeStatus::of(node.id, node.last_status.as_ref(), &address)
                    }
                    Err(_) => NodeStatus::unreachable(node.id.get(), Some(address)),
                },
                NodeState::Killed(_) => stopped("killed"),
                NodeState::Changing(role, _) => stopped(role),
                NodeState::Removed => stopped("removed"),
                NodeState::Failed => stopped("failed"),
            };
            nodes.push(status);
        }
        nodes
    }

    /// The held locks, according to the first running node.
    async fn locks(&self) -> Vec<ShownLock> {
        let running = self.nodes.iter().find_map(|node| {
            if let NodeState::Running(running) = &node.state { Some(running) } else { None }
        });
        let Some(running) = running else { return Vec::new() };
        running.node.frontend().inspect(|machine| held_locks(machine).shown).await.unwrap_or_default()
    }

    /// The lines of the screen: the status table, the legend if the terminal is tall enough, the health of
    /// the cluster, its locks and events, and the help for the keys.
    fn screen_lines(&self, nodes: &[NodeStatus], locks: &[ShownLock], has_keys: bool) -> Vec<String> {
        let running = self.nodes.iter().filter(|node| matches!(node.state, NodeState::Running(_))).count();
        let removals = self.removals();
        let redundancy = Redundancy { voters: self.nodes.len() - removals.len(), working: running };
        let health = match (redundancy.summary(), redundancy.tolerated_failures()) {
            (None, _) => paint(
                Colour::Green,
                if removals.is_empty() { "all nodes are up" } else { "all members are up" },
            ),
            (Some(summary), Some(_)) => paint(Colour::Yellow, &summary),
            (Some(summary), None) => paint(Colour::Red, &summary),
        };

        let mut footer = vec![String::new(), health];
        footer.extend(removals);
        footer.extend(locks.iter().take(MAX_LOCKS).map(lock_line));
        footer.extend(self.events.lines().map(|line| paint(Colour::Faint, line)));
        if has_keys {
            let numbers = match self.nodes.len() {
                1 => "1".to_owned(),
                count => format!("1-{count}"),
            };
            footer.push(format!("Keys: {numbers} kill or restart that node, q stops the cluster"));
        }

        let mut lines = vec![table_heading()];
        lines.extend(status_rows(nodes).iter().map(|row| paint_row(row)));
        let available_lines = LiveText::height().saturating_sub(footer.len() + 1).max(2);
        if lines.len() > available_lines {
            let hidden = lines.len() - (available_lines - 1);
            lines.truncate(available_lines - 1);
            lines.push(format!("({hidden} more lines: enlarge the terminal, or run `quorate status`)"));
        } else if lines.len() + LEGEND.len() <= available_lines {
            lines.extend(LEGEND.map(|line| paint(Colour::Faint, line)));
        }
        lines.extend(footer);
        lines
    }

    /// Stops all nodes; clients get the replies they wait for.
    async fn shutdown(mut self) {
        for node in &mut self.nodes {
            if let Err(error) = node.finish_change().await {
                tracing::warn!(node = %node.id, %error, "the node did not restart");
            }
        }

        let running: Vec<_> = self.nodes.into_iter().filter_map(|node| node.state.running()).collect();
        for node in &running {
            node.stop.send_replace(true);
        }
        for RunningNode { node, server, .. } in running {
            let _ = server.await;
            node.shutdown().await;
        }
    }
}

impl DevNode {
    /// Ends the server of a node that was removed.
    async fn retire(&mut self) {
        let state = std::mem::replace(&mut self.state, NodeState::Removed);
        if let Some(RunningNode { node, server, stop, .. }) = state.running() {
            stop.send_replace(true);
            let _ = server.await;
            node.shutdown().await;
        }
    }

    /// Waits until the node stops by itself. Never completes unless it is running.
    async fn stopped(&self) -> Event {
        let NodeState::Running(running) = &self.state else { return std::future::pending().await };
        let reason = match running.node.ended(&running.frontend).await {
            Some(StopReason::Rejected(Rejection::Removed)) => return Event::Removed(self.id),
            Some(reason) => reason.to_string(),
            None => "it has lost its data; delete the data of all nodes, or choose another --data".to_owned(),
        };
        Event::Failed(format!("node {} stopped: {reason}", self.id.get()).into())
    }

    /// Waits for a start or kill that is in progress, and adopts the resulting state.
    async fn finish_change(&mut self) -> Result<(), BoxError> {
        if let NodeState::Changing(_, change) = &mut self.state {
            let changed = change.await;
            // If the change has failed, the `?` below returns early and leaves the node in the state
            // `Failed`.
            self.state = NodeState::Failed;
            self.state = changed??;
        }
        Ok(())
    }
}

impl NodeState {
    fn running(self) -> Option<RunningNode> {
        match self {
            Self::Running(running) => Some(running),
            Self::Killed(_) | Self::Changing(..) | Self::Removed | Self::Failed => None,
        }
    }
}

/// Starts a node from its data directory, with a server for its clients.
async fn start_node(
    settings: Arc<Settings>,
    id: NodeId,
    listeners: Listeners,
) -> Result<NodeState, BoxError> {
    let Settings { max_connections, peer_addresses, .. } = &*settings;
    let directory = settings.directory(id);
    // Reading a long log would block the other nodes of this process.
    let disk = tokio::task::spawn_blocking(move || open_disk(&directory)).await??;

    let Listeners { peers: listener, clients: socket } = listeners;
    // The peer ports change at each start of `quorate dev`, so the stored addresses are useless.
    let list = peer_addresses.values().map(SocketAddr::to_string).collect();
    let mut cluster = Config { list, ..Config::new(listener.local_addr()?.to_string()) };
    cluster.node.client_address = socket.local_addr()?.to_string();
    let node = match ServerNode::start(NodeConfig::new(cluster, listener, disk)).await {
        Err(StartError::Rejected(Rejection::Removed)) => return Ok(NodeState::Removed),
        started => Arc::new(started?),
    };

    // All nodes accept HTTP connections on the same socket, so the status page is available as long as any
    // node runs.
    let http = settings.page.as_ref().map(|page| TcpListener::from_std(page.try_clone()?)).transpose()?;
    let server = Server::new(Arc::clone(&node)).with_max_connections(*max_connections).with_http(http);
    let frontend = server.frontend();
    let (stop, stopped) = watch::channel(false);
    let server = server.spawn(socket, stopped)?;
    Ok(NodeState::Running(RunningNode { node, frontend, server, stop }))
}

/// Stops a node as a crash would: it sends no further reply and closes all connections.
async fn kill_node(settings: Arc<Settings>, id: NodeId, running: RunningNode) -> Result<NodeState, BoxError> {
    let RunningNode { node, server, .. } = running;
    server.abort();
    let _ = server.await;
    node.kill().await;

    match (settings.peer_addresses.get(&id), settings.client_addresses.get(&id)) {
        (Some(peers), Some(clients)) => Ok(NodeState::Killed(Ports::reserve(*peers, *clients)?)),
        _ => unreachable!("each node has both addresses"),
    }
}

fn paint_row(row: &str) -> String {
    let colours = [(" leader ", Colour::Green), (" killed ", Colour::Red), ("candidate ", Colour::Yellow)];
    match colours.into_iter().find(|(role, _)| row.contains(role)) {
        Some((_, colour)) => paint(colour, row),
        None => row.to_owned(),
    }
}

/// Describes a held lock in one line of the screen. The name and the holder are cut to 16 characters.
fn lock_line(ShownLock { name, value, token, held_for, key_expires_in, waiters, .. }: &ShownLock) -> String {
    let [name, holder] = [name, value].map(|text| {
        let text = escape(text);
        if text.chars().count() <= 16 { text } else { format!("{text:.15}…") }
    });
    let holder = if holder.is_empty() { "a session" } else { &holder };

    match key_expires_in {
        Some(seconds) => format!("lock {name}: a Redis client, token {token}, expires in {seconds} s"),
        None => {
            format!(
                "lock {name}: {holder}, token {token}, held for {} s, {waiters} waiting",
                held_for.as_secs()
            )
        }
    }
}

/// Each node, with its log only if its role or term has changed since `previous`.
fn changed_nodes(previous: &[NodeStatus], nodes: &[NodeStatus]) -> Vec<NodeStatus> {
    let changed = nodes.iter().map(|node| {
        let previous_node = previous.iter().find(|old| old.id == node.id);
        let old_log = previous_node.and_then(|old| old.log.as_ref());
        let is_changed =
            |log: &LogStatus| old_log.is_none_or(|old| old.role != log.role || old.term != log.term);
        let log = node.log.clone().filter(is_changed);
        // A node that stays unreachable should be printed only once. From the second time on, it is marked as
        // reachable. A reachable node without a log produces no row.
        let reachable = node.reachable || previous_node.is_some_and(|old| !old.reachable);
        NodeStatus { log, reachable, ..node.clone() }
    });
    changed.collect()
}

#[cfg(test)]
mod tests {
    use super::LEGEND;

    #[test]
    fn legend_fits_80_columns() {
        assert!(LEGEND.iter().all(|line| line.len() <= 80), "{LEGEND:?}");
    }
}
