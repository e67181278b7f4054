//! What a certificate says about its owner.

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use std::fmt;
use std::net::IpAddr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

use crate::error::Error;

const SCHEME: &str = "quorate://";

/// The owner of a certificate, stored as a URI among its subject alternative names: `quorate://CLUSTER/node`,
/// `quorate://CLUSTER/user/NAME`, `quorate://CLUSTER/operator/NAME` or `quorate://CLUSTER/ca`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Owner {
    /// The cluster to which the certificate gives access.
    pub cluster: String,
    /// What the owner does in the cluster.
    pub role: Role,
}

/// What the owner of a certificate does in its cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Role {
    /// Signs the other certificates.
    Authority,
    /// Takes part in the cluster.
    Node,
    /// Sends commands with the permissions of this user.
    User(String),
    /// Administers the cluster. The log names this operator with each change.
    Operator(String),
}

impl Owner {
    /// Parses a URI of the form `quorate://CLUSTER/ROLE`. Returns `None` for any other URI.
    fn parse(uri: &str) -> Option<Self> {
        let (cluster, role) = uri.strip_prefix(SCHEME)?.split_once('/')?;
        let role = match (role, role.split_once('/')) {
            ("ca", _) => Role::Authority,
            ("node", _) => Role::Node,
            (_, Some(("user", name))) if !name.is_empty() => Role::User(name.to_owned()),
            (_, Some(("operator", name))) if !name.is_empty() => Role::Operator(name.to_owned()),
            _ => return None,
        };
        Some(Self { cluster: cluster.to_owned(), role })
    }
}

impl fmt::Display for Owner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{SCHEME}{}/", self.cluster)?;
        match &self.role {
            Role::Authority => f.write_str("ca"),
            Role::Node => f.write_str("node"),
            Role::User(name) => write!(f, "user/{name}"),
            Role::Operator(name) => write!(f, "operator/{name}"),
        }
    }
}

/// The readable part of a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Certificate {
    /// `None` if the certificate was not issued for quorate.
    pub owner: Option<Owner>,
    /// Host names and IP addresses of the owner.
    pub hosts: Vec<String>,
    /// Name of the owner.
    pub subject: String,
    /// Name of the authority that has signed the certificate.
    pub issuer: String,
    /// The time at which the certificate expires.
    pub expires_at: SystemTime,
}

impl Certificate {
    /// Reads all certificates of a file in PEM.
    ///
    /// # Errors
    /// The file has no certificate, or a certificate cannot be parsed.
    pub fn read_all(pem: &[u8]) -> Result<Vec<Self>, Error> {
        let certificates: Vec<_> = CertificateDer::pem_slice_iter(pem)
            .map(|der| Self::read(&der.map_err(Error::setup_from)?))
            .collect::<Result<_, Error>>()?;
        if certificates.is_empty() { Err(Error::setup("no certificate in PEM")) } else { Ok(certificates) }
    }

    /// The time at which the first certificate expires on the path from this one to a trusted authority. If
    /// there are several paths, as while an authority is renewed, the path that lasts longest counts.
    pub(super) fn path_expiry(&self, intermediates: &[Self], authorities: &[Self]) -> SystemTime {
        let latest_named = |certificates: &[Self], name: &str| {
            let named = certificates.iter().filter(|certificate| certificate.subject == name);
            named.max_by_key(|certificate| certificate.expires_at).cloned()
        };

        let mut expires_at = self.expires_at;
        let mut issuer = self.issuer.clone();
        for _ in 0..=intermediates.len() {
            if let Some(authority) = latest_named(authorities, &issuer) {
                return expires_at.min(authority.expires_at);
            }
            let Some(intermediate) = latest_named(intermediates, &issuer) else { break };
            // A certificate is of no use after an intermediate one has expired.
            expires_at = expires_at.min(intermediate.expires_at);
            issuer = intermediate.issuer;
        }
        expires_at
    }

    pub(super) fn read(der: &CertificateDer<'_>) -> Result<Self, Error> {
        let (_, parsed) = X509Certificate::from_der(der).map_err(Error::setup_from)?;
        let names = parsed.subject_alternative_name().map_err(Error::setup_from)?;
        let names = names.map_or(&[][..], |names| &names.value.general_names);
        let owner = names.iter().find_map(|name| match name {
            GeneralName::URI(uri) => Owner::parse(uri),
            _ => None,
        });
        let expiry_seconds = u64::try_from(parsed.validity().not_after.timestamp()).unwrap_or(0);

        Ok(Self {
            owner,
            hosts: names.iter().filter_map(host).collect(),
            subject: parsed.subject().to_string(),
            issuer: parsed.issuer().to_string(),
            expires_at: UNIX_EPOCH + Duration::from_secs(expiry_seconds),
        })
    }
}

/// The DNS name or IP address in a subject alternative name. `None` for other kinds of names.
fn host(name: &GeneralName<'_>) -> Option<String> {
    match name {
        GeneralName::DNSName(name) => Some((*name).to_owned()),
        GeneralName::IPAddress(bytes) => {
            let v4 = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
            let v6 = <[u8; 16]>::try_from(*bytes).map(IpAddr::from);
            v4.or(v6).ok().map(|address| address.to_string())
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn earliest_expiry_on_the_path_counts() {
        let certificate = |subject: &str, issuer: &str, seconds| Certificate {
            owner: None,
            hosts: Vec::new(),
            subject: subject.into(),
            issuer: issuer.into(),
            expires_at: UNIX_EPOCH + Duration::from_secs(seconds),
        };

        for [leaf, lower, upper, root] in [[5, 9, 9, 9], [9, 5, 9, 9], [9, 9, 5, 9], [9, 9, 9, 5]] {
            let intermediates = [certificate("upper", "root", upper), certificate("lower", "upper", lower)];
            let authorities = [
                certificate("retired", "retired", 1),
                certificate("root", "root", 2),
                certificate("root", "root", root),
            ];
            let expiry = certificate("node", "lower", leaf).path_expiry(&intermediates, &authorities);
            assert_eq!(expiry, UNIX_EPOCH + Duration::from_secs(5));
        }
    }

    #[test]
    fn owner_has_this_form() {
        let owner = |role| Owner { cluster: "billing".to_owned(), role };
        for (uri, role) in [
            ("quorate://billing/ca", Role::Authority),
            ("quorate://billing/node", Role::Node),
            ("quorate://billing/operator/ann", Role::Operator("ann".to_owned())),
            ("quorate://billing/user/ann", Role::User("ann".to_owned())),
        ] {
            assert_eq!(Owner::parse(uri), Some(owner(role.clone())));
            assert_eq!(owner(role).to_string(), uri);
        }
        for uri in [
            "https://billing/node",
            "quorate://billing",
            "quorate://billing/user/",
            "quorate://billing/nodes",
        ] {
            assert_eq!(Owner::parse(uri), None, "{uri}");
        }
    }
}
