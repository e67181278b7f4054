//! `quorate init` and `quorate join` prepare the data directory of a node. A node that joins looks up its
//! cluster first.

use crate::cli::admin::Admin;
use crate::cli::arguments::{InitArgs, JoinArgs, NodeArgs};
use crate::cli::client::{Client, Protocol, REQUEST_TIMEOUT, is_refusal, text, with_timeout};
use crate::cli::endpoint::{DEFAULT_ENDPOINT, Endpoint, is_loopback, only_node};
use crate::cli::error::BoxError;
use crate::cli::node::settings::{JoinSettings, NodeSettings, SETTINGS_FILE};
use crate::cli::output::Output;
use crate::cli::terminal::spinner;
use futures_util::future::join_all;
use quorate::cluster::{Identity, IdentityFile, Operation};
use quorate::{ClusterId, NodeId};
use quorate_frontend::SeedNodes;
use quorate_node::admin::Request;
use quorate_node::backup::start_at_clock;
use quorate_node::{IDENTITY_FILE, read_identity};
use quorate_server::create_node;
use serde::de::DeserializeOwned;
use serde_json::json;
use std::io;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

/// Time for which `init` waits for a node that is still starting.
const START_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Bootstraps a new cluster, on a running node or in a directory.
pub(crate) async fn init(InitArgs { addresses, node, output }: InitArgs) -> Result<(), BoxError> {
    if addresses.connect.is_empty() {
        return init_directory(&node, output);
    }

    let endpoints = addresses.resolve(DEFAULT_ENDPOINT, node.security.tls.as_deref())?;
    init_running(only_node(&endpoints)?, output).await
}

