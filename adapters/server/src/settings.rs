//! The settings of a node in `node.json`. They come from the command line of its first start, or from
//! a running cluster that it joins.

use crate::BoxError;
use crate::arguments::{JoinOptions, ServeArgs};
use crate::client::{send_request_within, text};
use crate::endpoint::is_loopback;
use crate::security::Security;
use quorate::NodeId;
use quorate_disk::{create_directory, replace_file};
use quorate_server::{Invitation, Joining, is_data_file};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::error::Error;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::time::Duration;
use std::{fmt, fs};

/// File in the data directory.
const SETTINGS_FILE: &str = "node.json";
/// Time limit for an invitation; longer than the node's own timeout, so that its error arrives.
const JOIN_TIMEOUT: Duration = Duration::from_secs(15);
/// Default of `--replace-after`.
const REPLACE_AFTER: Duration = Duration::from_secs(600);

/// The settings that a node needs at each start. The first start writes it to the data directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NodeSettings {
    /// Cluster that the node joined.
    pub(crate) cluster_id: u64,
    pub(crate) id: NodeId,
    pub(crate) groups: u64,
    /// The node joined a running cluster.
    pub(crate) joins: bool,
    /// The latest peer addresses of the nodes that the node starts with.
    pub(crate) peers: BTreeMap<NodeId, String>,
    /// The latest peer addresses of the nodes that have joined since.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) joined: BTreeMap<NodeId, String>,
    /// `--cluster` of the last start with that option.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) cluster: BTreeMap<NodeId, String>,
    /// Address on which the node listens for clients.
    pub(crate) listen: String,
    /// Address at which clients reach the node, if it differs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) advertise: Option<String>,
    /// Address on which the node listens for its peers, if it differs from the one that they use.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) peer_listen: Option<String>,
    /// Address for health checks and metrics.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) http: Option<String>,
    /// Addresses other than loopback are allowed.
    pub(crate) insecure: bool,
    #[serde(flatten)]
    pub(crate) security: Security,
    /// Client addresses of the other nodes, which a node without data asks for a new ID.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) contacts: Vec<String>,
    /// Subdirectory into which the data of the node's previous ID have to be moved.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) set_aside: Option<String>,
    pub(crate) replace_after: Duration,
    /// The node starts a new cluster, and others that remember it have not had the time to say so.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_founding: bool,
}

/// Why a node did not join.
#[derive(Debug)]
pub(crate) enum JoinError {
    /// The cluster refused.
    Refused(String),
    /// No node answered, or the cluster has no majority at the moment.
    Unanswered(String),
    /// The settings cannot be stored.
    Local(io::Error),
}

impl fmt::Display for JoinError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Refused(reason) | Self::Unanswered(reason) => write!(f, "cannot join: {reason}"),
            Self::Local(error) => error.fmt(f),
        }
    }
}

impl Error for JoinError {}

