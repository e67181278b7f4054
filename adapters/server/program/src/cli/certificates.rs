//! `quorate certificates`: issues the certificates of a cluster and shows when they expire.
//!
//! The directory of an authority has its `ca.crt` and `ca.key`, and for each node and user a subdirectory
//! with the files for `--tls`. The first certificate in `ca.crt` belongs to the authority that signs. While
//! an authority is being replaced, the certificate of the old authority comes second.

use crate::cli::arguments::certificates::{CertificatesArgs, CertificatesCommand, name};
use crate::cli::error::BoxError;
use crate::cli::escape::escape;
use crate::cli::output::{Format, Output};
use pem::{EncodeConfig, LineEnding, Pem};
use quorate_disk::exists;
use quorate_node::input::text;
use quorate_tokio::tls::{
    AUTHORITY_FILE, Authority, CERTIFICATE_FILE, Certificate, RENEWAL_TIME, Role, write_file,
};
use serde::Serialize;
use serde_json::json;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;

const DAY: Duration = Duration::from_secs(86_400);
const EXPIRES_SOON_STATUS: u8 = 3;

/// A certificate, as one line in the output of `quorate certificates`.
#[derive(Debug, Serialize)]
struct ListedCertificate {
    file: PathBuf,
    owner: String,
    hosts: Vec<String>,
    issuer: String,
    /// Seconds since 1970.
    expires_at: u64,
    days_left: u64,
}

struct CertificateRequest {
    subdirectory: String,
    hosts: Vec<String>,
    role: Role,
}

