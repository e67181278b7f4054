//! The address of a server, with the login and the certificates that it needs.

use crate::cli::input::{host_port, path};
use clap::builder::TypedValueParser;
use clap::error::ErrorKind;
use clap::{Arg, Args};
use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use quorate_node::input::text;
use quorate_server_client::Resolver;
use quorate_tokio::tls::{AUTHORITY_FILE, CERTIFICATE_FILE, KEY_FILE};
use redis::{ClientTlsConfig, TlsCertificates};
use std::ffi::OsStr;
use std::fmt;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use tokio_rustls::TlsConnector;
use url::Url;

/// Client address of the first node of `quorate dev`.
pub(crate) const DEFAULT_ENDPOINT: &str = "127.0.0.1:7411";
/// Client addresses of all three nodes of `quorate dev`.
const DEFAULT_ENDPOINTS: &str = "127.0.0.1:7411,127.0.0.1:7412,127.0.0.1:7413";
/// Environment variable that replaces a missing `--connect`.
const CONNECT_VARIABLE: &str = "QUORATE_CONNECT";

/// The form of a URL, for help and errors.
pub(crate) const FORM: &str = "redis[s]://[[USER]:PASSWORD@]HOST[:PORT][/DATABASE]";
const DEFAULT_PORT: u16 = 6379;
/// Environment variable with the password for addresses that contain none. Unlike a command-line argument,
/// the variable does not appear in the list of processes.
pub(crate) const PASSWORD_VARIABLE: &str = "QUORATE_PASSWORD";
/// The user for clients that do not name one.
const DEFAULT_USER: &str = "default";

/// The address and login of a server that speaks the Redis protocol. `Display` and `Debug` omit the login.
#[derive(Clone)]
pub(crate) struct Endpoint {
    /// `HOST:PORT`.
    pub(crate) address: String,
    /// Arguments of `AUTH`: none, a password, or a user and a password.
    pub(crate) login: Vec<String>,
    pub(crate) database: u16,
    encryption: Encryption,
    resolver: Resolver,
}

#[derive(Clone)]
enum Encryption {
    /// The connection is never encrypted, as with `redis://`.
    Never,
    /// The address had the form `HOST:PORT`. Becomes `Tls` if certificates are supplied.
    IfPossible,
    /// The address began with `rediss://`. Becomes `Tls` when the required certificates are supplied.
    Needed,
    Tls(TlsConnector, TlsCertificates),
}

impl Endpoint {
    pub(crate) fn parse(url: &str) -> Option<Self> {
        let url = Url::parse(url).ok().filter(|url| url.query().is_none() && url.fragment().is_none())?;
        let encryption = match url.scheme() {
            "redis" => Encryption::Never,
            "rediss" => Encryption::Needed,
            _ => return None,
        };

        let decode = |text| percent_decode_str(text).decode_utf8().ok().map(String::from);
        let login = match (url.username(), url.password()) {
            ("", None) => Vec::new(),
            ("", Some(password)) => vec![decode(password)?],
            (user, None) => vec![decode(user)?, password_from_environment()?],
            (user, Some(password)) => vec![decode(user)?, decode(password)?],
        };
        let database = match url.path().trim_start_matches('/') {
            "" => 0,
            number => number.parse().ok()?,
        };

        let address =
            host_port(&format!("{}:{}", url.host_str()?, url.port().unwrap_or(DEFAULT_PORT))).ok()?;
        Some(Self { address, login, database, encryption, resolver: Resolver::default() })
    }

    /// A node of a cluster, as `HOST:PORT`.
    pub(crate) fn node(address: &str, password: Option<String>) -> Self {
        let node = Self {
            address: address.to_owned(),
            login: Vec::new(),
            database: 0,
            encryption: Encryption::IfPossible,
            resolver: Resolver::default(),
        };
        node.with_login(password)
    }

    /// Logs in as the default user, if there is a password.
    fn with_login(self, password: Option<String>) -> Self {
        let login = password.map(|password| vec![DEFAULT_USER.to_owned(), password]).unwrap_or_default();
        Self { login, ..self }
    }

    /// Looks up the address. Only the first call waits for a slow name server.
    pub(crate) async fn look_up(&self) -> std::io::Result<Vec<std::net::SocketAddr>> {
        self.resolver.look_up(&self.address).await
    }

