//! Mutual TLS for the connections of a node to its peers and clients.
//!
//! The files are `ca.crt`, `tls.crt` and `tls.key` in one directory, as in Kubernetes. The node reloads them
//! when they change, unless its peers would refuse the new certificate. A connection keeps the certificates
//! with which it was opened.
//!
//! The certificate of a node names its hosts and its cluster. A node accepts only nodes of the same cluster
//! as peers, and only at addresses for which their certificates are valid. A client that presents the
//! certificate of a user is logged in as that user, and that of an operator gives access to
//! [administration](crate::admin). An [`Authority`] issues such certificates, and so does `quorate
//! certificates`.

mod authority;
mod certificate;
mod self_check;

#[doc(hidden)]
pub use authority::check_host;
pub use authority::{AUTHORITY_KEY_FILE, Authority, write_file};
pub use certificate::{Certificate, Owner, Role};

use std::io::{self, ErrorKind, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError, RwLock, Weak};
use std::time::{Duration, Instant, SystemTime};

use quorate::WallTime;
use rustls::client::{Resumption, verify_server_name};
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::{NoServerSessionStorage, ParsedCertificate, WebPkiClientVerifier};
use rustls::{
    AlertDescription, CertificateError, ClientConfig, ClientConnection, CommonState, Connection,
    RootCertStore, ServerConfig, ServerConnection,
};

use super::{Encryption, Security};
use crate::error::Error;
use crate::input::text;
use crate::problem::{Kind, Problems, incident, log_problem};
use crate::sync::lock;

/// The file with the certificates of the trusted authorities. It may list several, so that an authority can
/// be replaced without an outage.
pub const AUTHORITY_FILE: &str = "ca.crt";
/// Certificate of the owner of the directory.
pub const CERTIFICATE_FILE: &str = "tls.crt";
/// Private key of the owner of the directory.
pub const KEY_FILE: &str = "tls.key";

/// Time between two checks whether the files have changed.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);
/// A node warns when its certificate expires within this time.
pub const RENEWAL_TIME: Duration = Duration::from_secs(30 * 86_400);
/// Time between two warnings about the certificates.
const WARNING_INTERVAL: Duration = Duration::from_secs(86_400);

/// The certificates of a node. They are read again when the files change.
#[derive(derive_more::Debug)]
#[debug("Tls({})", self.directory.display())]
pub struct Tls {
    directory: PathBuf,
    purpose: Purpose,
    /// The address at which peers dial the node. `None` for a client.
    address: Option<String>,
    current: RwLock<Arc<NodeTls>>,
    /// Why the files in the directory are not in use.
    refusal: Mutex<Option<String>>,
}

/// The setting `tls` of a node or a client.
#[derive(Clone)]
pub(crate) enum Certificates {
    Directory(PathBuf),
    /// The replicas and the clients of a host share one configuration, and its thread.
    Shared(Arc<Tls>),
}

impl Certificates {
    pub(crate) fn open(&self, purpose: Purpose, address: Option<&str>) -> Result<Arc<Tls>, Error> {
        match self {
            Self::Directory(directory) => Tls::open_for(directory, purpose, address),
            Self::Shared(tls) => Ok(Arc::clone(tls)),
        }
    }
}

/// Who uses a [`Tls`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    Node,
    /// A node that lets users and operators connect to its port for peers.
    NodeWithClients,
    /// A client of a node, which may have the certificate of a user instead of a node's certificate.
    Client,
}

/// The TLS settings that were built from one version of the files.
#[derive(derive_more::Debug)]
#[debug("NodeTls({})", self.cluster)]
pub struct NodeTls {
    /// For connections to peers.
    connector: Arc<ClientConfig>,
    /// For connections from peers, which have to present a certificate.
    for_peers: Arc<ServerConfig>,
    /// For connections from clients, for which a certificate is optional.
    pub for_clients: Arc<ServerConfig>,
    files: Files,
    cluster: String,
    expires_at: SystemTime,
}

/// The contents of the files.
#[derive(Clone, PartialEq, Eq)]
struct Files {
    authorities: Vec<u8>,
    /// The certificate and the key. A client may have neither.
    credentials: Option<(Vec<u8>, Vec<u8>)>,
}

/// Whether the dialling end of an accepted connection has to present a certificate.
#[derive(Clone, Copy)]
enum ClientCertificate {
    Required,
    Optional,
}

