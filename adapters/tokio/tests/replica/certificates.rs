//! Certificates that nodes accept from their peers, and those that they refuse.

use quorate_tokio::node::Security;
use quorate_tokio::tls::{self, Certificate, Tls};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, SanType,
};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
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
        Self::expiring_in(4000)
    }

    fn expiring_in(year: i32) -> Self {
        let (mut params, key) = (CertificateParams::default(), KeyPair::generate().expect("a key"));
        params.not_after = rcgen::date_time_ymd(year, 1, 1);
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

/// Opens the files of a node at the host that they name.
fn open(directory: &Path) -> Arc<Tls> {
    let pem = fs::read(directory.join("tls.crt")).expect("it exists");
    let host = &Certificate::read_all(&pem).expect("valid")[0].hosts[0];
    Tls::open(directory, &format!("{host}:7511")).expect("valid")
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
    let node = open(&ours.issue("1", "quorate://a/node", "127.0.0.1", unchanged));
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
            "other authority",
            others.issue("2", "quorate://a/node", "127.0.0.2", unchanged),
            ["BadSignature", "DecryptError"],
        ),
    ] {
        let peer = open(&directory);
        let [dialled, accepted] = connect(&peer, &node);
        assert!(
            accepted.contains(acceptor) && accepted.is_empty() == acceptor.is_empty(),
            "{name}: {accepted}"
        );
        assert!(dialled.contains(dialler) && dialled.is_empty() == dialler.is_empty(), "{name}: {dialled}");
    }
    // The dialling node checks the address, too.
    let misplaced = open(&ours.issue("9", "quorate://a/node", "127.0.0.9", unchanged));
    let [refused, _] = connect(&node, &misplaced);
    assert!(refused.to_string().contains("not valid for name"), "{refused}");

    let refused = refusal(&ours.issue("expired", "quorate://a/node", "127.0.0.2", expire), &node);
    assert!(refused.contains("certificate of the other end has expired"), "{refused}");
}

#[test]
fn node_refuses_its_own_certificate_with_what_it_lacks() {
    use ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};

    let ours = Authority::new();
    let issue =
        |name, change: fn(&mut CertificateParams)| ours.issue(name, "quorate://a/node", "127.0.0.1", change);
    let untrusted = issue("0", |_| {});
    fs::write(untrusted.join("ca.crt"), Authority::new().pem).expect("there is space");

    for (directory, defect) in [
        (issue("1", |it| it.extended_key_usages = vec![ServerAuth]), "usage for client authentication"),
        (issue("2", |it| it.extended_key_usages = vec![ClientAuth]), "usage for server authentication"),
        (issue("3", |it| it.not_after = rcgen::date_time_ymd(2020, 1, 1)), "has expired"),
        (issue("4", |it| it.not_before = rcgen::date_time_ymd(2200, 1, 1)), "is not valid yet"),
        (issue("5", |it| it.subject_alt_names.truncate(1)), "lacks the URI quorate://CLUSTER/node"),
        (ours.issue("6", "quorate://a/node", "127.0.0.2", |_| {}), "is not valid for 127.0.0.1:7511"),
        (untrusted, "is not signed by an authority in ca.crt"),
    ] {
        let refused = Tls::open(&directory, "127.0.0.1:7511").expect_err(defect).to_string();
        assert!(refused.contains(defect), "{refused}");
    }
}

#[test]
fn certificate_of_a_user_is_not_that_of_a_node() {
    let ours = Authority::new();
    let user = ours.issue("ann", "quorate://a/user/ann", "127.0.0.2", |_| {});
    let refused = Tls::open(&user, "127.0.0.2:7511").expect_err("it is not for a node");
    assert!(refused.to_string().contains("belongs to quorate://a/user/ann, and not to a node"), "{refused}");
    // It does not help to use it with another program.
    let node = open(&ours.issue("1", "quorate://a/node", "127.0.0.1", |_| {}));
    assert_eq!(refusal(&user, &node), "the peer has the certificate of user 'ann', and not of a node");
}

