//! Certificates that nodes accept from their peers, and those that they refuse.

use quorate_tokio::Security;
use quorate_tokio::tls::{self, Certificate, Tls};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, SanType,
};
use std::fs;
use std::path::PathBuf;
use std::time::Duration;
use tempfile::TempDir;
use tokio::net::{TcpListener, TcpStream};

/// An authority, and the certificates that it has signed.
struct Authority {
    directory: TempDir,
    issuer: Issuer<'static, KeyPair>,
    pem: String,
}

impl Authority {
    fn new() -> Self {
        let (mut params, key) = (CertificateParams::default(), KeyPair::generate().expect("a key"));
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, "an authority");
        let pem = params.self_signed(&key).expect("valid").pem();
        Self { directory: TempDir::new().expect("a directory"), issuer: Issuer::new(params, key), pem }
    }

    /// Makes the files of a host. Returns their directory.
    fn issue(&self, name: &str, owner: &str, host: &str, change: impl Fn(&mut CertificateParams)) -> PathBuf {
        let mut params = CertificateParams::new([host.to_owned()]).expect("a host");
        params.subject_alt_names.push(SanType::URI(owner.try_into().expect("a URI")));
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        change(&mut params);
        let key = KeyPair::generate().expect("a key");
        let certificate = params.signed_by(&key, &self.issuer).expect("valid");
        let directory = self.directory.path().join(name);
        fs::create_dir_all(&directory).expect("it is new");
        for (file, content) in
            [("ca.crt", self.pem.clone()), ("tls.crt", certificate.pem()), ("tls.key", key.serialize_pem())]
        {
            fs::write(directory.join(file), content).expect("there is space");
        }
        directory
    }
}

/// Connects a node at 127.0.0.2 to one at 127.0.0.1. Returns the errors of both ends.
async fn connect(from: &Tls, to: &Tls) -> [String; 2] {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address").to_string();
    let dialling = async {
        let socket = TcpStream::connect(&address).await?;
        Security::connect(from, socket, &address).await
    };
    let accepting = async {
        let (socket, _) = listener.accept().await?;
        Security::accept(to, socket).await
    };
    let (dialled, accepted) = tokio::join!(dialling, accepting);
    let accepted = match accepted {
        Ok((_, peer)) if peer.covers("127.0.0.2:7511") => String::new(),
        Ok(_) => "another address".to_owned(),
        Err(error) => error.to_string(),
    };
    [dialled.err().map(|error| error.to_string()).unwrap_or_default(), accepted]
}

#[tokio::test]
async fn node_accepts_only_the_certificate_of_a_peer_at_its_address() {
    let (ours, others) = (Authority::new(), Authority::new());
    let unchanged = |_: &mut CertificateParams| {};
    let expire = |params: &mut CertificateParams| params.not_after = rcgen::date_time_ymd(2020, 1, 1);
    let node = Tls::open(&ours.issue("1", "quorate://a/node", "127.0.0.1", unchanged)).expect("valid");
    for (name, directory, [dialler, acceptor]) in [
        ("peer", ours.issue("2", "quorate://a/node", "127.0.0.2", unchanged), ["", ""]),
        (
            "peer of another cluster",
            ours.issue("cluster", "quorate://b/node", "127.0.0.2", unchanged),
            ["belongs to quorate://a/node, and this node to the cluster 'b'", "belongs to quorate://b/node"],
        ),
        (
            "other node",
            ours.issue("node", "quorate://a/node", "127.0.0.3", unchanged),
            ["", "another address"],
        ),
        (
            "expired",
            ours.issue("expired", "quorate://a/node", "127.0.0.2", expire),
            ["", "certificate of the other end has ended"],
        ),
        (
            "other authority",
            others.issue("2", "quorate://a/node", "127.0.0.2", unchanged),
            ["BadSignature", "DecryptError"],
        ),
    ] {
        let peer = Tls::open(&directory).expect("valid files");
        let [dialled, accepted] = connect(&peer, &node).await;
        assert!(
            accepted.contains(acceptor) && accepted.is_empty() == acceptor.is_empty(),
            "{name}: {accepted}"
        );
        assert!(dialled.contains(dialler) && dialled.is_empty() == dialler.is_empty(), "{name}: {dialled}");
    }
    // The dialling node checks the address, too.
    let misplaced = Tls::open(&ours.issue("9", "quorate://a/node", "127.0.0.9", unchanged)).expect("valid");
    let [refused, _] = connect(&node, &misplaced).await;
    assert!(refused.contains("not valid for name"), "{refused}");
}

#[tokio::test]
async fn certificate_of_a_user_is_not_that_of_a_node() {
    let ours = Authority::new();
    let user = ours.issue("ann", "quorate://a/user/ann", "127.0.0.2", |_| {});
    let refused = Tls::open(&user).expect_err("it is not for a node");
    assert!(refused.contains("belongs to quorate://a/user/ann, and not to a node"), "{refused}");
    // It does not help to use it with another program.
    let node = Tls::open(&ours.issue("1", "quorate://a/node", "127.0.0.1", |_| {})).expect("valid");
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address").to_string();
    let client = async {
        let socket = TcpStream::connect(&address).await.expect("it listens");
        let connector = tokio_rustls::TlsConnector::from(tls::client_config(&user).expect("valid"));
        let _ = connector.connect(tls::server_name(&address).expect("a host"), socket).await;
    };
    let accept = async { Security::accept(&*node, listener.accept().await.expect("a client").0).await.err() };
    let (_, refused) = tokio::join!(client, accept);
    let refused = refused.expect("it is refused").to_string();
    assert_eq!(refused, "the peer has the certificate of user 'ann', and not of a node");
}

#[tokio::test]
async fn new_certificate_is_used_without_a_restart() {
    let ours = Authority::new();
    let files = ours.issue("1", "quorate://a/node", "127.0.0.1", |_| {});
    let (node, peer) =
        (Tls::open(&files).expect("valid"), ours.issue("2", "quorate://a/node", "127.0.0.2", |_| {}));
    let peer = Tls::open(&peer).expect("valid");
    assert_eq!(connect(&peer, &node).await, ["", ""]);
    ours.issue("1", "quorate://a/node", "127.0.0.7", |_| {});
    let replaced = async {
        while connect(&peer, &node).await[0].is_empty() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    crate::nodes::within(replaced).await;
    let written = fs::read(files.join("tls.crt")).expect("it exists");
    assert_eq!(Certificate::read_all(&written).expect("valid")[0].hosts, ["127.0.0.7"]);
}