impl NodeSettings {
    /// The stored settings, with those of the command line in their place; or an invitation of a running cluster.
    pub(crate) async fn of(arguments: &ServeArgs) -> Result<Self, BoxError> {
        let ServeArgs { id, cluster, join, peer_address, listen, data, groups, .. } = arguments;
        let stored = match Self::read(data) {
            // The arguments of the first start replace damaged settings.
            Err(error) if cluster.is_some() || join.is_some() => {
                tracing::info!("{error}");
                None
            }
            stored => stored?,
        };
        let with_arguments = |mut settings: Self| {
            settings.peers.extend(peer_address.clone().map(|address| (settings.id, address)));
            Self {
                listen: listen.clone().unwrap_or(settings.listen),
                advertise: arguments.advertise.clone().or(settings.advertise),
                peer_listen: arguments.peer_listen.clone().or(settings.peer_listen),
                http: arguments.http.clone().or(settings.http),
                insecure: arguments.insecure.unwrap_or(settings.insecure),
                security: arguments.security.or(&settings.security),
                replace_after: arguments.replace_after.unwrap_or(settings.replace_after),
                ..settings
            }
        };
        if let Some(mut stored) = stored.clone().filter(|stored| stored.joins || cluster.is_none()) {
            if let Some(cluster) = cluster {
                // The node started with --cluster, lost its data, and has a new ID since.
                tracing::info!(
                    "this is node {} now; --id is ignored, and --cluster only tells which nodes have moved",
                    stored.id.get()
                );
                stored.follow_moves(&cluster.0);
            }
            return Ok(with_arguments(stored));
        }
        let missing = |flag| {
            format!(
                "{} contains no node (is the volume mounted?); its first start needs {flag}, or use `quorate init` or \
                 `quorate join`",
                data.display()
            )
        };
        let listen = listen.clone().or_else(|| stored.as_ref().map(|stored| stored.listen.clone()));
        let listen = listen.ok_or_else(|| missing("--listen"))?;
        if let Some(contacts) = join {
            let address = peer_address.clone().ok_or_else(|| missing("--peer-address"))?;
            let security = (&arguments.security, arguments.insecure.unwrap_or_default());
            let settings = Self::join(contacts, security, &address, arguments.joining.into(), listen).await?;
            let settings = with_arguments(settings.setting_aside(data)?);
            // Before the node starts: its ID must not get lost.
            settings.store(data)?;
            println!("quorate: joining the cluster as node {}", settings.id.get());
            return Ok(settings);
        }
        let cluster = cluster.clone().ok_or_else(|| missing("--cluster or --join"))?.0;
        let id = id.ok_or_else(|| missing("--id"))?;
        let first = Self { cluster: cluster.clone(), ..Self::new(id, *groups, cluster, listen) };
        let Some(stored) = stored else { return Ok(with_arguments(first)) };
        let Self { groups, mut peers, cluster, .. } = first;
        // A node may have moved since the last start, unless its address in --cluster is a new one.
        for (id, address) in &mut peers {
            if stored.cluster.get(id) == Some(address)
                && let Some(latest) = stored.peers.get(id)
            {
                address.clone_from(latest);
            }
        }
        Ok(with_arguments(Self { id, groups, peers, cluster, ..stored }))
    }

    /// Notes the addresses that have changed in `--cluster` since the last start. The nodes may have other IDs by now.
    fn follow_moves(&mut self, cluster: &BTreeMap<NodeId, String>) {
        for address in self.peers.values_mut().chain(self.joined.values_mut()) {
            let listed = self.cluster.iter().find(|(_, listed)| *listed == address);
            if let Some(latest) = listed.and_then(|(id, _)| cluster.get(id)) {
                address.clone_from(latest);
            }
        }
        self.cluster.clone_from(cluster);
    }

    /// The settings of a node of a new cluster.
    pub(crate) fn new(id: NodeId, groups: u64, peers: BTreeMap<NodeId, String>, listen: String) -> Self {
        Self {
            cluster_id: 0,
            id,
            groups,
            joins: false,
            peers,
            joined: BTreeMap::new(),
            cluster: BTreeMap::new(),
            listen,
            advertise: None,
            peer_listen: None,
            http: None,
            insecure: false,
            security: Security::default(),
            contacts: Vec::new(),
            set_aside: None,
            replace_after: REPLACE_AFTER,
            is_founding: false,
        }
    }

