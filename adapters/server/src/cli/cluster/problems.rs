//! `quorate explain`: problems that need an operator, by the codes that log lines and alerts name.

use crate::cli::arguments::{ExplainArgs, Output};
use serde::Serialize;

/// A condition that needs an operator.
#[derive(Clone, Copy, Debug, Serialize)]
struct Problem {
    code: &'static str,
    /// Its alert in `monitoring/alerts.yml`, or empty.
    alert: &'static str,
    summary: &'static str,
    cause: &'static str,
    remedy: &'static str,
}

/// All problems, as docs/server/guides/operations.md lists them.
#[rustfmt::skip]
static PROBLEMS: &[Problem] = &[
    problem("Q101", "QuorateNoMajority", "A group has no majority", "Half of its voters or more are down, cannot reach each other, or have disks that hang. Its keys and locks cannot be used.", "`quorate status` names the nodes that do not answer: start them, or repair the network. If a majority of the disks is lost for good, see `quorate recover --help`."),
    problem("Q102", "QuorateNodeSilent", "A node does not answer the others", "It is down, overloaded or cut off.", "Start it. To replace it by a new machine, run `quorate join HOST:PORT --replace N --data DIR --listen HOST:PORT --peer-address HOST:PORT` there, with the addresses of that machine, and then the command that it prints."),
    problem("Q103", "QuorateNodeBehind", "A node does not catch up", "It has missed log entries for ten minutes. Its disk or network is slower than the writes.", "Compare `quorate_disk_sync_seconds` of the nodes, and replace the slow one by a node with a faster disk, as for Q102."),
    problem("Q104", "QuorateLeadersChange", "Leaders change often", "Heartbeats arrive late: processors, disks or the network are overloaded.", "Find the cause in `quorate_disk_sync_seconds` and `quorate_peer_round_trip_seconds`. `quorate plan` estimates what your load needs."),
    problem("Q105", "QuorateCommitsSlow", "Writes take long", "One in a hundred takes more than 250 ms. A disk, the network or a processor is overloaded.", "As for Q104."),
    problem("Q106", "QuorateNetworkSlow", "The network between the nodes is slow", "One in ten round trips takes more than 150 ms.", "Put the nodes closer together, or find out what uses the network or the processor of the peer."),
    problem("Q107", "QuorateRequestsUnconfirmed", "Clients get the error CLUSTERDOWN", "No majority confirmed their requests in time. The writes may have taken effect.", "If `quorate status` shows a leader for each group, as for Q104. If not, as for Q101."),
    problem("Q108", "", "A node waits for its cluster", "It has no data. Not all nodes in `--cluster` run yet, no member has answered it, the cluster has no majority, or only a cluster that it does not list calls it.", "The log line says what it waits for. A cluster of fewer than three nodes begins with `quorate init`."),
    problem("Q201", "QuorateDiskAlmostFull", "A disk is almost full", "The next snapshots may not fit.", "Delete keys, or free space on the disk that `quorate status` names."),
    problem("Q202", "QuorateDataRefused", "Writes that add data are refused", "The voters that run and have space on their disks are no majority. Deletes, and renewals and releases of locks, go on.", "As for Q201. Writes are accepted again within a second."),
    problem("Q203", "QuorateDiskSlow", "A disk is slow", "Syncs take longer than half a second. Each write waits for one.", "Find out what else uses the disk, or replace the node by one with another disk, as for Q102."),
    problem("Q204", "", "A disk is full", "The node stores nothing. The others go on, if they are a majority.", "Free space on the disk. The node goes on by itself."),
    problem("Q205", "", "A node stopped by itself", "Its storage failed, or its cluster does not take it. The log line says which.", "Do what the log line says, and start it again. If its disk has failed, replace the node as for Q102."),
    problem("Q206", "QuorateKeyspaceAlmostFull", "A group has almost as much data as it may have", "More than 80 % of the limit for keys and values is used.", "Delete keys or let them expire: `redis-cli --scan` lists them."),
    problem("Q207", "", "A snapshot is refused, or its transfer begins again", "A state that cannot be loaded from its own encoding replaces no log, and the node refuses commands once that is full. A transfer begins again if the writes meanwhile exceed `--log-on-disk`, or almost fill the disk.", "The log line names the cause. Correct the encoding or raise the limit, and restart the node, or free space: nothing is lost."),
    problem("Q208", "", "A resource fails", "A program that uses two-phase commit of the library cannot commit, abort or list the transactions of its database. They keep their locks.", "Repair the database. The node repeats its calls, and nothing is lost."),
    problem("Q209", "", "A transaction stays prepared", "A program that uses two-phase commit of the library has lost the log with its decision, or shuts down before it has finished. Or a database has lost the transaction.", "Start all nodes. Then list it with `in_doubt`, look what the databases have done, and `resolve` it."),
    problem("Q301", "", "A node cannot connect to another one", "That one is down, or one of them has a wrong address or certificate.", "If it runs, compare the addresses in `quorate members` with those on which the nodes listen."),
    problem("Q302", "", "A node received malformed messages", "The network or the memory of a machine damages data, or another program connects to the port for peers.", "Find the machine by the address in the log, and test its memory and network card."),
    problem("Q303", "", "A node cannot accept connections", "It has no more file descriptors or memory.", "Raise the limit of open files (`ulimit -n`, or `LimitNOFILE=` in systemd), and restart the node."),
    problem("Q304", "QuorateCertificateEnds", "A certificate ends soon", "The node and its peers refuse it after its last day.", "Run `quorate certificates issue`, and copy the new files to the node. It uses them without a restart."),
    problem("Q305", "", "New certificates or a new password cannot be used", "A file is incomplete, or the certificate is not that of a node. The node goes on with the old ones.", "Correct the file that the log line names."),
    problem("Q306", "", "A message to another node is dropped", "It is larger than a frame, or cannot be encoded. The other node does not catch up.", "Change the limit that the log line names on all nodes."),
    problem("Q401", "", "A node has lost data", "Its data directory is empty or an old copy, or its disk did not keep what it had confirmed.", "It copies the data of the others by itself, if they are a majority. If it happens again, replace its disk."),
    problem("Q402", "QuorateDataDiffer", "Nodes have different data", "The memory or the disk of one has failed, or a majority has lost data that one node still has.", "`quorate status` names them. A node that differs from a majority replaces its data by itself. Otherwise run `quorate members remove N` for the one that you trust less, and let it join again."),
    problem("Q403", "", "A transaction took effect in part", "`quorate transactions force` decided otherwise than its commit group.", "Repair its keys by hand. The log line names the transaction and the group."),
    problem("Q404", "", "Two clusters have met", "A node of another cluster runs at the address of a member, or has this one as a peer. Or copies of the data directories have run. Each cluster has its own data and locks.", "`quorate status` names the address. Stop the nodes of the cluster that should not exist, and empty their directories: they join the other one. If both should exist, correct their peer addresses."),
    problem("Q405", "QuorateTransactionInDoubt", "A transaction stays in doubt", "A group that takes part has no majority. The keys of the transaction are locked.", "As for Q101. Only if a group is lost for good, run `quorate transactions force`."),
    problem("Q406", "", "A node does not know a right of a user", "A later release has set it. The user cannot log in to this node.", "Upgrade the node."),
    problem("Q407", "", "A login failed", "A program has an old password, or somebody guesses passwords.", "Find the client by its address in the log line, or with `ACL LOG`."),
    problem("Q408", "", "The list of users is damaged", "A later release has written it, or the memory of a machine has failed. Nobody can log in to the node.", "Upgrade the node if others run a later release. Otherwise restore a backup."),
    problem("Q409", "", "A node is too old for its cluster", "It went back to its previous release after the upgrade was finished. It takes no part, and stops once its own data say so.", "Start it with the release that the other nodes run."),
    problem("Q410", "", "A saga was removed before its end", "It belongs to a tenant and did not end in 30 days, or an administrator deleted it.", "The log line names the queues of the steps that may have taken effect. Complete or undo them by hand."),
    problem("Q501", "QuorateConnectionsRefused", "Clients are refused", "The limit of connections is reached.", "Close idle connections, or raise `--connections` and the limit of open files (`ulimit -n`)."),
    problem("Q502", "QuorateLockWaitLong", "A client waits long for a lock", "The holder does not release it, and renews its session.", "The status page and `quorate_lock_waiters` show where. Stop the holder; its lock is free when its lease expires."),
    problem("Q503", "QuorateLockSessionsExpire", "Clients lose their locks", "They stop without closing their sessions, or do not renew them in time.", "Look for crashes and long pauses of the clients, or give them a longer lease (`quorate lock --ttl`)."),
];

const fn problem(
    code: &'static str,
    alert: &'static str,
    summary: &'static str,
    cause: &'static str,
    remedy: &'static str,
) -> Problem {
    Problem { code, alert, summary, cause, remedy }
}

/// Explains a code, or lists all of them.
pub(crate) fn explain(arguments: &ExplainArgs) -> Result<(), String> {
    let ExplainArgs { code, output } = arguments;
    let is_asked = |problem: &&Problem| {
        let names = [problem.code, problem.alert];
        code.as_ref().is_none_or(|code| names.iter().any(|name| code.eq_ignore_ascii_case(name)))
    };
    let found: Vec<_> = PROBLEMS.iter().filter(is_asked).collect();
    match (output, &found[..]) {
        (_, []) => return Err("unknown code; `quorate explain` lists all codes".to_owned()),
        (Some(Output::Json), _) => println!("{}", serde_json::json!(found)),
        (None, [Problem { code, summary, cause, remedy, .. }]) => {
            println!("{code}: {summary}\n\nCause:      {cause}\nWhat to do: {remedy}");
        }
        (None, _) => found.iter().for_each(|problem| println!("{}  {}", problem.code, problem.summary)),
    }
    Ok(())
}
