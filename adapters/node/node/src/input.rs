//! Addresses, paths and text files, as people type and save them. The builders and the command line share
//! these rules.

use std::net::{Ipv6Addr, SocketAddr};
use std::path::Path;

use crate::error::Error;

/// Checks that `address` is `HOST:PORT`, and returns the port. The host is a name, an IPv4 address, or an
/// IPv6 address in brackets.
///
/// # Errors
/// The address has another form.
pub fn check_address(address: &str) -> Result<u16, Error> {
    if let Ok(address) = address.parse::<SocketAddr>() {
        return Ok(address.port());
    }

    let (host, port) = address.rsplit_once(':').unwrap_or((address, ""));
    let advice = match port.parse() {
        Ok(port) if is_host_name(host) => return Ok(port),
        _ if address.is_empty() => "; a list must not end in a comma",
        _ if address.contains([',', ';', ' ']) => ", without spaces, and each address by itself",
        _ if address.contains('/') => ", and not as a URL",
        _ if host.contains(':') => ", with an IPv6 address in brackets",
        Ok(_) => ", with a host name or a whole IP address",
        Err(_) => "",
    };
    Err(Error::setup(format!(
        "'{}' is not an address: write it as HOST:PORT{advice}",
        address.escape_debug()
    )))
}

/// Returns true for a numeric address with a port, also in a spelling that [`check_address`] finds ambiguous.
/// Stored data may have such an address.
#[must_use]
pub fn is_socket_spelling(address: &str) -> bool {
    let Some((host, port)) = address.rsplit_once(':') else { return false };
    let is_ipv4 = !host.is_empty() && host.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    (is_ipv4 || host.parse::<Ipv6Addr>().is_ok()) && port.parse::<u16>().is_ok()
}

/// Returns true for a name that a resolver looks up. It would instead read `10.1` as `10.0.0.1`, and
/// `10.0.0.010` as `10.0.0.8`.
pub(crate) fn is_host_name(host: &str) -> bool {
    let is_label = |label: &str| {
        !label.is_empty() && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
    };
    let is_numeric = host.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    !is_numeric && host.strip_suffix('.').unwrap_or(host).split('.').all(is_label)
}

/// An address without the spaces that surround it in a list.
pub(crate) fn trimmed(address: impl Into<String>) -> String {
    address.into().trim().to_owned()
}

/// Refuses a path that would name another file than its author means. A `~` is not expanded, because a
/// directory of that name may have data.
///
/// # Errors
/// The path begins with `~`, or has a control character, such as the carriage return of a file of variables.
pub fn check_path(path: &Path) -> Result<(), Error> {
    let path = path.to_string_lossy();
    let message = if path.contains(char::is_control) {
        format!("the path {path:?} has a control character: remove it")
    } else if path.starts_with('~') {
        format!("only a shell expands the ~ in {path}: write the full path, or ./{path} if that is its name")
    } else {
        return Ok(());
    };
    Err(Error::setup(message))
}

/// The reader of text files.
#[cfg(feature = "tls")]
pub mod text {
    use std::fs::File;
    use std::io::{self, ErrorKind, Read};
    use std::path::Path;

    use encoding_rs_io::DecodeReaderBytesBuilder;

    /// Removes a byte order mark, and converts the UTF-16 that follows one to UTF-8. Other bytes pass
    /// unchanged.
    pub fn decode(bytes: impl Read) -> impl Read {
        DecodeReaderBytesBuilder::new().utf8_passthru(true).strip_bom(true).build(bytes)
    }

    /// Reads and [decodes](decode) a file whose comments may have any encoding, as those in PEM.
    ///
    /// # Errors
    /// The file cannot be read. The message names it.
    pub fn read_bytes(path: &Path) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        let read = File::open(path).and_then(|file| decode(file).read_to_end(&mut bytes));
        read.map(|_| bytes).map_err(|error| cannot_read(path, &error))
    }

    /// Reads and [decodes](decode) a file.
    ///
    /// # Errors
    /// The file cannot be read, or has another encoding. The message names it.
    pub fn read(path: &Path) -> io::Result<String> {
        to_string(read_bytes(path)?).map_err(|error| cannot_read(path, &error))
    }

    /// Converts [decoded](decode) bytes.
    ///
    /// # Errors
    /// The bytes are not UTF-8, or have a zero, as UTF-16 without a byte order mark has.
    pub fn to_string(bytes: Vec<u8>) -> io::Result<String> {
        let text = String::from_utf8(bytes).ok().filter(|text| !text.contains('\0'));
        text.ok_or_else(|| {
            io::Error::new(ErrorKind::InvalidData, "it is not text in UTF-8; save it as UTF-8")
        })
    }

    fn cannot_read(path: &Path, error: &io::Error) -> io::Error {
        io::Error::new(error.kind(), format!("cannot read {}: {error}", path.display()))
    }
}