    /// Asks the nodes of a running cluster, one after the other, to add a node, which may be insecure.
    pub(crate) async fn join(
        contacts: &[String],
        (security, is_insecure): (&Security, bool),
        peer_address: &str,
        joining: Joining,
        listen: String,
    ) -> Result<Self, JoinError> {
        if matches!(joining, Joining::New { .. })
            && is_loopback(peer_address)
            && let Some(contact) = contacts.iter().find(|contact| !is_loopback(contact))
        {
            return Err(JoinError::Refused(format!(
                "the node at {contact} cannot reach this one at {peer_address}; add --peer-address HOST:PORT with an address \
                 that it can reach"
            )));
        }
        let mut request = vec!["QUORATE.JOIN", peer_address];
        let (replaced, returning);
        match joining {
            Joining::New { replaces, spare } => {
                replaced = replaces.unwrap_or_default().get().to_string();
                request.extend(replaces.map(|_| ["REPLACE", replaced.as_str()]).into_iter().flatten());
                request.extend(spare.then_some("SPARE"));
            }
            Joining::Returning(id) => {
                returning = id.get().to_string();
                request.extend(["RETURN", returning.as_str()]);
            }
        }
        let version = quorate_kv::VERSION.to_string();
        request.extend(["VERSION", &version]);
        let (mut refusals, mut errors) = (Vec::new(), Vec::new());
        for contact in contacts {
            let node = security.contact(contact, is_insecure).map_err(JoinError::Refused)?;
            match send_request_within(JOIN_TIMEOUT, &node, &request).await {
                Ok(reply) => {
                    let invitation = text(&reply).and_then(|text| serde_json::from_str(&text).ok());
                    let Some(Invitation { cluster_id, id, groups, peers }) = invitation else {
                        errors.push(format!("{contact}: unexpected reply; is this a quorate node?"));
                        continue;
                    };
                    let contacts = contacts.to_vec();
                    return Ok(Self {
                        cluster_id,
                        joins: true,
                        contacts,
                        security: security.or(&Security::default()),
                        ..Self::new(id, groups, peers, listen)
                    });
                }
                Err(error) => {
                    let error = error.to_string();
                    // Other errors are temporary.
                    let is_refused = error.starts_with("ERR ") && !error.contains("max number of clients");
                    if is_refused { &mut refusals } else { &mut errors }.push(format!("{contact}: {error}"));
                }
            }
        }
        Err(match refusals.pop() {
            Some(refusal) => JoinError::Refused(refusal),
            None => JoinError::Unanswered(errors.join("; ")),
        })
    }

    /// Returns true if the node is and was the only one of its cluster.
    pub(crate) fn is_alone(&self) -> bool {
        self.peers.len() == 1 && self.contacts.is_empty()
    }

    /// Gets a new ID for a node whose data cannot be used, and sets these aside. They are not touched before the
    /// cluster, which needs a majority for it, has granted the new ID.
    pub(crate) async fn rejoin(&self, data: &Path) -> Result<Self, JoinError> {
        let address = self.peers.get(&self.id).map(String::as_str).unwrap_or_default();
        let contacts = [&*self.contacts, &self.likely_contacts()].concat();
        let joining = Joining::Returning(self.id);
        let Self { cluster, advertise, peer_listen, http, insecure, replace_after, .. } = self.clone();
        let security = (&self.security, self.insecure);
        let joined = Self::join(&contacts, security, address, joining, self.listen.clone()).await?;
        let set_aside = Some(Self::set_aside_name(self.id));
        let settings =
            Self { cluster, advertise, peer_listen, http, insecure, replace_after, set_aside, ..joined };
        settings.store(data).map_err(JoinError::Local)?;
        Ok(settings)
    }

    /// Sets aside the data of a previous node, whose settings are lost. A node that joins has a new ID, so it cannot use them.
    pub(crate) fn setting_aside(self, data: &Path) -> io::Result<Self> {
        let set_aside = holds_data(data)?.then(|| format!("before-node-{}", self.id.get()));
        Ok(Self { set_aside, ..self })
    }

    /// The subdirectory for the data of a previous ID.
    pub(crate) fn set_aside_name(previous: NodeId) -> String {
        format!("node-{}", previous.get())
    }

    /// Changes the ID of this node.
    pub(crate) fn set_id(&mut self, id: NodeId) {
        let address = self.peers.remove(&self.id).unwrap_or_default();
        self.peers.insert(id, address);
        self.id = id;
    }

    /// The hosts of the peers with the port on which this node listens for clients. The addresses that the peers advertise to
    /// clients may be of no use to nodes, such as 127.0.0.1 for containers.
    fn likely_contacts(&self) -> Vec<String> {
        let Some((_, port)) = self.listen.rsplit_once(':') else { return Vec::new() };
        let others = self.peers.iter().filter(|(id, _)| **id != self.id);
        let hosts = others.filter_map(|(_, address)| address.rsplit_once(':'));
        hosts.map(|(host, _)| format!("{host}:{port}")).collect()
    }