pub(crate) fn run(
    CertificatesArgs { command, dir, output }: &CertificatesArgs,
) -> Result<ExitCode, BoxError> {
    let copy = format!("copy each {AUTHORITY_FILE} to its node or client");
    match command {
        None => return list(dir, *output),
        Some(CertificatesCommand::Issue { nodes, user, operator, days, cluster }) => {
            let paths = issue(dir, nodes, user, operator, *days, cluster)?;
            let lines = Vec::from_iter(paths.iter().map(|path| format!("{path}: for {days} days")));
            output.print(lines.join("\n"), &json!({ "issued": paths, "days": days }));
        }
        Some(CertificatesCommand::AddCa) => {
            add_authority(dir)?;
            output.print(copy + "; then `quorate certificates issue`", &json!({ "changed": AUTHORITY_FILE }));
        }
        Some(CertificatesCommand::RemoveOldCa) => {
            remove_old_authority(dir)?;
            output.print(copy, &json!({ "changed": AUTHORITY_FILE }));
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Issues a certificate for each of the nodes, users and operators. If all lists are empty, renews all
/// existing certificates. Returns their directories.
fn issue(
    dir: &Path,
    nodes: &[String],
    users: &[String],
    operators: &[String],
    days: u32,
    cluster: &str,
) -> Result<Vec<String>, BoxError> {
    let mut requests = Vec::new();
    for node in nodes {
        let hosts: Vec<_> = node.split(',').map(str::to_owned).collect();
        let subdirectory = name(&hosts[0].replace(':', "-"))?;
        requests.push(CertificateRequest { subdirectory, hosts, role: Role::Node });
    }
    for user in users {
        let user = name(user)?;
        requests.push(CertificateRequest {
            subdirectory: format!("user-{user}"),
            hosts: Vec::new(),
            role: Role::User(user),
        });
    }
    for operator in operators {
        let operator = name(operator)?;
        requests.push(CertificateRequest {
            subdirectory: format!("operator-{operator}"),
            hosts: Vec::new(),
            role: Role::Operator(operator),
        });
    }

    // Without names, renew all existing certificates.
    if requests.is_empty() && exists(dir)? {
        for (subdirectory, certificate) in issued(dir)? {
            let role =
                certificate.owner.map(|owner| owner.role).ok_or("a certificate was not made by quorate")?;
            // The first release has issued certificates with the spaces and the empty items of a list.
            let hosts = certificate.hosts.iter().map(|host| host.trim()).filter(|host| !host.is_empty());
            requests.push(CertificateRequest {
                subdirectory,
                hosts: hosts.map(String::from).collect(),
                role,
            });
        }
    }
    if requests.is_empty() {
        return Err(
            "name the hosts of the nodes, such as `quorate certificates issue host1 host2 host3`".into()
        );
    }

    let authority = Authority::open(dir, cluster)?;
    for CertificateRequest { subdirectory, role, .. } in &requests {
        authority.check_subdirectory(subdirectory, role)?;
    }

    let mut paths = Vec::new();
    for CertificateRequest { subdirectory, hosts, role } in requests {
        let path = authority.issue(&subdirectory, hosts, role, days)?;
        paths.push(path.display().to_string());
    }
    Ok(paths)
}

/// Creates a new certificate authority, and writes the new and the old authority certificates into each
/// `ca.crt`.
fn add_authority(dir: &Path) -> Result<(), BoxError> {
    let old_authorities = read(dir, AUTHORITY_FILE)?;
    let owner = Certificate::read_all(&old_authorities)?.swap_remove(0).owner;
    let cluster = owner.ok_or("the authority was not made by quorate")?.cluster;

    // The old key stays unless all subdirectories can be read, and may be changed.
    let is_foreign =
        |certificate: &Certificate| certificate.owner.as_ref().is_none_or(|owner| owner.cluster != cluster);
    if let Some((name, _)) = issued(dir)?.iter().find(|(_, certificate)| is_foreign(certificate)) {
        let path = dir.join(name);
        return Err(
            format!("{} has the certificate of another owner; move it away first", path.display()).into()
        );
    }

    let mut authorities = Authority::replace_key(dir, &cluster)?;
    authorities.extend(old_authorities);
    distribute(dir, &authorities)
}

/// Removes the old authority from each `ca.crt`. Fails while any issued certificate is still signed by the
/// old authority.
fn remove_old_authority(dir: &Path) -> Result<(), BoxError> {
    let authorities = read(dir, AUTHORITY_FILE)?;
    let newest = Certificate::read_all(&authorities)?.swap_remove(0);
    let outdated = issued(dir)?.into_iter().find(|(_, certificate)| certificate.issuer != newest.subject);
    if let Some((name, _)) = outdated {
        return Err(format!(
            "the certificate in {} is from the old authority; call `quorate certificates issue`, and copy \
             the new ones first",
            dir.join(name).display()
        )
        .into());
    }

    // Keep only the first certificate, which belongs to the new authority.
    let newest = CertificateDer::from_pem_slice(&authorities)?;
    let config = EncodeConfig::new().set_line_ending(LineEnding::LF);
    distribute(dir, pem::encode_config(&Pem::new("CERTIFICATE", newest.to_vec()), config).as_bytes())
}

/// Writes the certificates of the authorities into the directory and all its subdirectories.
fn distribute(dir: &Path, authorities: &[u8]) -> Result<(), BoxError> {
    let is_private = false;
    for (subdirectory, _) in issued(dir)? {
        write_file(&dir.join(subdirectory).join(AUTHORITY_FILE), authorities, is_private)?;
    }
    Ok(write_file(&dir.join(AUTHORITY_FILE), authorities, is_private)?)
}

/// The subdirectories of nodes and users, with their certificates.
fn issued(dir: &Path) -> Result<Vec<(String, Certificate)>, BoxError> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).map_err(|error| format!("{}: {error}", dir.display()))? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if name != "lost+found" && exists(&dir.join(&name).join(CERTIFICATE_FILE))? {
            let certificate =
                Certificate::read_all(&read(&dir.join(&name), CERTIFICATE_FILE)?)?.swap_remove(0);
            found.push((name, certificate));
        }
    }

    found.sort_by(|(left, _), (right, _)| left.cmp(right));
    Ok(found)
}

/// Prints all certificates in a directory with their expiry dates. The exit code tells whether a certificate
/// expires soon.
fn list(dir: &Path, output: Output) -> Result<ExitCode, BoxError> {
    let now = SystemTime::now();
    let line = |file: PathBuf, certificate: Certificate| ListedCertificate {
        file,
        owner: certificate.owner.map_or(certificate.subject, |owner| owner.to_string()),
        hosts: certificate.hosts,
        issuer: certificate.issuer,
        expires_at: certificate.expires_at.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs(),
        days_left: certificate.expires_at.duration_since(now).unwrap_or_default().as_secs() / DAY.as_secs(),
    };

    let mut lines = Vec::new();
    for file in [AUTHORITY_FILE, CERTIFICATE_FILE].into_iter().filter(|file| dir.join(file).exists()) {
        let certificates = Certificate::read_all(&read(dir, file)?)?;
        lines.extend(certificates.into_iter().map(|certificate| line(file.into(), certificate)));
    }
    for (name, certificate) in issued(dir)? {
        lines.push(line(Path::new(&name).join(CERTIFICATE_FILE), certificate));
    }

    match output.format {
        Format::Json => println!("{}", serde_json::to_string(&lines)?),
        Format::Table => {
            println!("{:<28}  {:<10}  {:>9}  owner", "file", "expires", "days left");
            for ListedCertificate { file, owner, hosts, expires_at, days_left, .. } in &lines {
                let expiry = humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(*expires_at))
                    .to_string();
                let owner = escape(format!("{owner} {}", hosts.join(" ")));
                println!("{:<28}  {}  {days_left:>9}  {owner}", escape(file.display()), &expiry[..10]);
            }
        }
    }

    let expires_soon = lines.iter().any(|line| line.days_left < RENEWAL_TIME.as_secs() / DAY.as_secs());
    Ok(if expires_soon { ExitCode::from(EXPIRES_SOON_STATUS) } else { ExitCode::SUCCESS })
}