/// The error of a node that is dialled by a program which does not check its own certificate.
fn refusal(directory: &Path, node: &Tls) -> String {
    let settings = tls::client_config(directory).expect("valid");
    let host = tls::server_name("127.0.0.1:1");
    let mut client = rustls::ClientConnection::new(settings, host.expect("a host")).expect("valid");
    let mut server = node.accept().expect("valid");
    let exchange = |_| {
        let (mut request, mut answer) = (Vec::new(), Vec::new());
        while client.write_tls(&mut request).expect("there is memory") > 0 {}
        if let Err(refused) = server.decrypt(&request, &mut Vec::new()) {
            return Some(refused);
        }
        server.encrypt(&[], &mut answer);
        client.read_tls(&mut &answer[..]).expect("it is short");
        client.process_new_packets().expect("the node is trusted");
        None
    };
    (0..2).find_map(exchange).expect("it is refused").to_string()
}

#[tokio::test]
async fn new_certificate_is_used_without_a_restart() {
    let ours = Authority::new();
    let files = ours.issue("1", "quorate://a/node", "127.0.0.1", |_| {});
    let node = open(&files);
    let peer = ours.issue("2", "quorate://a/node", "127.0.0.2", |_| {});
    let peer = open(&peer);
    assert_eq!(connect(&peer, &node), ["", ""]);
    assert_eq!(connect(&node, &node), ["", "another address"]);

    let second_host = SanType::IpAddress([127, 0, 0, 2].into());
    ours.issue("1", "quorate://a/node", "127.0.0.1", |it| it.subject_alt_names.push(second_host.clone()));
    let replaced = async {
        while connect(&node, &node) != ["", ""] {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    crate::nodes::within(replaced).await;
    let written = fs::read(files.join("tls.crt")).expect("it exists");
    assert_eq!(Certificate::read_all(&written).expect("valid")[0].hosts, ["127.0.0.1", "127.0.0.2"]);
}

#[tokio::test]
async fn node_is_unhealthy_until_its_certificate_is_renewed() {
    use crate::nodes::{Hosts, List, ready, status_where};
    use quorate::cluster::Problem;

    // A handshake ignores the dates of an authority, so the node starts.
    let expired = Authority::expiring_in(2020);
    let files = expired.issue("1", "quorate://a/node", "127.0.0.1", |_| {});
    let hosts = Hosts::new();
    let node = ready(hosts.unlisted::<List>(0).alone().tls(&files)).await;
    status_where(&node, |status| status.problems == [Problem::CertificateExpired]).await;
    assert!(node.health().await.is_err_and(|error| error.to_string().contains("has expired")));

    let renewed = Authority { directory: expired.directory, ..Authority::new() };
    renewed.issue("1", "quorate://a/node", "127.0.0.1", |_| {});
    status_where(&node, |status| status.problems.is_empty()).await;
    assert_eq!(node.health().await.expect("it serves").health, quorate_tokio::Health::Healthy);
}

#[tokio::test]
async fn node_is_degraded_while_it_refuses_a_renewed_certificate() {
    use crate::nodes::{Hosts, List, within};
    use quorate_tokio::{Health, Replica};

    let ours = Authority::new();
    let files = |at: usize, host| ours.issue(&at.to_string(), "quorate://a/node", host, |_| {});
    let hosts = Hosts::new();
    let started = std::cell::Cell::new(0);
    let nodes =
        hosts.three_with::<List>(|node| node.tls(files(started.replace(started.get() + 1), "127.0.0.1")));
    let nodes = nodes.await;
    let verdict_with = async |node: &Replica<List>, health, reason: &str| loop {
        match node.health().await {
            Ok(verdict) if verdict.health == health && verdict.to_string().contains(reason) => return,
            _ => tokio::time::sleep(Duration::from_millis(50)).await,
        }
    };

    files(1, "127.0.0.2");
    within(verdict_with(&nodes[1], Health::Degraded, "is not valid for 127.0.0.1")).await;
    within(verdict_with(&nodes[0], Health::Degraded, "reports a problem")).await;
    nodes[1].command(1).await.expect("it serves with its old certificate");

    files(1, "127.0.0.1");
    for node in &nodes {
        within(verdict_with(node, Health::Healthy, "")).await;
    }
}
