//! Certificates that nodes accept from their peers, and those that they refuse.

use quorate_tokio::node::Security;
use quorate_tokio::tls::{self, Certificate, Tls};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, SanType,
};
use std::fs;
use std::path::PathBuf;
use std::time::Duration;
use tempfile::TempDir;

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
fn connect(from: &Tls, to: &Tls) -> [String; 2] {
    let mut ends = [from.connect("127.0.0.1:7511").expect("a host"), to.accept().expect("valid")];
    let (mut errors, mut received) = ([String::new(), String::new()], [Vec::new(), Vec::new()]);
    for at in [0, 1].repeat(3) {
        let mut bytes = Vec::new();
        ends[at].encrypt(b"secret", &mut bytes);
        if let Err(error) = ends[1 - at].decrypt(&bytes, &mut received[1 - at])
            && errors[1 - at].is_empty()
        {
            errors[1 - at] = error.to_string();
        }
    }
    let is_accepted = errors.iter().all(String::is_empty);
    assert!(received.iter().all(|plain| plain.starts_with(b"secret") == is_accepted), "{errors:?}");
    if is_accepted && !ends[1].covers("127.0.0.2:7511") {
        errors[1] = "another address".to_owned();
    }
    errors
}

#[test]
fn node_accepts_only_the_certificate_of_a_peer_at_its_address() {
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
            ["CertificateExpired", "certificate of the other end has expired"],
        ),
        (
            "other authority",
            others.issue("2", "quorate://a/node", "127.0.0.2", unchanged),
            ["BadSignature", "DecryptError"],
        ),
    ] {
        let peer = Tls::open(&directory).expect("valid files");
        let [dialled, accepted] = connect(&peer, &node);
        assert!(
            accepted.contains(acceptor) && accepted.is_empty() == acceptor.is_empty(),
            "{name}: {accepted}"
        );
        assert!(dialled.contains(dialler) && dialled.is_empty() == dialler.is_empty(), "{name}: {dialled}");
    }
    // The dialling node checks the address, too.
    let misplaced = Tls::open(&ours.issue("9", "quorate://a/node", "127.0.0.9", unchanged)).expect("valid");
    let [refused, _] = connect(&node, &misplaced);
    assert!(refused.to_string().contains("not valid for name"), "{refused}");
}

#[test]
fn certificate_of_a_user_is_not_that_of_a_node() {
    let ours = Authority::new();
    let user = ours.issue("ann", "quorate://a/user/ann", "127.0.0.2", |_| {});
    let refused = Tls::open(&user).expect_err("it is not for a node");
    assert!(refused.to_string().contains("belongs to quorate://a/user/ann, and not to a node"), "{refused}");
    // It does not help to use it with another program.
    let node = Tls::open(&ours.issue("1", "quorate://a/node", "127.0.0.1", |_| {})).expect("valid");
    let (settings, host) = (tls::client_config(&user).expect("valid"), tls::server_name("127.0.0.1:1"));
    let mut client = rustls::ClientConnection::new(settings, host.expect("a host")).expect("valid");
    let mut server = node.accept().expect("valid");
    let exchange = |_| {
        let (mut request, mut answer) = (Vec::new(), Vec::new());
        while client.write_tls(&mut request).expect("there is memory") > 0 {}
        let refused = server.decrypt(&request, &mut Vec::new()).err();
        server.encrypt(&[], &mut answer);
        client.read_tls(&mut &answer[..]).expect("it is short");
        client.process_new_packets().expect("the node is trusted");
        refused
    };
    let refused = (0..2).find_map(exchange).expect("it is refused").to_string();
    assert_eq!(refused, "the peer has the certificate of user 'ann', and not of a node");
}

#[tokio::test]
async fn new_certificate_is_used_without_a_restart() {
    let ours = Authority::new();
    let files = ours.issue("1", "quorate://a/node", "127.0.0.1", |_| {});
    let (node, peer) =
        (Tls::open(&files).expect("valid"), ours.issue("2", "quorate://a/node", "127.0.0.2", |_| {}));
    let peer = Tls::open(&peer).expect("valid");
    assert_eq!(connect(&peer, &node), ["", ""]);
    ours.issue("1", "quorate://a/node", "127.0.0.7", |_| {});
    let replaced = async {
        while connect(&peer, &node)[0].is_empty() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    crate::nodes::within(replaced).await;
    let written = fs::read(files.join("tls.crt")).expect("it exists");
    assert_eq!(Certificate::read_all(&written).expect("valid")[0].hosts, ["127.0.0.7"]);
}

#[tokio::test]
async fn node_is_unhealthy_until_its_certificate_is_renewed() {
    use crate::nodes::{List, Machines, ready, status_where};
    use quorate::cluster::Problem;

    let authority = Authority::new();
    let issue = |year| {
        authority.issue("1", "quorate://a/node", "127.0.0.1", |params| {
            params.not_after = rcgen::date_time_ymd(year, 1, 1)
        })
    };
    let machines = Machines::new();
    let node = ready(machines.unlisted::<List>(0).alone().tls(issue(2020))).await;
    status_where(&node, |status| status.problems == [Problem::CertificateExpired]).await;
    assert!(node.health().await.is_err_and(|error| error.to_string().contains("has expired")));

    issue(2200);
    status_where(&node, |status| status.problems.is_empty()).await;
    assert_eq!(node.health().await, Ok(()));
}