    /// Moves the data of the node's previous ID to their subdirectory, also after a crash in the middle.
    pub(crate) fn finish_set_aside(&mut self, data: &Path) -> io::Result<()> {
        let Some(name) = self.set_aside.take() else { return Ok(()) };
        let directory = data.join(&name);
        create_directory(&directory)?;
        for entry in fs::read_dir(data)? {
            let file = entry?.file_name();
            if is_data_file(&file) {
                fs::rename(data.join(&file), directory.join(&file))?;
            }
        }
        self.store(data)?;
        println!(
            "quorate: the data of the previous ID are in {}; delete them when you like",
            directory.display()
        );
        Ok(())
    }

    pub(crate) fn read(data: &Path) -> Result<Option<Self>, BoxError> {
        let file = data.join(SETTINGS_FILE);
        match fs::read(&file) {
            Ok(bytes) => {
                let settings = serde_json::from_slice(&bytes).map_err(|error| {
                    format!(
                        "{} is damaged: {error}; start the node with the arguments of its first start",
                        file.display()
                    )
                })?;
                Ok(Some(settings))
            }
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(format!("cannot read {}: {error}", file.display()).into()),
        }
    }

    /// Writes the settings to the data directory, unless it has them already: a full disk does not keep a node from starting.
    pub(crate) fn store(&self, data: &Path) -> io::Result<()> {
        let bytes = serde_json::to_vec_pretty(self)?;
        if fs::read(data.join(SETTINGS_FILE)).is_ok_and(|stored| stored == bytes) {
            return Ok(());
        }
        let written = create_directory(data).and_then(|()| replace_file(data, SETTINGS_FILE, &bytes));
        written.map_err(|error| {
            let reason = format!("cannot store the settings of the node in {}: {error}", data.display());
            io::Error::new(error.kind(), reason)
        })
    }
}

/// Returns true if a directory holds the log of a node, or other data of it.
pub(crate) fn holds_data(directory: &Path) -> io::Result<bool> {
    Ok(directory.is_dir() && fs::read_dir(directory)?.flatten().any(|file| is_data_file(&file.file_name())))
}

impl From<JoinOptions> for Joining {
    fn from(JoinOptions { replace, spare }: JoinOptions) -> Self {
        Self::New { replaces: replace, spare }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::arguments::{Arguments, Command};
    use clap::Parser;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    fn settings() -> NodeSettings {
        let peers = [(NodeId::new(4), "host:7511".to_owned())].into();
        NodeSettings::new(NodeId::new(4), 2, peers, "host:7411".to_owned())
    }

    /// The settings of node 1 at a start with these nodes and options.
    async fn start(data: &Path, cluster: &str, options: &str) -> NodeSettings {
        let directory = data.to_str().expect("a plain name");
        let first = ["quorate", "serve", "--id", "1", "--cluster", cluster, "--data", directory];
        let arguments = first.into_iter().chain(options.split_whitespace());
        let Command::Serve(arguments) = Arguments::parse_from(arguments).command else { unreachable!() };
        let settings = NodeSettings::of(&arguments).await.expect("valid settings");
        settings.store(data).expect("the directory is there");
        settings
    }

    /// The address of a node that sends each client this reply.
    async fn contact(reply: String) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("it listens").to_string();
        tokio::spawn(async move {
            while let Ok((mut client, _)) = listener.accept().await {
                assert!(client.read(&mut [0; 1024]).await.expect("a request") > 0);
                client.write_all(reply.as_bytes()).await.expect("the client reads");
            }
        });
        address
    }