    /// The endpoint of another node of the same cluster, with the same login and certificates. If `self` has
    /// answered without encryption, the cluster does not use TLS, so an unencrypted connection to the other
    /// node is allowed.
    pub(crate) fn at(&self, address: &str) -> Self {
        Self { address: address.to_owned(), ..self.clone().on_trusted_network() }
    }

    /// Allows a connection without encryption, if there are no certificates.
    pub(crate) fn on_trusted_network(self) -> Self {
        let encryption = match self.encryption {
            Encryption::IfPossible => Encryption::Never,
            encryption => encryption,
        };
        Self { encryption, ..self }
    }

    /// Checks that the password does not cross a network in the clear, unless the address allows that.
    pub(crate) fn check_login(&self) -> Result<(), String> {
        match self.encryption {
            Encryption::IfPossible | Encryption::Needed
                if !self.login.is_empty() && !is_loopback(&self.address) =>
            {
                Err(format!(
                    "the password would be sent without encryption; pass --tls DIR, or redis://{} if nobody \
                     else can read it there",
                    self.address
                ))
            }
            Encryption::Never | Encryption::IfPossible | Encryption::Needed | Encryption::Tls(..) => Ok(()),
        }
    }

    /// Adds the certificates, if there are any.
    ///
    /// # Errors
    /// The endpoint needs certificates and there are none, it forbids TLS, or they cannot be read.
    pub(crate) fn with_certificates(self, directory: Option<&Path>) -> Result<Self, String> {
        let encryption = match (self.encryption, directory) {
            (Encryption::Needed | Encryption::IfPossible, Some(directory)) => Encryption::Tls(
                quorate_tokio::tls::client_config(directory).map_err(|error| error.to_string())?.into(),
                certificates(directory)?,
            ),
            (Encryption::Needed, None) => {
                return Err(format!(
                    "rediss://{} needs --tls with the directory of its ca.crt",
                    self.address
                ));
            }
            (Encryption::Never, Some(_)) => {
                return Err(format!(
                    "redis://{} is never encrypted; write rediss://, or leave out --tls and QUORATE_TLS",
                    self.address
                ));
            }
            (encryption, _) => encryption,
        };
        Ok(Self { encryption, ..self })
    }

    /// Adds the certificates to independent stores. Beside one that uses TLS, a store without a password may
    /// do without it.
    pub(crate) fn stores(stores: &[Self], directory: Option<&Path>) -> Result<Vec<Self>, String> {
        let is_plain = |store: &Self| matches!(store.encryption, Encryption::Never);
        let uses_tls = !stores.iter().all(is_plain);
        let add = |store: &Self| {
            let is_excused = uses_tls && is_plain(store) && store.login.is_empty();
            store.clone().with_certificates(directory.filter(|_| !is_excused))
        };
        stores.iter().map(add).collect()
    }

    /// Converts the endpoint to a `redis::Client`, as the client library needs it.
    ///
    /// # Errors
    /// The certificates are not valid, or the password would be sent without encryption.
    pub(crate) fn client(&self) -> Result<redis::Client, String> {
        self.check_login().map_err(|error| format!("{self}: {error}"))?;

        let encode = |text| utf8_percent_encode(text, NON_ALPHANUMERIC);
        let login = match &self.login[..] {
            [] => String::new(),
            [password] => format!(":{}@", encode(password)),
            [user, password, ..] => format!("{}:{}@", encode(user), encode(password)),
        };

        let client = match &self.encryption {
            Encryption::Tls(_, certificates) => redis::Client::build_with_tls(
                format!("rediss://{login}{}", self.address),
                certificates.clone(),
            ),
            Encryption::Never | Encryption::IfPossible | Encryption::Needed => {
                redis::Client::open(format!("redis://{login}{}", self.address))
            }
        };
        client.map_err(|error| format!("{self}: {error}"))
    }

    /// `None` if the connection is not encrypted.
    pub(crate) const fn tls(&self) -> Option<&TlsConnector> {
        match &self.encryption {
            Encryption::Tls(connector, _) => Some(connector),
            Encryption::Never | Encryption::IfPossible | Encryption::Needed => None,
        }
    }
}

