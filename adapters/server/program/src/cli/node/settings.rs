//! Stores the options of a node in `node.json`, so that later starts need only `--data`. The node's identity
//! and its peers are managed by the cluster, and are not stored here.
//!
//! A start with all options of a first start replaces the stored settings. Any other start changes those that
//! it names, and forgets those that were deleted from its configuration file.

use crate::cli::arguments::{JoinOptions, NodeArgs, ServeArgs};
use crate::cli::endpoint::PASSWORD_VARIABLE;
use crate::cli::error::BoxError;
use crate::cli::security::Security;
use quorate_disk::{create_directory, replace_file};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::time::Duration;

/// File in the data directory.
pub(super) const SETTINGS_FILE: &str = "node.json";

/// The options that a node keeps from one start to the next. `quorate serve --help` explains them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NodeSettings {
    pub(crate) listen: String,
    pub(crate) peer_address: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) advertise: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) peer_listen: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) http: Option<String>,
    pub(crate) insecure: bool,
    #[serde(flatten)]
    pub(crate) security: Security,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) replace_after: Option<Duration>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) election_timeout: Option<Duration>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) join: Option<JoinSettings>,
    /// The addresses of `--cluster`. A node that forgot them would stop waiting for their majority.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) list: Vec<String>,
    /// The options whose values come from a start with `--config`.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) configured: BTreeSet<String>,
    /// `None` if the node has no password.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) protection: Option<Protection>,
}

/// What remembers that a node has a password, whether that came from a file or from the environment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Protection {
    /// Only the settings, so a start without a password would admit everyone.
    Local,
    /// The cluster has recorded that this node requires a login.
    Recorded,
}

/// Chooses between the options of a start and the stored settings.
struct Merge {
    /// The start has all options of a first start.
    is_complete: bool,
    has_file: bool,
    configured: BTreeSet<String>,
    dropped: Vec<&'static str>,
}

impl Merge {
    fn choose<T>(&mut self, option: &'static str, given: Option<T>, stored: Option<T>) -> Option<T> {
        let is_deleted = self.is_complete || (self.has_file && self.configured.contains(option));
        if given.is_none() && !is_deleted {
            return stored;
        }

        if given.is_some() && self.has_file {
            self.configured.insert(option.to_owned());
        } else {
            self.configured.remove(option);
        }
        if given.is_none() && stored.is_some() {
            self.dropped.push(option);
        }
        given
    }
}

/// The cluster that a node joins while it has no data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct JoinSettings {
    /// Client addresses of its nodes.
    pub(crate) contacts: Vec<String>,
    #[serde(flatten)]
    pub(crate) options: JoinOptions,
}

