//! A certificate authority for one cluster.

use std::error::Error;
use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{self, Write};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use quorate_disk::create_directory_with;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, SanType,
};

use super::{
    AUTHORITY_FILE, CERTIFICATE_FILE, Certificate, KEY_FILE, Owner, Role, certificates, private_key,
};
use crate::input::{check_path, is_host_name, text};

/// Private key of an authority. No node needs it.
pub const AUTHORITY_KEY_FILE: &str = "ca.key";

const DAY: Duration = Duration::from_secs(86_400);
const AUTHORITY_DAYS: u32 = 3_650;
/// Certificates are backdated by this much, so that hosts with a slow clock accept them too.
const CLOCK_SKEW: Duration = Duration::from_secs(3_600);

/// Values for the parameter `is_private` of [`write_file`].
const PRIVATE: bool = true;
const PUBLIC: bool = false;

type BoxError = Box<dyn Error + Send + Sync>;

/// Signs the certificates of one cluster. The authority writes the files for each node into a subdirectory of
/// its own directory. Copy that subdirectory to the node.
///
/// ```
/// use quorate_node::tls::{Authority, Tls};
///
/// let directory = tempfile::tempdir()?;
/// let authority = Authority::open(directory.path(), "seats")?;
/// let for_node = authority.issue_node("10.0.0.1")?;
/// assert!(Tls::open(&for_node, "10.0.0.1:7501").is_ok());
/// # Ok::<(), Box<dyn std::error::Error + Send + Sync>>(())
/// ```
#[derive(derive_more::Debug)]
#[debug("Authority({})", self.cluster)]
pub struct Authority {
    directory: PathBuf,
    cluster: String,
    /// The certificates of this authority, and of earlier authorities that are still trusted.
    trusted: Vec<u8>,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    /// Opens the authority in a directory. If the directory has no authority, creates an authority for
    /// `cluster` that is valid for ten years. Nodes reject the certificates of a cluster with another name.
    ///
    /// # Errors
    /// The files cannot be read or written, or the directory has a certificate without its key.
    pub fn open(directory: impl AsRef<Path>, cluster: &str) -> Result<Self, BoxError> {
        let directory = directory.as_ref();
        check_path(directory)?;
        check_not_a_file(directory)?;
        if !quorate_disk::exists(&directory.join(AUTHORITY_KEY_FILE))? {
            Self::create(directory, cluster)?;
        }

        let trusted = text::read_bytes(&directory.join(AUTHORITY_FILE))?;
        let key = private_key(&text::read_bytes(&directory.join(AUTHORITY_KEY_FILE))?, AUTHORITY_KEY_FILE)?;

        // The first certificate in the file is that of the current authority.
        let owner = Certificate::read_all(&trusted)?.swap_remove(0).owner;
        let cluster = owner.ok_or("the authority was not made by quorate")?.cluster;
        let current = &certificates(&trusted, AUTHORITY_FILE)?[0];
        let issuer = Issuer::from_ca_cert_der(current, KeyPair::try_from(&key)?)?;
        Ok(Self { directory: directory.into(), cluster, trusted, issuer })
    }

    /// Writes the key and the certificate of a new authority into a directory that has no key.
    fn create(directory: &Path, cluster: &str) -> Result<(), BoxError> {
        if quorate_disk::exists(&directory.join(AUTHORITY_FILE))? {
            let directory = directory.display();
            return Err(format!("{directory} has no {AUTHORITY_KEY_FILE}, so it cannot sign").into());
        }

        create_directory_with(DirBuilder::new(), directory)?;
        let certificate = Self::replace_key(directory, cluster)?;
        write_file(&directory.join(AUTHORITY_FILE), &certificate, PUBLIC)?;
        Ok(())
    }

    /// Writes the key of a new authority into a directory. Returns the new certificate, which belongs at the
    /// start of `ca.crt`.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn replace_key(directory: &Path, cluster: &str) -> Result<Vec<u8>, BoxError> {
        let key = generate_key()?;

        let mut params = CertificateParams::default();
        // A path length of zero forbids intermediate authorities.
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let made_at = SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis();
        let owner = Owner { cluster: cluster.to_owned(), role: Role::Authority };
        // Each authority has a unique name, so that a certificate shows which authority has signed it.
        describe(&mut params, &owner, &format!("{cluster} CA {made_at}"), AUTHORITY_DAYS)?;