/// The cryptography of `ring`, chosen because it builds in seconds while the alternative takes minutes.
/// rustls deprecates this provider, because a future quantum computer could decrypt recorded connections.
#[expect(deprecated, reason = "see above")]
fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

/// Settings of a client that trusts the authorities in a directory. If the directory also has a certificate
/// and a key, the client presents that certificate.
///
/// # Errors
/// A file is missing or damaged.
pub fn client_config(directory: &Path) -> Result<Arc<ClientConfig>, Error> {
    Files::read(directory)?.connector().map_err(|error| error.context(directory.display()))
}

/// The host of `address`, which is `host:port`, as the name that its certificate has to contain.
///
/// # Errors
/// The host is neither a DNS name nor an IP address.
pub fn server_name(address: &str) -> io::Result<ServerName<'static>> {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
    ServerName::try_from(host.to_owned()).map_err(|_| invalid(format!("'{host}' is not the name of a host")))
}

/// Rewords the error for a refused certificate. The new text contains no timestamp, so a repeated failure has
/// the same text and is logged only once.
#[must_use]
pub fn explain_tls_error(error: io::Error) -> io::Error {
    let inner = error.get_ref().and_then(|inner| inner.downcast_ref());
    if let Some(rustls::Error::AlertReceived(AlertDescription::CertificateRequired)) = inner {
        return invalid(format!(
            "the other end requires a certificate: add {CERTIFICATE_FILE} and {KEY_FILE}"
        ));
    }
    let Some(rustls::Error::InvalidCertificate(reason)) = inner else { return error };

    let reason = match reason {
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => "has expired",
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => "is not valid yet",
        CertificateError::UnknownIssuer => {
            return invalid(
                "the other end has a certificate of an authority that is not in ca.crt".to_owned(),
            );
        }
        _ => return error,
    };
    invalid(format!("the certificate of the other end {reason}, by the clock of this host"))
}

fn invalid(message: String) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, message)
}

impl Files {
    /// Reads the files in a directory. The authorities are required. The certificate and the key have to be
    /// both present or both absent.
    fn read(directory: &Path) -> Result<Self, Error> {
        let read = |name| match text::read_bytes(&directory.join(name)) {
            Ok(bytes) => Ok(Some(bytes)),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(Error::setup_from(error)),
        };
        let missing = |name| {
            Error::setup(format!(
                "{} does not exist; `quorate certificates issue` or `tls::Authority` makes it",
                directory.join(name).display()
            ))
        };

        let authorities = read(AUTHORITY_FILE)?.ok_or_else(|| missing(AUTHORITY_FILE))?;
        let credentials = match (read(CERTIFICATE_FILE)?, read(KEY_FILE)?) {
            (Some(certificate), Some(key)) => Some((certificate, key)),
            (None, None) => None,
            (None, Some(_)) => return Err(missing(CERTIFICATE_FILE)),
            (Some(_), None) => return Err(missing(KEY_FILE)),
        };
        Ok(Self { authorities, credentials })
    }

    fn roots(&self) -> Result<Arc<RootCertStore>, Error> {
        let mut roots = RootCertStore::empty();
        for authority in certificates(&self.authorities, AUTHORITY_FILE)? {
            roots.add(authority).map_err(|error| Error::setup_from(error).context(AUTHORITY_FILE))?;
        }
        Ok(Arc::new(roots))
    }