impl NodeSettings {
    /// The settings at a start with these arguments, and the stored options that no longer apply. `is_member`
    /// is true if the directory has the data of a cluster.
    pub(crate) fn of(arguments: &ServeArgs, is_member: bool) -> Result<(Self, Vec<&'static str>), BoxError> {
        let ServeArgs { id, cluster, join, data, .. } = arguments;
        let peer_address = match cluster {
            Some(cluster) => Some(cluster.own_address(arguments.peer_address.as_ref(), *id)?),
            None => arguments.peer_address.as_ref(),
        };

        let stored = match Self::read(data) {
            // Ignore damaged settings if the command line has the peer address, as it does at the first
            // start. The arguments then replace the settings.
            Err(error) if peer_address.is_some() => {
                tracing::info!("{error}");
                None
            }
            stored => stored?,
        };
        let stored = stored.unwrap_or_default();

        let required = |argument: Option<&String>, stored_value: String, flags| {
            argument.cloned().or(Some(stored_value)).filter(|value| !value.is_empty()).ok_or_else(|| {
                format!(
                    "{} contains no node (is the volume mounted?); its first start needs {flags}, or use \
                     `quorate init` or `quorate join`",
                    data.display()
                )
            })
        };
        let join = join.clone().map(|contacts| JoinSettings { contacts, options: arguments.joining.clone() });
        let list = match cluster {
            Some(cluster) => cluster.addresses().cloned().collect(),
            None if join.is_some() => Vec::new(),
            None => stored.list,
        };

        let mut merge = Merge {
            is_complete: arguments.listen.is_some()
                && peer_address.is_some()
                && (cluster.is_some() || join.is_some()),
            has_file: arguments.config.is_some(),
            configured: stored.configured,
            dropped: Vec::new(),
        };
        let Security { tls, password_file } = arguments.security.absolute();
        // Certificates replace `--insecure`, which would otherwise excuse a missing password.
        let was_insecure = (stored.insecure && tls.is_none()).then_some(true);
        let security = Security {
            tls: merge.choose("tls", tls, stored.security.tls),
            password_file: merge.choose("password-file", password_file, stored.security.password_file),
        };
        let protection = match (security.has_password(), stored.protection) {
            (has_password, Some(Protection::Recorded)) if is_member => {
                has_password.then_some(Protection::Recorded)
            }
            (true, _) => Some(Protection::Local),
            (false, None) => None,
            (false, Some(_)) => return Err(describe_dropped_password(data, is_member).into()),
        };

        let listen = merge.choose("listen", arguments.listen.clone(), Some(stored.listen));
        if let (None, Some(file)) = (&listen, &arguments.config) {
            return Err(format!("{} lacks `listen`; add the address for clients", file.display()).into());
        }

        let settings = Self {
            list,
            listen: required(None, listen.unwrap_or_default(), "--listen")?,
            peer_address: required(
                peer_address,
                stored.peer_address,
                "--peer-address, with --cluster or --join",
            )?,
            advertise: merge.choose("advertise", arguments.advertise.clone(), stored.advertise),
            peer_listen: merge.choose("peer-listen", arguments.peer_listen.clone(), stored.peer_listen),
            http: merge.choose("http", arguments.http.clone(), stored.http),
            insecure: merge.choose("insecure", arguments.insecure, was_insecure).unwrap_or(false),
            security,
            replace_after: merge.choose("replace-after", arguments.replace_after, stored.replace_after),
            election_timeout: merge.choose(
                "election-timeout",
                arguments.election_timeout,
                stored.election_timeout,
            ),
            join: merge.choose("join", join, stored.join).filter(|_| cluster.is_none()),
            configured: merge.configured,
            protection,
        };
        Ok((settings, merge.dropped))
    }

    /// The settings of a node that is prepared for its first start.
    ///
    /// # Errors
    /// The node could not start with its certificates.
    pub(crate) fn prepared(node: &NodeArgs) -> Result<Self, String> {
        node.security.certificates(&node.peer_address)?;

        // The empty node may have run with a password that this command was not given.
        let had_password = Self::read(&node.data).ok().flatten().is_some_and(|old| old.protection.is_some());
        Ok(Self {
            listen: node.listen.clone(),
            peer_address: node.peer_address.clone(),
            advertise: node.advertise.clone(),
            security: node.security.absolute(),
            protection: (had_password || node.security.has_password()).then_some(Protection::Local),
            ..Self::default()
        })
    }

    pub(crate) fn read(data: &Path) -> Result<Option<Self>, BoxError> {
        let file = data.join(SETTINGS_FILE);
        match fs::read(&file) {
            Ok(bytes) => {
                let mut settings: Self = serde_json::from_slice(&bytes).map_err(|error| {
                    format!(
                        "{} is damaged: {error}; start the node with the arguments of its first start",
                        file.display()
                    )
                })?;
                // The first release stores only the file.
                if settings.security.password_file.is_some() {
                    settings.protection.get_or_insert(Protection::Local);
                }
                Ok(Some(settings))
            }
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(format!("cannot read {}: {error}", file.display()).into()),
        }
    }

