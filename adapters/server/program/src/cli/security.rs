//! How a node protects its connections.

use crate::cli::endpoint::{Endpoint, PASSWORD_VARIABLE};
use crate::cli::input::path;
use clap::Args;
use quorate_frontend::Frontend;
use quorate_node::input::text;
use quorate_node::problem::{Kind, Part, Problem};
use quorate_tokio::tls::Tls;
use serde::{Deserialize, Serialize};
use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// Time between two reads of the password file.
const PASSWORD_INTERVAL: Duration = Duration::from_secs(1);
/// Environment variable that stands for `--tls`.
const TLS_VARIABLE: &str = "QUORATE_TLS";

/// Files with the secrets of a node. The settings contain their paths only.
#[derive(Clone, Debug, Default, PartialEq, Eq, Args, Serialize, Deserialize)]
pub(crate) struct Security {
    /// Encrypt all connections with the ca.crt, tls.crt and tls.key in this directory. `quorate certificates`
    /// creates them.
    ///
    /// Each node then needs a certificate, and each client needs the ca.crt. New files are used without a
    /// restart.
    #[arg(long, value_parser = path(), value_name = "DIR")]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) tls: Option<PathBuf>,
    /// Require the password in this file from the user `default`, as with `requirepass` in Redis.
    ///
    /// The variable QUORATE_PASSWORD can contain it instead. Use the same one on all nodes. A new password is
    /// used without a restart. The cluster then requires a login, even at a node that lacks this option.
    #[arg(long, value_parser = path(), value_name = "FILE")]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) password_file: Option<PathBuf>,
}

impl Security {
    /// These settings with absolute paths, because a later start may have another working directory.
    pub(crate) fn absolute(&self) -> Self {
        let absolute = |path: &PathBuf| std::path::absolute(path).unwrap_or_else(|_| path.clone());
        Self {
            tls: self.tls.as_ref().map(absolute),
            password_file: self.password_file.as_ref().map(absolute),
        }
    }

    /// The certificates of the node at `peer_address`.
    ///
    /// # Errors
    /// They cannot be read, or are not those of this node.
    pub(crate) fn certificates(&self, peer_address: &str) -> Result<Option<Arc<Tls>>, String> {
        let Some(directory) = &self.tls else { return Ok(None) };
        Tls::open(directory, peer_address).map(Some).map_err(|error| {
            // An operator's shell has the variable for the commands that ask a node.
            let variable = std::env::var_os(TLS_VARIABLE).and_then(|path| std::path::absolute(path).ok());
            if variable.is_some() && variable == std::path::absolute(directory).ok() {
                format!(
                    "{error}; {TLS_VARIABLE} names this directory: unset it, or pass the node's with --tls"
                )
            } else {
                error.to_string()
            }
        })
    }

    /// Returns true if a file or the environment supplies a password, even one that cannot be used.
    pub(crate) fn has_password(&self) -> bool {
        !matches!(self.password(), Ok(None))
    }

    /// The password for the user `default`.
    ///
    /// # Errors
    /// The file cannot be read, or has no password that a person could type.
    pub(crate) fn password(&self) -> Result<Option<String>, String> {
        let Some(file) = &self.password_file else {
            let password = std::env::var(PASSWORD_VARIABLE).ok().filter(|password| !password.is_empty());
            return password.map(|password| check_password(&password, PASSWORD_VARIABLE)).transpose();
        };

        let text = text::read(file).map_err(|error| error.to_string())?;
        check_password(text.trim_end_matches(['\r', '\n']), file.display()).map(Some)
    }

    /// The endpoint of a node that this node contacts to join a cluster.
    ///
    /// With TLS, the node logs in with its certificate. Without TLS, the password travels in the clear, so it
    /// is sent to a remote address only if the address begins with `redis://` or `is_insecure` is set.
    pub(crate) fn contact(&self, address: &str, is_insecure: bool) -> Result<Endpoint, String> {
        let password = if self.tls.is_some() { None } else { self.password()? };
        let plain = address.strip_prefix("redis://");
        let node =
            Endpoint::node(plain.unwrap_or(address), password).with_certificates(self.tls.as_deref())?;
        Ok(if is_insecure || plain.is_some() { node.on_trusted_network() } else { node })
    }

    /// Applies changes of the password file, and reports a password that is missing or cannot be used.
    /// `current` is the active password. Never returns.
    pub(crate) async fn watch(&self, frontend: &Frontend, mut current: Option<String>) {
        let mut last_error = None;
        let mut lasting_error = None;
        loop {
            tokio::time::sleep(PASSWORD_INTERVAL).await;

            // A file may be missing or empty while it is replaced, so an error counts only if it lasts.
            let error = self.reload(frontend, &mut current).await.err();
            if error == last_error {
                lasting_error.clone_from(&error);
            }
            last_error = error;

            let unusable = lasting_error.as_ref().map(|error| {
                Problem::degraded(Kind::UnusableCredentials, format!("the old password stays valid: {error}"))
            });
            let missing = frontend.lacks_password().then(|| {
                let kind = Kind::MissingPassword;
                let remedy = format!("restart it with --password-file FILE, or see `quorate explain {kind}`");
                Problem::degraded(kind, "this node lacks the password of its cluster").with_detail(remedy)
            });
            frontend.problems().set(Part::Password, missing.into_iter().chain(unusable));
        }
    }

    async fn reload(&self, frontend: &Frontend, current: &mut Option<String>) -> Result<(), String> {
        if let Some(new) = self.password()?
            && current.as_ref() != Some(&new)
        {
            frontend.set_password(&new).await.map_err(|error| error.to_string())?;
            *current = Some(new);
        }
        Ok(())
    }
}

/// Refuses a password with characters that its author does not see. They are not removed, because clients may
/// be sending them.
fn check_password(password: &str, source: impl Display) -> Result<String, String> {
    let is_invisible = |character: char| {
        character.is_control() || matches!(character, '\u{200b}' | '\u{2060}' | '\u{feff}' | '\u{fffd}')
    };
    let fault = match password {
        "" => return Err(format!("{source} has no password")),
        _ if password.contains(['\r', '\n']) => "a line break",
        _ if password.trim() != password => "a space at its start or end",
        _ if password.contains(is_invisible) => "an invisible character",
        _ => return Ok(password.to_owned()),
    };
    Err(format!("the password in {source} has {fault}; keep only the password, here and in the clients"))
}

/// The reason why a node must not listen on an address that others can reach, if there is one.
pub(crate) fn refusal(tls: Option<&Path>, has_password: bool) -> Option<&'static str> {
    match (tls, has_password) {
        (Some(_), true) => None,
        (None, true) => Some("it has no certificates (--tls DIR)"),
        (None, false) => Some("it has no certificates (--tls DIR) and no password (--password-file FILE)"),
        (Some(_), false) => Some("it has no password (--password-file FILE)"),
    }
}
