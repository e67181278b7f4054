//! A node checks its certificate as its peers will: it completes a handshake with itself, in memory.

use std::sync::Arc;

use rustls::{CertificateError, ClientConnection, Connection, ServerConnection};

use super::{AUTHORITY_FILE, CERTIFICATE_FILE, NodeTls, server_name};
use crate::error::Error;

/// Both ends have verified each other after this many round trips.
const ROUND_TRIPS: usize = 2;

impl NodeTls {
    /// Checks that a peer with the same authorities can dial this node at `address`, and accepts its calls.
    pub(super) fn check_as_peer(&self, address: &str) -> Result<(), Error> {
        let name = server_name(address).map_err(Error::setup_from)?;
        let client = ClientConnection::new(Arc::clone(&self.connector), name).map_err(Error::setup_from)?;
        let server = ServerConnection::new(Arc::clone(&self.for_peers)).map_err(Error::setup_from)?;
        let mut client = Connection::from(client);
        let mut server = Connection::from(server);

        for _ in 0..ROUND_TRIPS {
            deliver(&mut client, &mut server, address)?;
            deliver(&mut server, &mut client, address)?;
        }
        Ok(())
    }
}

fn deliver(from: &mut Connection, to: &mut Connection, address: &str) -> Result<(), Error> {
    let mut bytes = Vec::new();
    while from.wants_write() {
        from.write_tls(&mut bytes).map_err(Error::setup_from)?;
    }

    let mut unread = &bytes[..];
    while !unread.is_empty() {
        to.read_tls(&mut unread).map_err(Error::setup_from)?;
        to.process_new_packets().map_err(|error| explain(&error, address))?;
    }
    Ok(())
}

/// Names what the certificate lacks. The text has no timestamp, so that each check gives the same error.
fn explain(error: &rustls::Error, address: &str) -> Error {
    use rustls::Error::InvalidCertificate as Invalid;

    let defect = match error {
        Invalid(CertificateError::InvalidPurposeContext { required, .. }) => format!(
            "lacks the extended key usage for {required}: issue one with both serverAuth and clientAuth"
        ),
        Invalid(CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. }) => {
            format!("is not valid for {address}: issue one with this host among its alternative names")
        }
        Invalid(CertificateError::Expired | CertificateError::ExpiredContext { .. }) => {
            "has expired, by the clock of this host: renew it".into()
        }
        Invalid(CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. }) => {
            "is not valid yet, by the clock of this host".into()
        }
        Invalid(CertificateError::UnknownIssuer | CertificateError::BadSignature) => format!(
            "is not signed by an authority in {AUTHORITY_FILE}: add the authority there on all nodes, or \
             append the intermediate certificates to {CERTIFICATE_FILE}"
        ),
        other => format!("would be refused by the peers: {other}"),
    };
    Error::setup(format!("{CERTIFICATE_FILE} {defect}"))
}