    /// Writes the settings to the data directory. Unchanged settings are not rewritten, so that a full disk
    /// does not keep a node from starting.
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

/// The refusal of a start that would open a protected node.
fn describe_dropped_password(data: &Path, is_member: bool) -> String {
    let way_out = if is_member {
        "start it with one, run `ACL SETUSER default nopass`, and restart it"
    } else {
        "start it with an empty directory"
    };
    format!(
        "the node in {} is protected by a password, but this start has none; add --password-file FILE, or \
         set {PASSWORD_VARIABLE} (to open the node to everyone, {way_out})",
        data.display()
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::arguments::{Arguments, Command};
    use clap::Parser;

    /// The settings at a start with these options.
    fn start(data: &Path, options: &str) -> NodeSettings {
        let first = ["quorate", "serve", "--data", data.to_str().expect("a plain name")];
        let arguments = first.into_iter().chain(options.split_whitespace());
        let Command::Serve(arguments) = Arguments::parse_from(arguments).command else { unreachable!() };
        crate::cli::node::prepare::check_no_foreign_file(data).expect("all files are those of the node");
        let (settings, _) = NodeSettings::of(&arguments, true).expect("valid settings");
        settings.store(data).expect("the directory is there");
        settings
    }

    #[test]
    fn later_start_keeps_the_settings_that_it_does_not_name() {
        let data = tempfile::TempDir::new().expect("a directory");
        let options =
            "--id 1 --cluster 1=a:1,2=b:1 --listen a:2 --password-file /password --http 7611 --insecure";
        let first = start(data.path(), options);
        assert!(first.insecure && first.security.password_file.is_some() && first.http.is_some());
        assert_eq!(first.list, ["a:1", "b:1"]);
        assert_eq!(start(data.path(), ""), first);
        let moved = NodeSettings { insecure: false, peer_address: "c:1".to_owned(), ..first };
        assert_eq!(start(data.path(), "--insecure=false --peer-address c:1"), moved);
        assert_eq!(start(data.path(), ""), moved);
    }

    #[test]
    fn complete_start_replaces_the_stored_settings() {
        for first in ["--id 1 --cluster 1=a:1 --listen a:2", "--join b:2 --peer-address a:1 --listen a:2"] {
            let data = tempfile::TempDir::new().expect("a directory");
            let plain = start(data.path(), first);
            let more = "--advertise c:2 --peer-listen c:1 --http 7611 --insecure --tls /tls --password-file \
                /password --replace-after 1h --election-timeout 1s";
            let full = start(data.path(), &format!("{first} {more}"));
            assert_ne!(full, plain);
            let recorded = NodeSettings { protection: Some(Protection::Recorded), ..full };
            recorded.store(data.path()).expect("the directory is there");
            assert_eq!(start(data.path(), first), plain);
        }
    }

    #[test]
    fn incomplete_file_takes_back_only_its_own_settings() {
        let data = tempfile::TempDir::new().expect("a directory");
        let first = start(data.path(), "--id 1 --cluster 1=a:1 --listen a:2 --tls /tls");
        let configured = start(data.path(), "--config file --http 7611");
        assert!(configured.http.is_some());
        assert_eq!(start(data.path(), ""), configured);
        assert_eq!(start(data.path(), "--config file"), first);
    }

    #[test]
    fn certificates_end_a_stored_insecure() {
        let data = tempfile::TempDir::new().expect("a directory");
        assert!(start(data.path(), "--id 1 --cluster 1=a:1 --listen a:2 --insecure").insecure);
        assert!(!start(data.path(), "--tls /tls").insecure);
    }

    #[test]
    fn stored_id_of_a_node_to_replace_keeps_its_meaning() {
        let stored = r#"{"contacts":["b:2"],"replace":3,"spare":false}"#;
        let join: JoinSettings = serde_json::from_str(stored).expect("the first release has written it");
        assert_eq!(join.options.replace_id, Some(quorate::NodeId::new(3)));
        assert_eq!(serde_json::to_string(&join).expect("plain values"), stored);
    }

    #[test]
    fn first_command_line_replaces_damaged_settings() {
        let data = tempfile::TempDir::new().expect("a directory");
        let options = "--join b:2 --spare --peer-address a:1 --listen a:2";
        let first = start(data.path(), options);
        assert_eq!(start(data.path(), ""), first);
        fs::write(data.path().join(SETTINGS_FILE), "{").expect("it is there");
        assert_eq!(start(data.path(), options), first);
    }
}