    /// The certificate chain and the private key of the directory's owner.
    fn chain_and_key(&self) -> Result<Option<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)>, Error> {
        let Some((chain, key)) = &self.credentials else { return Ok(None) };
        Ok(Some((certificates(chain, CERTIFICATE_FILE)?, private_key(key, KEY_FILE)?)))
    }

    /// Builds the TLS settings for the connections that this process dials.
    fn connector(&self) -> Result<Arc<ClientConfig>, Error> {
        let builder = ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .map_err(Error::setup_from)?
            .with_root_certificates(self.roots()?);
        let mut config = match self.chain_and_key()? {
            Some((chain, key)) => builder.with_client_auth_cert(chain, key).map_err(Error::setup_from)?,
            None => builder.with_no_client_auth(),
        };

        config.resumption = Resumption::disabled();
        Ok(Arc::new(config))
    }

    /// Builds the TLS settings for the connections that this process accepts.
    fn acceptor(&self, client_certificate: ClientCertificate) -> Result<Arc<ServerConfig>, Error> {
        let (chain, key) = self.chain_and_key()?.ok_or_else(|| {
            Error::setup(format!("a node or its client needs {CERTIFICATE_FILE} and {KEY_FILE}"))
        })?;

        let verifier = WebPkiClientVerifier::builder_with_provider(self.roots()?, provider());
        let verifier = match client_certificate {
            ClientCertificate::Required => verifier,
            ClientCertificate::Optional => verifier.allow_unauthenticated(),
        };
        let verifier = verifier.build().map_err(Error::setup_from)?;

        let mut config = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .map_err(Error::setup_from)?
            .with_client_cert_verifier(verifier)
            .with_single_cert(chain, key)
            .map_err(Error::setup_from)?;

        // Session resumption is disabled, because a resumed session would stay valid after the client's
        // certificate has expired.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(Arc::new(config))
    }

    /// Builds the TLS settings for both directions. Fails unless the certificate belongs to a node, and
    /// peers would accept it at `address`. A client may also have the certificate of a user.
    fn into_node(self, purpose: Purpose, address: Option<&str>) -> Result<NodeTls, Error> {
        let connector = self.connector()?;
        let for_peers = self.acceptor(ClientCertificate::Required)?;
        let for_clients = self.acceptor(ClientCertificate::Optional)?;

        let pem = self.credentials.as_ref().map_or(&[][..], |(certificate, _)| certificate);
        let mut chain = Certificate::read_all(pem)?;
        let leaf = chain.remove(0);
        let expires_at = leaf.path_expiry(&chain, &Certificate::read_all(&self.authorities)?);

        let cluster = match leaf.owner {
            Some(Owner { cluster, role: Role::Node }) => cluster,
            Some(Owner { cluster, role: Role::User(_) }) if purpose == Purpose::Client => cluster,
            other => {
                let owner = other.map_or_else(|| leaf.subject, |owner| owner.to_string());
                return Err(Error::setup(format!(
                    "{CERTIFICATE_FILE} belongs to {owner}, and not to a node: it lacks the URI \
                     quorate://CLUSTER/node among its alternative names"
                )));
            }
        };

        let settings = NodeTls { files: self, cluster, expires_at, connector, for_peers, for_clients };
        if let Some(address) = address {
            settings.check_as_peer(address)?;
        }
        Ok(settings)
    }
}

/// Parses all certificates in `pem`, and fails if there is none. `file` is the name for error messages.
fn certificates(pem: &[u8], file: &str) -> Result<Vec<CertificateDer<'static>>, Error> {
    let certificates: Vec<_> = CertificateDer::pem_slice_iter(pem)
        .collect::<Result<_, _>>()
        .map_err(|error| Error::setup_from(error).context(file))?;
    if certificates.is_empty() {
        Err(Error::setup(format!("{file} has no certificate in PEM")))
    } else {
        Ok(certificates)
    }
}

/// Parses the private key in `pem`. `file` is the name for error messages.
fn private_key(pem: &[u8], file: &str) -> Result<PrivateKeyDer<'static>, Error> {
    // The word is in the label of PKCS #8, and in a header of OpenSSL's older format.
    if pem.split(|byte| !byte.is_ascii_alphanumeric()).any(|word| word == b"ENCRYPTED") {
        return Err(Error::setup(format!("{file} is encrypted: decrypt it with `openssl pkey -in {file}`")));
    }

    PrivateKeyDer::from_pem_slice(pem).map_err(|error| match error {
        pem::Error::NoItemsFound => Error::setup(format!("{file} has no private key in PEM")),
        error => Error::setup_from(error).context(file),
    })
}

impl Tls {
    /// Reads the certificates of the node that peers dial at `address`. A thread reloads them when they
    /// change, and warns before the node's certificate expires.
    ///
    /// # Errors
    /// A file is missing or damaged, or peers would refuse the certificate. The text names what it lacks.
    pub fn open(directory: &Path, address: &str) -> Result<Arc<Self>, Error> {
        Self::open_for(directory, Purpose::Node, Some(address))
    }