        let certificate = params.self_signed(&key)?;
        write_file(&directory.join(AUTHORITY_KEY_FILE), key.serialize_pem().as_bytes(), PRIVATE)?;
        Ok(certificate.pem().into_bytes())
    }

    /// Issues or renews the certificate for the nodes on a host, for a year. `host` is a name or an IP
    /// address, without a port. Returns the subdirectory with the files.
    ///
    /// # Errors
    /// `host` is neither a DNS name nor an IP address, or the files cannot be written.
    pub fn issue_node(&self, host: &str) -> Result<PathBuf, BoxError> {
        self.issue(&host.replace(':', "-"), vec![host.to_owned()], Role::Node, 365)
    }

    /// Issues or renews the certificate for a client, for a year. The certificate does not let the client act
    /// as a member. Returns the subdirectory with the files.
    ///
    /// # Errors
    /// `name` has other characters than letters, digits, `-` and `_`, or the files cannot be written.
    pub fn issue_client(&self, name: &str) -> Result<PathBuf, BoxError> {
        let is_allowed = |character: char| character.is_ascii_alphanumeric() || "-_".contains(character);
        if name.is_empty() || !name.chars().all(is_allowed) {
            return Err(format!("'{name}' is no name for a client: use letters, digits, - and _").into());
        }
        self.issue(&format!("client-{name}"), Vec::new(), Role::User(name.into()), 365)
    }

    /// Issues or renews a certificate for any role, valid for `days`. Writes the files into `subdirectory`,
    /// and returns its path.
    ///
    /// # Errors
    /// A host is not valid, the subdirectory has the files of another owner, or the files cannot be written.
    pub fn issue(
        &self,
        subdirectory: &str,
        hosts: Vec<String>,
        role: Role,
        days: u32,
    ) -> Result<PathBuf, BoxError> {
        self.check_subdirectory(subdirectory, &role)?;

        for host in &hosts {
            check_host(host)?;
        }
        let mut params = CertificateParams::new(hosts)?;
        let key = generate_key()?;

        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if role == Role::Node {
            params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.use_authority_key_identifier_extension = true;
        describe(&mut params, &Owner { cluster: self.cluster.clone(), role }, subdirectory, days)?;
        let certificate = params.signed_by(&key, &self.issuer)?;

        let directory = self.directory.join(subdirectory);
        create_directory_with(DirBuilder::new(), &directory)?;
        write_file(&directory.join(AUTHORITY_FILE), &self.trusted, PUBLIC)?;
        write_file(&directory.join(KEY_FILE), key.serialize_pem().as_bytes(), PRIVATE)?;
        write_file(&directory.join(CERTIFICATE_FILE), certificate.pem().as_bytes(), PUBLIC)?;
        Ok(directory)
    }

    /// Checks that a certificate for `role` would replace only the files of an earlier one for that role.
    ///
    /// # Errors
    /// The subdirectory has other keys or certificates, or cannot be read.
    #[doc(hidden)]
    pub fn check_subdirectory(&self, subdirectory: &str, role: &Role) -> Result<(), BoxError> {
        let directory = self.directory.join(subdirectory);
        check_not_a_file(&directory)?;

        let exists = |file| quorate_disk::exists(&directory.join(file));
        let belongs_to = |file, role: &Role| {
            let owner = Some(Owner { cluster: self.cluster.clone(), role: role.clone() });
            let certificates =
                text::read_bytes(&directory.join(file)).ok().and_then(|pem| Certificate::read_all(&pem).ok());
            certificates.is_some_and(|all| all.iter().any(|certificate| certificate.owner == owner))
        };

        let is_ours = if exists(AUTHORITY_KEY_FILE)? {
            false
        } else if exists(CERTIFICATE_FILE)? {
            belongs_to(CERTIFICATE_FILE, role)
        } else if exists(AUTHORITY_FILE)? {
            // An earlier call was interrupted.
            belongs_to(AUTHORITY_FILE, &Role::Authority)
        } else {
            !exists(KEY_FILE)?
        };
        if is_ours {
            return Ok(());
        }

        let directory = directory.display();
        Err(format!("{directory} has the key or the certificate of another owner; move it away first").into())
    }
}

/// Checks that a certificate can be valid for `host`: an IP address or a name, which may begin with `*.`.
///
/// # Errors
/// `host` has another form, with which no connection would match the certificate.
#[doc(hidden)]
pub fn check_host(host: &str) -> Result<(), BoxError> {
    if host.parse::<IpAddr>().is_ok() || is_host_name(host.strip_prefix("*.").unwrap_or(host)) {
        return Ok(());
    }
    Err(format!("'{}' is not a host without a port", host.escape_debug()).into())
}

/// Checks that `path` is a directory, or can become one.
fn check_not_a_file(path: &Path) -> Result<(), BoxError> {
    if path.is_dir() || fs::symlink_metadata(path).is_err() {
        return Ok(());
    }
    Err(format!("{} is a file, but certificates need a directory; choose another name", path.display())
        .into())
}

/// Generates a key on the curve P-256. `rcgen` defaults to P-384, for which `ring` is much slower.
fn generate_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
}

/// Sets the owner, the subject and the period of validity.
fn describe(params: &mut CertificateParams, owner: &Owner, subject: &str, days: u32) -> Result<(), BoxError> {
    params.subject_alt_names.push(SanType::URI(owner.to_string().try_into()?));
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, subject);

    let now = rcgen::date_time_ymd(1970, 1, 1) + SystemTime::now().duration_since(UNIX_EPOCH)?;
    params.not_before = now - CLOCK_SKEW;
    params.not_after = now + DAY * days;
    Ok(())
}

/// Replaces a file durably and atomically, so that a running node never reads half of it. On Unix, only the
/// owner can read a private file. On Windows, the file inherits the permissions of its directory.
///
/// # Errors
/// The file cannot be written.
pub fn write_file(path: &Path, bytes: &[u8], is_private: bool) -> io::Result<()> {
    let path = std::path::absolute(path)?;
    let temporary_path = path.with_added_extension("unfinished");
    let _ = fs::remove_file(&temporary_path);

    let mut options = OpenOptions::new();
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, if is_private { 0o600 } else { 0o644 });
    #[cfg(not(unix))]
    let _ = is_private;

    let mut file = options.write(true).create_new(true).open(&temporary_path)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    drop(file);

    fs::rename(temporary_path, &path)?;
    path.parent().map_or(Ok(()), quorate_disk::sync_directory)
}