fn read(dir: &Path, file: &str) -> Result<Vec<u8>, String> {
    text::read_bytes(&dir.join(file)).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_tokio::tls::{KEY_FILE, Owner};
    use std::os::unix::fs::PermissionsExt;
    use tempfile::TempDir;

    #[test]
    fn files_of_another_owner_are_not_replaced() {
        let directory = TempDir::new().expect("a directory");
        let dir = directory.path();
        let issue_nodes = |dir: &Path, hosts: &[&str]| {
            issue(dir, &Vec::from_iter(hosts.iter().map(|host| (*host).to_owned())), &[], &[], 90, "billing")
        };
        issue(dir, &[], &["ann".to_owned()], &[], 90, "billing").expect("it is new");
        issue_nodes(&dir.join("staging"), &["host"]).expect("another authority");
        fs::create_dir(dir.join("web"))
            .and_then(|()| fs::write(dir.join("web").join(KEY_FILE), "key"))
            .expect("new");

        for (name, file) in [("user-ann", KEY_FILE), ("staging", AUTHORITY_FILE), ("web", KEY_FILE)] {
            let before = read(&dir.join(name), file);
            let refusal = issue_nodes(dir, &["first", name]).expect_err(name).to_string();
            assert!(refusal.contains("another owner"), "{refusal}");
            assert_eq!(read(&dir.join(name), file), before);
            assert!(!dir.join("first").exists());
        }

        let refusal = issue_nodes(dir, &["first", "ca.key"]).expect_err("it is a file").to_string();
        assert!(refusal.contains("ca.key is a file") && !dir.join("first").exists(), "{refusal}");

        assert!(issue_nodes(&dir.join("new"), &[]).is_err());
        assert!(!dir.join("new").exists(), "a refused command creates no authority");
    }

    #[test]
    fn authority_is_replaced_without_a_moment_in_which_a_certificate_is_unknown() {
        let directory = TempDir::new().expect("a directory");
        let dir = directory.path();
        let issuers = || {
            let issued = issued(dir).expect("valid certificates");
            issued.into_iter().map(|(name, one)| (name, one.issuer)).collect::<Vec<_>>()
        };
        let authorities = |name: &str| {
            let known = Certificate::read_all(&read(&dir.join(name), AUTHORITY_FILE).expect("it was made"));
            known.expect("valid").into_iter().map(|one| one.subject).collect::<Vec<_>>()
        };
        issue(dir, &["host,10.0.0.1".to_owned()], &["ann".to_owned()], &[], 90, "billing")
            .expect("it is new");
        let [old] = &authorities("host")[..] else { panic!("one authority") };
        let both = |issuer: &str| ["host", "user-ann"].map(|name| (name.to_owned(), issuer.to_owned()));
        assert_eq!(issuers(), both(old));

        let arguments = |command| CertificatesArgs {
            command: Some(command),
            dir: dir.to_owned(),
            output: Output { format: Format::Table },
        };
        assert_eq!(run(&arguments(CertificatesCommand::AddCa)).expect("it can sign"), ExitCode::SUCCESS);
        let [new, kept] = &authorities("user-ann")[..] else { panic!("two authorities") };
        assert!(kept == old && new != old);
        assert!(remove_old_authority(dir).is_err(), "its certificates are still in use");
        issue(dir, &[], &[], &[], 90, "").expect("all are known");
        assert_eq!(issuers(), both(new));
        remove_old_authority(dir).expect("no certificate needs it");
        assert_eq!(authorities("host"), std::slice::from_ref(new));

        let certificate = Certificate::read_all(&read(&dir.join("host"), CERTIFICATE_FILE).expect("a file"));
        let certificate = &certificate.expect("valid")[0];
        assert_eq!(
            certificate.owner.as_ref().map(Owner::to_string).as_deref(),
            Some("quorate://billing/node")
        );
        assert_eq!(certificate.hosts, ["host", "10.0.0.1"]);
        let key = fs::metadata(dir.join("host").join(KEY_FILE)).expect("a file");
        assert_eq!(key.permissions().mode() & 0o777, 0o600);
    }
}