    /// Reads the certificates in a directory, and starts the thread that reloads them when they change.
    pub(crate) fn open_for(
        directory: &Path,
        purpose: Purpose,
        address: Option<&str>,
    ) -> Result<Arc<Self>, Error> {
        let current = Files::read(directory)?.into_node(purpose, address).map_err(|error| {
            error.context(format!("cannot use the certificates in {}", directory.display()))
        })?;
        let tls = Arc::new(Self {
            directory: quorate_disk::absolute(directory),
            purpose,
            address: address.map(str::to_owned),
            current: RwLock::new(Arc::new(current)),
            refusal: Mutex::default(),
        });

        let watched = Arc::downgrade(&tls);
        let thread = std::thread::Builder::new().name("quorate-tls".into());
        thread
            .spawn(move || watch(&watched))
            .map_err(|error| Error::setup_from(error).context("cannot start a thread"))?;
        Ok(tls)
    }

    /// The time at which the certificate of the node expires, or an earlier one in its chain.
    #[must_use]
    pub fn expires_at(&self) -> SystemTime {
        self.current().expires_at
    }

    /// The settings for a new connection.
    #[must_use]
    pub fn current(&self) -> Arc<NodeTls> {
        Arc::clone(&self.current.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Switches to the files in the directory. Returns false if they have not changed. After an error, the
    /// current certificates stay in use.
    fn reload(&self) -> Result<bool, Error> {
        let current = self.current();
        let files = Files::read(&self.directory)?;
        if files == current.files {
            return Ok(false);
        }

        let new = files.into_node(self.purpose, self.address.as_deref())?;
        // The handshake of a node with itself succeeds under any name, but its peers expect their own.
        if self.purpose != Purpose::Client && new.cluster != current.cluster {
            return Err(Error::setup(format!(
                "{CERTIFICATE_FILE} lacks the URI quorate://{}/node: a change to the cluster '{}' needs a \
                 restart",
                current.cluster, new.cluster
            )));
        }

        *self.current.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(new);
        Ok(true)
    }
}

impl Security for Tls {
    fn connect(&self, address: &str) -> io::Result<Box<dyn Encryption>> {
        let settings = self.current();
        let connection = ClientConnection::new(Arc::clone(&settings.connector), server_name(address)?);
        Ok(Box::new(TlsEncryption {
            connection: connection.map_err(io::Error::other)?.into(),
            settings,
            admits_users: false,
            peer: None,
        }))
    }

    fn accept(&self) -> io::Result<Box<dyn Encryption>> {
        let settings = self.current();
        let connection = ServerConnection::new(Arc::clone(&settings.for_peers));
        Ok(Box::new(TlsEncryption {
            connection: connection.map_err(io::Error::other)?.into(),
            settings,
            admits_users: self.purpose == Purpose::NodeWithClients,
            peer: None,
        }))
    }

    fn expiry(&self) -> Option<WallTime> {
        self.expires_at().duration_since(SystemTime::UNIX_EPOCH).ok().map(WallTime::from_unix)
    }

    fn refusal(&self) -> Option<String> {
        lock(&self.refusal).clone()
    }
}

struct TlsEncryption {
    connection: Connection,
    settings: Arc<NodeTls>,
    admits_users: bool,
    /// Set once the other end has proved that it belongs to this cluster.
    peer: Option<(Role, PeerCertificate)>,
}

impl Encryption for TlsEncryption {
    fn decrypt(&mut self, mut received: &[u8], plain: &mut Vec<u8>) -> io::Result<()> {
        while !received.is_empty() {
            // After a `close_notify`, `read_tls` consumes no more bytes.
            let consumed = self.connection.read_tls(&mut received)?;
            if consumed == 0 {
                break;
            }

            let state = self.connection.process_new_packets();
            let state =
                state.map_err(|error| explain_tls_error(io::Error::new(ErrorKind::InvalidData, error)))?;
            // When the TLS handshake completes, the other end is checked before any plaintext is returned.
            if self.peer.is_none() && !self.connection.is_handshaking() {
                self.peer = Some(self.settings.check_peer(&self.connection, self.admits_users)?);
            }

            self.connection.reader().take(state.plaintext_bytes_to_read() as u64).read_to_end(plain)?;
        }
        Ok(())
    }

    fn encrypt(&mut self, plain: &[u8], encrypted: &mut Vec<u8>) -> usize {
        // No plaintext is sent before the other end has proved that it belongs to this cluster.
        let may_send = self.peer.is_some() && !plain.is_empty();
        // The writer accepts at most 64 KiB at a time. Neither `write` nor `write_tls` fails, because both
        // write to memory.
        let consumed_bytes =
            if may_send { self.connection.writer().write(plain).unwrap_or_default() } else { 0 };

        while self.connection.wants_write() {
            let Ok(_) = self.connection.write_tls(encrypted) else { break };
        }
        consumed_bytes
    }

    fn covers(&self, address: &str) -> bool {
        let Some((role, certificate)) = &self.peer else { return false };

        // Users may connect to the port for peers, and must not be able to pose as a node there.
        let is_node = *role == Role::Node;
        is_node && certificate.covers(address)
    }

    fn is_node(&self) -> bool {
        matches!(self.peer, Some((Role::Node, _)))
    }

    fn operator(&self) -> Option<&str> {
        if let Some((Role::Operator(name), _)) = &self.peer { Some(name) } else { None }
    }
}

/// Checks the files periodically, until the [`Tls`] is dropped.
fn watch(tls: &Weak<Tls>) {
    let mut watcher = Watcher::default();
    while let Some(tls) = tls.upgrade() {
        watcher.check(&tls);
        drop(tls);
        std::thread::sleep(WATCH_INTERVAL);
    }
}

/// The state of the thread that reloads the certificates.
#[derive(Default)]
struct Watcher {
    /// Why the previous check could not use the files.
    last_error: Option<Error>,
    /// The time at which `last_error` was logged.
    error_logged_at: Option<Instant>,
    /// The time of the last warning about the expiry.
    warned_at: Option<Instant>,
}

impl Watcher {
    /// Switches to the new certificates if the files have changed, and warns if the certificate in use
    /// expires soon.
    fn check(&mut self, tls: &Tls) {
        match tls.reload() {
            Ok(true) => {
                tracing::info!("new certificates in {}", tls.directory.display());
                *self = Self::default();
            }
            Ok(false) => self.last_error = None,
            Err(error) => self.on_refused(tls, error),
        }
        if self.last_error.is_none() {
            *lock(&tls.refusal) = None;
        }

        self.warn_of_expiry(&tls.directory, tls.expires_at());
    }

    /// Reports an error only if two checks in a row find it. The files are replaced one after the other, so
    /// the key and the certificate may not match for a moment.
    fn on_refused(&mut self, tls: &Tls, error: Error) {
        if self.last_error.as_ref() != Some(&error) {
            self.last_error = Some(error);
            self.error_logged_at = None;
        } else if is_warning_due(self.error_logged_at) {
            self.error_logged_at = Some(Instant::now());
            let refusal = format!(
                "cannot use the new certificates in {}: {error}; using the old ones, but this node \
                 cannot restart until the files are corrected",
                tls.directory.display()
            );
            log_problem!(Kind::UnusableCredentials, "{refusal}");
            *lock(&tls.refusal) = Some(refusal);
        }
    }

    /// Warns, at most once a day, if the certificate has expired or expires within `RENEWAL_TIME`.
    fn warn_of_expiry(&mut self, directory: &Path, expires_at: SystemTime) {
        if !is_warning_due(self.warned_at) {
            return;
        }
        let expiry = match expires_at.duration_since(SystemTime::now()) {
            Ok(remaining) if remaining >= RENEWAL_TIME => return,
            Ok(remaining) => format!("expires in {} days", remaining.as_secs() / 86_400),
            Err(_) => "has expired".to_owned(),
        };

        self.warned_at = Some(Instant::now());
        let directory = directory.display();
        incident!(
            Problems::of_process(),
            Kind::CertificateExpiry,
            "the certificate in {directory} {expiry}, or one in its chain; replace it (`quorate \
             certificates issue`)"
        );
    }
}

fn is_warning_due(warned_at: Option<Instant>) -> bool {
    warned_at.is_none_or(|warned_at| warned_at.elapsed() > WARNING_INTERVAL)
}

impl NodeTls {
    /// Returns the role that a client's certificate names. Returns `None` if the client has presented no
    /// certificate, or a certificate that names no cluster.
    ///
    /// # Errors
    /// The certificate belongs to another cluster.
    pub fn check_client(&self, connection: &CommonState) -> io::Result<Option<Role>> {
        let Some((Some(owner), _)) = peer_certificate(connection)? else { return Ok(None) };
        self.check_cluster(owner).map(Some)
    }

    /// Checks that the owner of a certificate belongs to this node's cluster. Returns the owner's role.
    fn check_cluster(&self, owner: Owner) -> io::Result<Role> {
        if owner.cluster == self.cluster {
            return Ok(owner.role);
        }
        Err(invalid(format!(
            "the certificate belongs to {owner}, and this node to the cluster '{}'",
            self.cluster
        )))
    }

    /// Checks that the other end is a node of this cluster. With `admits_users`, a user of this cluster is
    /// accepted too. Returns the role and the certificate of the other end.
    fn check_peer(
        &self,
        connection: &CommonState,
        admits_users: bool,
    ) -> io::Result<(Role, PeerCertificate)> {
        let (owner, certificate) =
            peer_certificate(connection)?.ok_or_else(|| invalid("the peer has no certificate".to_owned()))?;
        let owner =
            owner.ok_or_else(|| invalid("the certificate of the peer does not name a cluster".to_owned()))?;

        match self.check_cluster(owner)? {
            role @ Role::Node => Ok((role, certificate)),
            role @ (Role::User(_) | Role::Operator(_)) if admits_users => Ok((role, certificate)),
            Role::User(name) | Role::Operator(name) => {
                Err(invalid(format!("the peer has the certificate of user '{name}', and not of a node")))
            }
            Role::Authority => {
                Err(invalid("the peer has the certificate of an authority, and not of a node".to_owned()))
            }
        }
    }
}

/// The certificate of the other end, and its owner.
fn peer_certificate(connection: &CommonState) -> io::Result<Option<(Option<Owner>, PeerCertificate)>> {
    let Some(der) = connection.peer_certificates().and_then(<[_]>::first) else { return Ok(None) };
    let owner = Certificate::read(der).map_err(|error| io::Error::new(ErrorKind::InvalidData, error))?.owner;
    Ok(Some((owner, PeerCertificate(der.clone().into_owned()))))
}

#[derive(Debug)]
struct PeerCertificate(CertificateDer<'static>);

impl PeerCertificate {
    fn covers(&self, address: &str) -> bool {
        let Ok(parsed) = ParsedCertificate::try_from(&self.0) else { return false };
        let Ok(name) = server_name(address) else { return false };
        verify_server_name(&parsed, &name).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustls::pki_types::UnixTime;

    #[test]
    fn refused_certificate_has_the_same_reason_at_each_attempt() {
        let reason = |second| {
            let time = |seconds| UnixTime::since_unix_epoch(Duration::from_secs(seconds));
            let expired = CertificateError::ExpiredContext { time: time(second), not_after: time(1) };
            let error = io::Error::new(ErrorKind::InvalidData, rustls::Error::InvalidCertificate(expired));
            explain_tls_error(error).to_string()
        };
        assert_eq!(reason(2), reason(3));
        assert!(reason(2).contains("has expired"), "{}", reason(2));
    }

    #[test]
    fn user_may_not_claim_a_host_that_its_certificate_names() {
        let directory = tempfile::tempdir().expect("a directory");
        let authority = Authority::open(directory.path().join("ca"), "list").expect("it is new");
        let open = |host: &str, role, purpose| {
            let subdirectory = if role == Role::Node { host } else { "user" };
            let files = authority.issue(subdirectory, vec![host.into()], role, 365).expect("a host");
            Tls::open_for(&files, purpose, None).expect("they are valid")
        };
        let node = open("a", Role::Node, Purpose::NodeWithClients);

        for (role, purpose) in [(Role::Node, Purpose::Node), (Role::User("ann".into()), Purpose::Client)] {
            let mut ends =
                [open("b", role, purpose).connect("a:1"), node.accept()].map(|end| end.expect("a session"));
            let mut received = [Vec::new(), Vec::new()];
            for at in [0, 1].repeat(3) {
                let mut bytes = Vec::new();
                ends[at].encrypt(b"hello", &mut bytes);
                ends[1 - at].decrypt(&bytes, &mut received[1 - at]).expect("it is admitted");
            }

            assert!(received[1].starts_with(b"hello"));
            assert_eq!(ends[1].covers("b:1"), purpose == Purpose::Node);
        }
    }
}
