//! Makes certificates.

use std::error::Error;
use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, SanType,
};

use super::{AUTHORITY_FILE, CERTIFICATE_FILE, Certificate, KEY_FILE, Owner, Role};

/// Private key of an authority. No node needs it.
pub const AUTHORITY_KEY_FILE: &str = "ca.key";

const DAY: Duration = Duration::from_secs(86_400);
const AUTHORITY_DAYS: u32 = 3_650;
/// A certificate is valid for machines whose clocks are late by this much.
const CLOCK_SKEW: Duration = Duration::from_secs(3_600);

type BoxError = Box<dyn Error + Send + Sync>;

/// Signs the certificates of one cluster. Its directory has a subdirectory for each node, which is copied to
/// that node.
///
/// ```
/// use quorate_driver::tls::{Authority, Tls};
///
/// let directory = tempfile::tempdir()?;
/// let authority = Authority::open(directory.path(), "seats")?;
/// let for_node = authority.issue_node("10.0.0.1")?;
/// assert!(Tls::open(&for_node)?.check_address("10.0.0.1:7501").is_ok());
/// # Ok::<(), Box<dyn std::error::Error + Send + Sync>>(())
/// ```
pub struct Authority {
    directory: PathBuf,
    cluster: String,
    /// Its certificate, and those of earlier authorities that are still trusted.
    trusted: Vec<u8>,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    /// Opens the authority in a directory. If there is none, makes one for ten years. Nodes reject those of a
    /// `cluster` with another name.
    ///
    /// # Errors
    /// The files cannot be read or written, or the directory has a certificate without its key.
    pub fn open(directory: impl AsRef<Path>, cluster: &str) -> Result<Self, BoxError> {
        let directory = directory.as_ref();
        if !directory.join(AUTHORITY_KEY_FILE).exists() {
            if directory.join(AUTHORITY_FILE).exists() {
                return Err(format!(
                    "{} has no {AUTHORITY_KEY_FILE}, so it cannot sign",
                    directory.display()
                )
                .into());
            }
            fs::create_dir_all(directory)?;
            write_file(&directory.join(AUTHORITY_FILE), &Self::replace_key(directory, cluster)?, false)?;
        }
        let read = |file| {
            let path = directory.join(file);
            fs::read_to_string(&path).map_err(|error| format!("cannot read {}: {error}", path.display()))
        };
        let (trusted, key) = (read(AUTHORITY_FILE)?, KeyPair::from_pem(&read(AUTHORITY_KEY_FILE)?)?);
        let owner = Certificate::read_all(trusted.as_bytes())?.swap_remove(0).owner;
        let cluster = owner.ok_or("the authority was not made by quorate")?.cluster;
        let issuer = Issuer::from_ca_cert_pem(&trusted, key)?;
        Ok(Self { directory: directory.into(), cluster, trusted: trusted.into(), issuer })
    }

    /// Writes the key of a new authority into a directory. Returns its certificate, which belongs at the
    /// start of `ca.crt`.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn replace_key(directory: &Path, cluster: &str) -> Result<Vec<u8>, BoxError> {
        let (mut params, key) = (CertificateParams::default(), KeyPair::generate()?);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let made_at = SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis();
        let owner = Owner { cluster: cluster.to_owned(), role: Role::Authority };
        // Each authority has a name of its own, so that certificates tell which one has signed them.
        describe(&mut params, &owner, &format!("{cluster} CA {made_at}"), AUTHORITY_DAYS)?;
        let certificate = params.self_signed(&key)?;
        write_file(&directory.join(AUTHORITY_KEY_FILE), key.serialize_pem().as_bytes(), true)?;
        Ok(certificate.pem().into_bytes())
    }

    /// Makes or renews the certificate for the nodes on a host, for a year. `host` is a name or an IP
    /// address, without a port. Returns the subdirectory with the files.
    ///
    /// # Errors
    /// `host` is neither, or the files cannot be written.
    pub fn issue_node(&self, host: &str) -> Result<PathBuf, BoxError> {
        rustls::pki_types::ServerName::try_from(host)
            .map_err(|_| format!("'{host}' is not a host without a port"))?;
        self.issue(&host.replace(':', "-"), vec![host.to_owned()], Role::Node, 365)
    }

    /// Makes or renews the certificate for a client, for a year. It gives no rights of a member. Returns the
    /// subdirectory with the files.
    ///
    /// # Errors
    /// `name` has other characters than letters, digits, `-` and `_`, or the files cannot be written.
    pub fn issue_client(&self, name: &str) -> Result<PathBuf, BoxError> {
        if name.is_empty() || !name.chars().all(|it| it.is_ascii_alphanumeric() || "-_".contains(it)) {
            return Err(format!("'{name}' is no name for a client: use letters, digits, - and _").into());
        }
        self.issue(&format!("client-{name}"), Vec::new(), Role::User(name.into()), 365)
    }

    /// Makes or renews any certificate, in a subdirectory. Returns its path.
    ///
    /// # Errors
    /// A host is not valid, or the files cannot be written.
    pub fn issue(
        &self,
        subdirectory: &str,
        hosts: Vec<String>,
        role: Role,
        days: u32,
    ) -> Result<PathBuf, BoxError> {
        let (mut params, key) = (CertificateParams::new(hosts)?, KeyPair::generate()?);
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if role == Role::Node {
            params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.use_authority_key_identifier_extension = true;
        describe(&mut params, &Owner { cluster: self.cluster.clone(), role }, subdirectory, days)?;
        let (certificate, directory) =
            (params.signed_by(&key, &self.issuer)?, self.directory.join(subdirectory));
        fs::create_dir_all(&directory)?;
        write_file(&directory.join(AUTHORITY_FILE), &self.trusted, false)?;
        write_file(&directory.join(KEY_FILE), key.serialize_pem().as_bytes(), true)?;
        write_file(&directory.join(CERTIFICATE_FILE), certificate.pem().as_bytes(), false)?;
        Ok(directory)
    }
}

impl std::fmt::Debug for Authority {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Authority({})", self.cluster)
    }
}

fn describe(params: &mut CertificateParams, owner: &Owner, subject: &str, days: u32) -> Result<(), BoxError> {
    params.subject_alt_names.push(SanType::URI(owner.to_string().try_into()?));
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, subject);
    let now = rcgen::date_time_ymd(1970, 1, 1) + SystemTime::now().duration_since(UNIX_EPOCH)?;
    (params.not_before, params.not_after) = (now - CLOCK_SKEW, now + DAY * days);
    Ok(())
}

/// Replaces a file as a whole, so that a running node reads no part of it. On Unix, only the owner can read a
/// private one. On Windows, it inherits the permissions of its directory.
///
/// # Errors
/// The file cannot be written.
pub fn write_file(path: &Path, bytes: &[u8], is_private: bool) -> io::Result<()> {
    let new = path.with_extension("new");
    let _ = fs::remove_file(&new);
    let mut options = OpenOptions::new();
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, if is_private { 0o600 } else { 0o644 });
    #[cfg(not(unix))]
    let _ = is_private;
    options.write(true).create_new(true).open(&new)?.write_all(bytes)?;
    fs::rename(new, path)
}