/// Reads the certificates for the client library. `client_config` has already validated them.
fn certificates(directory: &Path) -> Result<TlsCertificates, String> {
    let read = |file| text::read_bytes(&directory.join(file)).map_err(|error| error.to_string());
    let client_tls = match (read(CERTIFICATE_FILE), read(KEY_FILE)) {
        (Ok(client_cert), Ok(client_key)) => Some(ClientTlsConfig { client_cert, client_key }),
        _ => None,
    };
    Ok(TlsCertificates { client_tls, root_cert: Some(read(AUTHORITY_FILE)?) })
}

/// The option `--connect`.
#[derive(Debug, Args)]
pub(crate) struct Addresses {
    /// Addresses of the cluster's nodes [default: QUORATE_CONNECT, or the nodes of `quorate dev`].
    ///
    /// If a node does not answer, the next one is tried. The lock server also accepts URLs such as
    /// rediss://[USER@]HOST:PORT, with the password in QUORATE_PASSWORD.
    ///
    /// `quorate dev` listens on 127.0.0.1:7411 to 7413. Administrative changes, imports and backups default
    /// to 7411 alone, because the other ports may belong to another cluster.
    #[arg(long, global = true, value_name = "HOST:PORT,...", value_delimiter = ',')]
    #[arg(value_parser = EndpointParser(parse_node))]
    pub(crate) connect: Vec<Endpoint>,
}

impl Addresses {
    /// The nodes with their certificates: those of the option, of the environment, or else of `default`.
    ///
    /// # Errors
    /// The variable is malformed, or the certificates cannot be read.
    pub(crate) fn resolve(&self, default: &str, tls: Option<&Path>) -> Result<Vec<Endpoint>, String> {
        let mut nodes = self.connect.clone();
        // clap could read the variable, but it would then conflict with `lock --on` and `init --data`.
        if nodes.is_empty() {
            let variable = std::env::var(CONNECT_VARIABLE).ok().filter(|list| !list.is_empty());
            let parsed = variable.as_deref().unwrap_or(default).split(',').map(parse_node);
            nodes =
                parsed.collect::<Result<_, _>>().map_err(|error| format!("{CONNECT_VARIABLE}: {error}"))?;
        }

        nodes.into_iter().map(|node| node.with_certificates(tls)).collect()
    }
}

/// The nodes of a cluster, and how to log in there.
#[derive(Debug, Args)]
pub(crate) struct Nodes {
    #[command(flatten)]
    addresses: Addresses,
    /// Use TLS, and trust the ca.crt in this directory. If it also has tls.crt and tls.key, log in with them.
    /// A service on the library needs those of an operator.
    #[arg(long, global = true, value_parser = path(), value_name = "DIR")]
    pub(crate) tls: Option<PathBuf>,
}

impl Nodes {
    /// The nodes in the order in which they are tried.
    pub(crate) fn endpoints(&self) -> Result<Vec<Endpoint>, String> {
        self.addresses.resolve(DEFAULT_ENDPOINTS, self.tls.as_deref())
    }

    /// The same for a command that does damage in the wrong cluster. Only a user can tell that several
    /// addresses belong to one cluster, so the default is a single one.
    pub(crate) fn endpoints_for_change(&self) -> Result<Vec<Endpoint>, String> {
        self.addresses.resolve(DEFAULT_ENDPOINT, self.tls.as_deref())
    }
}

/// The address for a command that must not fail over, because it would have another effect at another node.
pub(crate) fn only_node(endpoints: &[Endpoint]) -> Result<&Endpoint, &'static str> {
    match endpoints {
        [endpoint] => Ok(endpoint),
        _ => Err("this command acts on one particular node; pass only its address with --connect"),
    }
}

/// Parses `HOST:PORT` or a URL.
fn parse_node(address: &str) -> Result<Endpoint, String> {
    if let Some((scheme, _)) = address.trim().split_once("://") {
        if !matches!(scheme, "redis" | "rediss") {
            return Err("a node has no URL of this kind; write HOST:PORT or redis[s]://HOST:PORT".into());
        }

        let node = parse_url(address)?;
        return Ok(if node.login.is_empty() { node.with_login(password_from_environment()) } else { node });
    }
    if address.contains('@') {
        return Err(format!("an address with a login is a URL; write it as {FORM}"));
    }
    Ok(Endpoint::node(&host_port(address)?, password_from_environment()))
}

