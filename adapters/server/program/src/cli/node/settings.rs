//! Stores the options of a node in `node.json`, so that later starts need only `--data`. The node's identity
//! and its peers are managed by the cluster, and are not stored here.

use crate::cli::arguments::{JoinOptions, NodeArgs, ServeArgs};
use crate::cli::error::BoxError;
use crate::cli::security::Security;
use quorate_disk::{create_directory, replace_file};
use serde::{Deserialize, Serialize};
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
    /// The stored settings, overridden by those on the command line.
    pub(crate) fn of(arguments: &ServeArgs) -> Result<Self, BoxError> {
        let ServeArgs { id, cluster, join, data, .. } = arguments;
        let listed_address = match (cluster, id) {
            (Some(cluster), Some(id)) => Some(
                cluster.0.get(id).ok_or_else(|| format!("--id {} is not listed in --cluster", id.get()))?,
            ),
            (Some(_), None) => return Err("--cluster needs --id, the entry of this node in that list".into()),
            (None, _) => None,
        };
        let peer_address = listed_address.or(arguments.peer_address.as_ref());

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
        let join = join.clone().map(|contacts| JoinSettings { contacts, options: arguments.joining });
        let list = match cluster {
            Some(cluster) => cluster.0.values().cloned().collect(),
            None if join.is_some() => Vec::new(),
            None => stored.list,
        };
        Ok(Self {
            list,
            listen: required(arguments.listen.as_ref(), stored.listen, "--listen")?,
            peer_address: required(
                peer_address,
                stored.peer_address,
                "--cluster, or --join and --peer-address",
            )?,
            advertise: arguments.advertise.clone().or(stored.advertise),
            peer_listen: arguments.peer_listen.clone().or(stored.peer_listen),
            http: arguments.http.clone().or(stored.http),
            insecure: arguments.insecure.unwrap_or(stored.insecure),
            security: arguments.security.or(&stored.security),
            replace_after: arguments.replace_after.or(stored.replace_after),
            election_timeout: arguments.election_timeout.or(stored.election_timeout),
            join: if cluster.is_none() { join.or(stored.join) } else { None },
        })
    }

    /// The settings of a node that is prepared for its first start.
    pub(crate) fn prepared(node: &NodeArgs) -> Self {
        Self {
            listen: node.listen.clone(),
            peer_address: node.peer_address.clone(),
            advertise: node.advertise.clone(),
            security: node.security.or(&Security::default()),
            ..Self::default()
        }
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
        let settings = NodeSettings::of(&arguments).expect("valid settings");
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
    fn first_command_line_replaces_damaged_settings() {
        let data = tempfile::TempDir::new().expect("a directory");
        let options = "--join b:2 --spare --peer-address a:1 --listen a:2";
        let first = start(data.path(), options);
        assert_eq!(start(data.path(), ""), first);
        fs::write(data.path().join(SETTINGS_FILE), "{").expect("it is there");
        assert_eq!(start(data.path(), options), first);
    }
}