    #[tokio::test]
    async fn healed_node_follows_moves_in_its_first_command() {
        let data = tempfile::TempDir::new().expect("a directory");
        let first = start(data.path(), "1=a:1,2=b:1,3=c:1", "--listen a:2").await;
        let peers = [(2, "b:1"), (4, "d:1"), (5, "a:1")];
        let peers = peers.map(|(id, address)| (NodeId::new(id), address.to_owned())).into();
        let invitation = Invitation { cluster_id: 7, id: NodeId::new(5), groups: 4, peers };
        let invitation = serde_json::to_string(&invitation).expect("a JSON form");
        let contacts = vec![
            contact("-ERR max number of clients reached\r\n".to_owned()).await,
            contact("-ERR unknown command\r\n".to_owned()).await,
            contact(format!("${}\r\n{invitation}\r\n", invitation.len())).await,
        ];
        NodeSettings { contacts, ..first }.rejoin(data.path()).await.expect("the last contact invites it");
        // The first two have moved to each other's machine.
        let healed = start(data.path(), "1=b:1,2=a:1,3=c:1", "").await;
        assert_eq!(healed.id, NodeId::new(5));
        assert_eq!(healed.peers.values().collect::<Vec<_>>(), ["a:1", "d:1", "b:1"]);
    }

    #[tokio::test]
    async fn node_that_joined_and_lost_its_settings_joins_again_without_its_data() {
        let data = tempfile::TempDir::new().expect("a directory");
        fs::write(data.path().join("groups"), "4").expect("it is new");
        fs::write(data.path().join(SETTINGS_FILE), "{").expect("it is new");
        let id = NodeId::new(5);
        let invitation = Invitation { cluster_id: 7, id, groups: 4, peers: [(id, "a:1".to_owned())].into() };
        let invitation = serde_json::to_string(&invitation).expect("a JSON form");
        let contact = contact(format!("${}\r\n{invitation}\r\n", invitation.len())).await;
        let directory = data.path().to_str().expect("a plain name");
        let command =
            format!("quorate serve --join {contact} --peer-address a:1 --listen a:2 --data {directory}");
        let Command::Serve(arguments) = Arguments::parse_from(command.split(' ')).command else {
            unreachable!()
        };
        let mut settings = NodeSettings::of(&arguments).await.expect("the cluster invites it");
        settings.finish_set_aside(data.path()).expect("all can be moved");
        assert!(data.path().join("before-node-5").join("groups").exists());
        assert!(!holds_data(data.path()).expect("it can be read"));
    }

    #[tokio::test]
    async fn later_start_with_the_cluster_keeps_the_other_settings() {
        let data = tempfile::TempDir::new().expect("a directory");
        let start = async |options: &str| start(data.path(), "1=a:1,2=b:1", options).await;
        let first =
            start("--listen a:2 --password-file /password --http 7611 --advertise c:2 --insecure").await;
        assert!(first.insecure && first.security.password_file.is_some() && first.http.is_some());
        assert_eq!(start("").await, first);
        assert_eq!(start("--insecure=false").await, NodeSettings { insecure: false, ..first });
        assert!(!start("").await.insecure);
    }

    #[test]
    fn data_of_the_previous_id_are_set_aside_even_if_that_was_interrupted() {
        let data = tempfile::TempDir::new().expect("a directory");
        let file = |name: &str| data.path().join(name);
        fs::create_dir_all(file("node-3")).expect("it is new");
        let segment = "0000000000000001.log";
        for (name, content) in [
            ("groups", "2"),
            ("incarnations.new", "{"),
            ("node-3/nodes", "1, 2, 3"),
            (segment, "entries"),
            ("password", "of the operator"),
        ] {
            fs::write(file(name), content).expect("it is new");
        }
        let mut settings = NodeSettings { set_aside: Some("node-3".to_owned()), ..settings() };
        settings.store(data.path()).expect("it is new");
        settings.finish_set_aside(data.path()).expect("all can be moved");
        let mut left: Vec<_> = fs::read_dir(data.path())
            .expect("it is there")
            .map(|entry| entry.expect("a file").file_name())
            .collect();
        left.sort();
        assert_eq!(left, ["node-3", SETTINGS_FILE, "node.json.new", "password"]);
        assert_eq!(fs::read(file("node-3").join(segment)).expect("it was moved"), b"entries");
        assert_eq!(fs::read(file("node-3/nodes")).expect("it stayed"), b"1, 2, 3");
        assert_eq!(NodeSettings::read(data.path()).expect("valid"), Some(settings));
    }
}