pub(crate) fn parse_url(url: &str) -> Result<Endpoint, String> {
    Endpoint::parse(url).ok_or_else(|| {
        format!(
            "a URL is not of the form {FORM}; write special characters as %XX, and leave the password out \
             if {PASSWORD_VARIABLE} is set"
        )
    })
}

/// Unlike the parsers of clap, this one does not repeat an invalid value, which may contain a password.
#[derive(Clone)]
pub(crate) struct EndpointParser(pub(crate) fn(&str) -> Result<Endpoint, String>);

impl TypedValueParser for EndpointParser {
    type Value = Endpoint;

    fn parse_ref(
        &self,
        command: &clap::Command,
        _: Option<&Arg>,
        text: &OsStr,
    ) -> Result<Endpoint, clap::Error> {
        (self.0)(text.to_str().unwrap_or_default())
            .map_err(|error| clap::Error::raw(ErrorKind::ValueValidation, error + "\n").with_cmd(command))
    }
}

/// Returns true if only this host can reach an address.
pub(crate) fn is_loopback(address: &str) -> bool {
    let address = address.strip_prefix("redis://").unwrap_or(address);
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
    host.parse::<IpAddr>().map_or(host == "localhost", |address| address.is_loopback())
}

fn password_from_environment() -> Option<String> {
    std::env::var(PASSWORD_VARIABLE).ok().filter(|password| !password.is_empty())
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = match self.encryption {
            Encryption::Never => "redis://",
            Encryption::IfPossible => "",
            Encryption::Needed | Encryption::Tls(..) => "rediss://",
        };
        write!(f, "{scheme}{}", self.address)?;
        if self.database > 0 {
            write!(f, "/{}", self.database)?;
        }
        Ok(())
    }
}

impl fmt::Debug for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn password_leaves_the_host_only_with_encryption_or_on_request() {
        let password = || Some("secret".to_owned());
        let near = Endpoint::node("[::1]:1", password());
        assert!(near.check_login().is_ok() && near.client().is_ok());
        let far = Endpoint::node("host:1", password());
        let refused = far.check_login().expect_err("not encrypted");
        assert!(refused.contains("--tls DIR") && !refused.contains("secret"), "{refused}");
        assert!(far.client().is_err() && far.on_trusted_network().client().is_ok());
        assert!(Endpoint::node("host:1", None).client().is_ok());
        assert!(Endpoint::parse("redis://:secret@host").expect("a URL").client().is_ok());
    }

    #[test]
    fn change_reaches_only_the_first_default_address() {
        let nodes = Nodes { addresses: Addresses { connect: Vec::new() }, tls: None };
        assert_eq!(nodes.endpoints().expect("the default").len(), 3);
        assert_eq!(format!("{:?}", nodes.endpoints_for_change()), "Ok([127.0.0.1:7411])");
    }

    #[test]
    fn urls_are_parsed_and_printed_without_their_login() {
        for (url, printed, login) in [
            ("redis://a", "redis://a:6379", &[][..]),
            ("redis://a:1/0", "redis://a:1", &[]),
            ("redis://[::1]/7", "redis://[::1]:6379/7", &[]),
            ("redis://[::1]:5", "redis://[::1]:5", &[]),
            ("rediss://a:1", "rediss://a:1", &[]),
            ("redis://:s%2Ccr%C3%A9t@a", "redis://a:6379", &["s,crét"]),
            ("redis://ann:b:c%2Fd@e@a/2", "redis://a:6379/2", &["ann", "b:c/d@e"]),
            (" redis://:50%@a:1\r", "redis://a:1", &["50%"]),
        ] {
            let store = Endpoint::parse(url).expect(url);
            assert_eq!(format!("{store:?}"), printed);
            assert_eq!(store.login, login);
        }
        for url in [
            "",
            "a:1",
            "redis://",
            "redis://:1",
            "redis://a:0",
            "redis://a:x",
            "redis://a/x",
            "redis://ann:12/34@a",
            "redis://ann:12#34@a",
            "redis://a:1?db=2",
            "redis://a:1 redis://b:1",
            "redis://:%ff@a",
        ] {
            assert!(Endpoint::parse(url).is_none(), "{url}");
        }
    }
}