async fn init_running(endpoint: &Endpoint, output: Output) -> Result<(), BoxError> {
    let progress = spinner("waiting for the node");
    let started = Instant::now();
    let mut admin = loop {
        match Admin::connect(endpoint).await {
            Err(error) if error.is_unanswered() && started.elapsed() < START_TIMEOUT => {}
            connected => break connected?,
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    };

    admin.change(&Request::Change(Operation::Init)).await?;
    drop(progress);

    let text = "the cluster is initialized; it serves once a majority of its seed nodes has joined";
    output.print(text, &json!({ "address": admin.endpoint.address }));
    Ok(())
}

fn init_directory(node: &NodeArgs, output: Output) -> Result<(), BoxError> {
    check_unused(&node.data)?;
    // The settings come first, so that an interruption leaves no node that has forgotten its password.
    NodeSettings::prepared(node)?.store(&node.data)?;

    let id = NodeId::new(1);
    let nodes = [(id, node.peer_address.clone())].into();
    let identity = Identity::first(new_cluster_id(), id, &nodes, quorate_kv::VERSION);
    create_node(&node.data, start_at_clock(identity, unix_time()))?;

    let data = node.data.display().to_string();
    output.print(
        format!(
            "node 1 is prepared; start it with its usual options, or alone with:\n\
             quorate serve --data {data}"
        ),
        &json!({ "id": id, "data": data }),
    );
    Ok(())
}

/// Prepares a node that joins a running cluster at its start.
pub(crate) async fn join(JoinArgs { contacts, options, node, output }: JoinArgs) -> Result<(), BoxError> {
    check_unused(&node.data)?;

    let join = JoinSettings { contacts, options };
    let settings = NodeSettings::prepared(&node)?;
    if let Lookup::Unanswered(errors) = look_up_as_new(&join, &settings).await? {
        return Err(format!("cannot join: {errors}").into());
    }

    NodeSettings { join: Some(join), ..settings }.store(&node.data)?;

    let data = node.data.display().to_string();
    output.print(
        format!("the node is prepared; it gets its ID when you start it with:\nquorate serve --data {data}"),
        &json!({ "data": data }),
    );
    Ok(())
}

/// The result of asking the contacts of a joining node for their cluster.
pub(crate) enum Lookup<T = SeedNodes> {
    Found(T),
    /// No contact has answered, but a later attempt may succeed. Contains the error of each contact.
    Unanswered(String),
}

/// Asks the contacts of a joining node for their cluster, one after the other.
///
/// # Errors
/// A contact has refused, and another attempt would not help.
pub(crate) async fn look_up(join: &JoinSettings, settings: &NodeSettings) -> Result<Lookup, BoxError> {
    let NodeSettings { peer_address, security, insecure, .. } = settings;
    check_contacts(join, peer_address)?;

    let mut errors = Vec::new();
    let mut is_refused = false;
    for contact in &join.contacts {
        match ask_for_seeds(&security.contact(contact, *insecure)?).await {
            Ok(seeds) => return Ok(Lookup::Found(seeds)),
            Err(error) => {
                is_refused |= is_refusal(&error);
                errors.push(format!("{contact}: {error}"));
            }
        }
    }

    let errors = errors.join("; ");
    if is_refused { Err(format!("cannot join: {errors}").into()) } else { Ok(Lookup::Unanswered(errors)) }
}

/// Refuses a contact that could not reach the joining node at `peer_address`.
pub(crate) fn check_contacts(join: &JoinSettings, peer_address: &str) -> Result<(), String> {
    match join.contacts.iter().find(|contact| !is_loopback(contact)) {
        Some(contact) if is_loopback(peer_address) => Err(format!(
            "cannot join: the node at {contact} cannot reach this one at {peer_address}; \
             add --peer-address HOST:PORT with an address that it can reach"
        )),
        Some(_) | None => Ok(()),
    }
}

/// As [`look_up`], for a node without data. Also returns the ID of the member that the node replaces.
pub(crate) async fn look_up_as_new(
    join: &JoinSettings,
    settings: &NodeSettings,
) -> Result<Lookup<(SeedNodes, Option<NodeId>)>, BoxError> {
    let seeds = match look_up(join, settings).await? {
        Lookup::Found(seeds) => seeds,
        Lookup::Unanswered(errors) => return Ok(Lookup::Unanswered(errors)),
    };
    let Some(name) = &join.options.replace else {
        return Ok(Lookup::Found((seeds, join.options.replace_id)));
    };

    let contacts = join.contacts.iter().map(|contact| settings.security.contact(contact, settings.insecure));
    let contacts: Vec<_> = contacts.collect::<Result<_, _>>()?;
    let members = match async { Admin::connect_any(&contacts).await?.members().await }.await {
        Ok(members) => members,
        Err(error) => return Ok(Lookup::Unanswered(error.to_string())),
    };

    // A member at the own address has lost its disk. The option is left over from its first start, and may
    // name a host that has joined since.
    if members.iter().any(|member| !member.removed && member.peer_address == settings.peer_address) {
        return Ok(Lookup::Found((seeds, None)));
    }

    let replaced = name.find(&members).map_err(|error| format!("--replace: {error}"))?;
    Ok(Lookup::Found((seeds, Some(NodeId::new(replaced.id)))))
}

/// The peer addresses of any further clusters that answer at the contacts, besides the one that was `found`.
pub(crate) async fn look_up_rivals(
    join: &JoinSettings,
    settings: &NodeSettings,
    found: ClusterId,
) -> Vec<String> {
    let answers = join.contacts.iter().map(async |contact| {
        let contact = settings.security.contact(contact, settings.insecure).ok()?;
        with_timeout(REQUEST_TIMEOUT, ask_for_seeds(&contact)).await.ok()
    });
    let rivals = join_all(answers).await.into_iter().flatten().filter(|seeds| seeds.cluster != found);
    rivals.flat_map(|seeds| seeds.peers).collect()
}

async fn ask_for_seeds(contact: &Endpoint) -> io::Result<SeedNodes> {
    let (mut client, protocol) = Client::connect_as_operator(contact).await?;
    if protocol != Protocol::Redis {
        return Err(io::Error::other("this is a replica of the library; name a node of the lock server"));
    }

    let reply = with_timeout(REQUEST_TIMEOUT, client.checked_request(&["QUORATE.JOIN"])).await?;
    let seeds = text(&reply).and_then(|text| serde_json::from_str(&text).ok());
    seeds.ok_or_else(|| io::Error::other("unexpected reply; is this a quorate node?"))
}

/// The identity of the node in a data directory. `None` unless the identity file exists and describes a
/// cluster member. Fails if the directory has another format.
pub(crate) fn stored_identity(data: &Path) -> Result<Option<Identity>, BoxError> {
    if let Err(error @ quorate_disk::Error::Version { .. }) = quorate_disk::owner(data) {
        return Err(error.into());
    }

    match read_identity(data)? {
        Some(IdentityFile::Member(identity)) => Ok(Some(identity)),
        _ => Ok(None),
    }
}

/// Refuses a directory with the data of a node.
pub(crate) fn check_unused(data: &Path) -> Result<(), BoxError> {
    check_no_foreign_file(data)?;
    let owner = match stored_identity(data)? {
        Some(identity) => Some(identity.id.get()),
        None if data.is_dir() => quorate_disk::owner(data)?.map(|owner| owner.node),
        None => None,
    };
    let Some(owner) = owner else { return Ok(()) };

    let data = data.display();
    Err(format!(
        "{data} has the data of node {owner}; start it with `quorate serve --data {data}`, or choose \
         another --data"
    )
    .into())
}

/// Refuses a directory in which a node would overwrite a file of another program, or miss restored data.
pub(crate) fn check_no_foreign_file(data: &Path) -> Result<(), BoxError> {
    if data.is_dir()
        && let Some(application) = quorate_node::replica::offline::application_of(data)?
    {
        let data = data.display();
        return Err(
            format!("{data} belongs to the application '{application}'; choose another --data").into()
        );
    }

    check_not_foreign::<IdentityFile>(data, IDENTITY_FILE)?;
    Ok(check_not_foreign::<NodeSettings>(data, SETTINGS_FILE)?)
}

/// Fails if the file `name` belongs to another program.
///
/// A file that does not parse as `T` is either foreign, or a damaged file of the node. The file is assumed to
/// be the node's if the directory also has a log, or the spare file that [`quorate_disk::replace_file`]
/// leaves.
fn check_not_foreign<T: DeserializeOwned>(data: &Path, name: &str) -> Result<(), quorate_disk::Error> {
    let file = data.join(name);
    let is_unparsable = |bytes: Vec<u8>| !bytes.is_empty() && serde_json::from_slice::<T>(&bytes).is_err();
    let is_foreign = std::fs::read(&file).is_ok_and(is_unparsable)
        && !data.join(format!("{name}.new")).exists()
        && matches!(quorate_disk::owner(data), Ok(None));
    if is_foreign { Err(quorate_disk::Error::ForeignFile { file }) } else { Ok(()) }
}

pub(crate) fn new_cluster_id() -> ClusterId {
    ClusterId::new(getrandom::u64().expect("the operating system has random numbers"))
}

pub(crate) fn unix_time() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
}
