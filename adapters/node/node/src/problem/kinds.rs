//! The table of all kinds of problem. A test compares `docs/server/reference/problems.md` and the alerts in
//! `adapters/server/monitoring/alerts.yml` with it.

use std::fmt;

use serde::Serialize;
use tracing::Level;

/// The text that `quorate explain` prints for a [`Kind`].
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Explanation {
    /// The code in log lines, metrics and alerts.
    pub code: &'static str,
    /// The name of the alert for Prometheus, or empty.
    pub alert: &'static str,
    /// The title, without a full stop.
    pub summary: &'static str,
    /// Why the problem occurs.
    pub cause: &'static str,
    /// What an operator should do.
    pub remedy: &'static str,
}

macro_rules! kinds {
    ($(
        $name:ident($code:literal, $level:ident, $alert:literal): $summary:literal,
            cause: $cause:literal,
            remedy: $remedy:literal;
    )*) => {
        /// A kind of problem. It displays as its code.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Kind {
            $(#[doc = $summary] $name,)*
        }

        impl Kind {
            /// All kinds, in the order of their codes.
            pub const ALL: &[Self] = &[$(Self::$name),*];

            /// The value of the field `code` in a log line.
            #[must_use]
            pub const fn code(self) -> &'static str {
                match self { $(Self::$name => $code,)* }
            }

            /// The severity of a log line.
            #[must_use]
            pub const fn level(self) -> Level {
                match self { $(Self::$name => Level::$level,)* }
            }

            /// A program that never calls this contains none of the texts.
            #[must_use]
            pub const fn explanation(self) -> Explanation {
                match self {
                    $(Self::$name => Explanation {
                        code: $code, alert: $alert, summary: $summary, cause: $cause, remedy: $remedy,
                    },)*
                }
            }
        }
    };
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.code())
    }
}

kinds! {
    NoQuorum("Q101", WARN, "QuorateNoMajority"): "The cluster has no quorum",
        cause: "Half of its voters or more are down, cannot reach each other, or have disks that hang. Its \
            data and locks cannot be used. A node that is cut off, or whose own disk hangs, logs this while \
            the others serve.",
        remedy: "`quorate status` names the nodes that do not answer: start them, or repair the network. If \
            a majority of the disks is lost for good, see `quorate recover --help`.";
    NodeUnreachable("Q102", WARN, "QuorateNodeSilent"): "A node is unreachable",
        cause: "It is down, overloaded or cut off, or its disk hangs or is lost.",
        remedy: "Start it. To replace it, start a node with an empty directory on a new host, and then run \
            `quorate members remove HOST:PORT`. A node of the lock server needs `quorate serve --join \
            HOST:PORT` for that.";
    NodeLagging("Q103", WARN, "QuorateNodeBehind"): "A node is lagging",
        cause: "It has missed log entries for ten minutes. Its disk or network is slower than the writes.",
        remedy: "Compare `quorate_disk_sync_seconds` of the nodes, and replace the slow one by a node with a \
            faster disk, as for Q102.";
    FrequentElections("Q104", WARN, "QuorateLeadersChange"): "Leader elections are frequent",
        cause: "Heartbeats arrive late: processors, disks or the network are overloaded.",
        remedy: "Find the cause in `quorate_disk_sync_seconds`, the load of the processors and the round \
            trips between the hosts. For the lock server, `quorate plan` estimates what your load needs.";
    SlowCommits("Q105", WARN, "QuorateCommitsSlow"): "Commits are slow",
        cause: "The p99 latency exceeds 250 ms. A disk, the network or a processor is overloaded.",
        remedy: "As for Q104.";
    SlowNetwork("Q106", WARN, "QuorateNetworkSlow"): "The network between the nodes is slow",
        cause: "The p90 round-trip time exceeds 150 ms.",
        remedy: "Put the nodes closer together, or find out what uses the network or the processor of the \
            peer.";
    UnconfirmedRequests("Q107", WARN, "QuorateRequestsUnconfirmed"): "Clients get the error CLUSTERDOWN",
        cause: "No quorum confirmed their requests in time. The writes may have taken effect.",
        remedy: "If `quorate status` shows a leader, as for Q104. If not, as for Q101.";
    AwaitsCluster("Q108", WARN, ""): "A node waits for its cluster",
        cause: "It is empty and no listed member answers, its cluster has no quorum, or its cluster lacks a \
            majority of its list while it is new or has had only one node.",
        remedy: "The log line says what it waits for. Check that the volumes are mounted. Only a new cluster \
            needs `quorate init`, once and on one node.";
    ApplicationDefect("Q109", WARN, ""): "The application of a node hangs or has a defect",
        cause: "In a service on the library, a call of the state has taken longer than the timeout, its \
            `tick` is refused, or it cannot be encoded. The other nodes may serve.",
        remedy: "`quorate status` names the node and the cause. Restart a node that hangs. The other causes \
            need a corrected program.";
    DiskAlmostFull("Q201", WARN, "QuorateDiskAlmostFull"): "A disk is almost full",
        cause: "The next snapshots may not fit.",
        remedy: "Delete data, or free space on the disk that `quorate status` names.";
    DataRefused("Q202", WARN, "QuorateDataRefused"): "Writes that add data are refused",
        cause: "The voters that run and have space on their disks are no majority. Deletes, and renewals and \
            releases of locks, continue.",
        remedy: "As for Q201. Writes are accepted again within a second.";
    SlowDisk("Q203", WARN, "QuorateDiskSlow"): "A disk is slow",
        cause: "Syncs take longer than half a second. Each write waits for one.",
        remedy: "Find out what else uses the disk, or replace the node by one with another disk, as for \
            Q102.";
    DiskFull("Q204", WARN, ""): "A disk is full",
        cause: "The node stores nothing. The others continue, if they are a majority.",
        remedy: "Free space on the disk. The node continues by itself, unless it has stopped with Q205.";
    NodeStopped("Q205", ERROR, ""): "A node stopped by itself",
        cause: "Its storage or its application failed, or its cluster does not accept it. The log line says \
            which.",
        remedy: "Do what the log line says, and start it again. If its disk has failed, replace the node as \
            for Q102. If a command panics on each node, correct the program, or see `quorate inspect DIR \
            --command INDEX`.";
    KeyspaceAlmostFull("Q206", WARN, "QuorateKeyspaceAlmostFull"): "The keyspace is almost full",
        cause: "More than 80 % of the limit for keys and values is used. A node logs this once writes may \
            not fit.",
        remedy: "Delete keys or let them expire: `redis-cli --scan` lists them. If the nodes have the \
            memory, raise the limit with `quorate limits --key-bytes`.";
    SnapshotRefused("Q207", ERROR, ""): "A snapshot is refused, or its transfer begins again",
        cause: "A state that cannot be loaded from its own encoding replaces no log, and the node refuses \
            commands once that is full. A state of which JSON would lose a part still gets its snapshots. A \
            transfer begins again if the writes meanwhile exceed `--log-on-disk` (in the library \
            `log_on_disk`), or almost fill the disk. Nodes that have diverged keep their logs too (Q402).",
        remedy: "The log line names the cause. Correct the encoding or raise the limit, and restart the \
            node, or free space: nothing is lost.";
    ResourceFailure("Q208", WARN, ""): "A resource fails",
        cause: "A program that uses two-phase commit of the library cannot prepare, commit, abort or list \
            the transactions of its database. Prepared ones keep their locks.",
        remedy: "`quorate status` names the node and the cause. Repair the database. The node repeats its \
            calls, and nothing is lost.";
    InDoubt("Q209", WARN, ""): "A transaction or saga stays unfinished",
        cause: "The cluster has lost the log with its decision, as in a restore, or a node shuts down before \
            it has finished. Or a database has lost the transaction.",
        remedy: "Start all nodes. Then list it with `quorate transactions`, look what its participants have \
            done, and decide alike with `quorate transactions force`.";
    LostDirectory("Q210", ERROR, ""): "A data directory is lost",
        cause: "It was deleted, moved or replaced, or its volume was unmounted. The node refuses writes and \
            is not ready. It keeps running, because it may hold the last copy of the data.",
        remedy: "Move the directory back, and the node continues by itself. A complete copy, as from another \
            file system, needs a restart. If the directory is gone for good and a majority serves, restart \
            the node with an empty one. Otherwise take a backup before you stop any node.";
    ConnectionFailure("Q301", WARN, ""): "A node cannot connect to another one",
        cause: "That one is down, or one of them has a wrong address or certificate. Or the node has refused \
            a client or an operator, for the reason in the log line.",
        remedy: "If it runs, compare the addresses in `quorate members` with those on which the nodes \
            listen.";
    MalformedMessage("Q302", WARN, ""): "A node received malformed messages",
        cause: "The network or the memory of a host damages data, or another program connects to the port \
            for peers.",
        remedy: "Find the host by the address in the log, and test its memory and network card.";
    AcceptFailure("Q303", WARN, ""): "A node cannot accept connections",
        cause: "It has no more file descriptors or memory, or the transport of its program has failed.",
        remedy: "Raise the limit of open files (`ulimit -n`, or `LimitNOFILE=` in systemd), and restart the \
            node.";
    CertificateExpiry("Q304", ERROR, "QuorateCertificateExpires"):
        "A certificate expires soon, or has expired",
        cause: "Nobody can connect after the last day of the node's certificate, or of any other one in its \
            chain.",
        remedy: "Run `quorate certificates issue`, or ask your own authority, and copy the new files to the \
            node. It uses them without a restart. If the authority itself expires, begin with `quorate \
            certificates add-ca`.";
    UnusableCredentials("Q305", ERROR, ""): "New certificates or a new password cannot be used",
        cause: "A file is incomplete, or the peers would refuse the certificate. The node keeps the old \
            ones.",
        remedy: "Correct the file that the log line names. Until then, the node cannot restart.";
    DroppedMessage("Q306", ERROR, ""): "A message to another node is dropped",
        cause: "It is larger than a frame, or cannot be encoded. The other node does not catch up.",
        remedy: "Change the limit that the log line names on all nodes.";
    LoopbackName("Q307", WARN, ""): "Other hosts cannot reach a node under its name",
        cause: "Its host resolves the name to a loopback address, so the node listens only there.",
        remedy: "Give the node TLS, and on the lock server a password. Unless the address is 127.0.1.1, also \
            listen on `0.0.0.0`, or correct `/etc/hosts`. If only this host is to connect, write the IP \
            address instead of the name.";
    LostData("Q401", WARN, ""): "A node has lost data",
        cause: "Its data directory is empty or an old copy, or its disk did not keep what it had confirmed.",
        remedy: "It copies the data of the others by itself, if they are a majority. If it happens again, \
            replace its disk.";
    Divergence("Q402", ERROR, "QuorateDataDiffer"): "Nodes have diverged",
        cause: "The memory or the disk of one has failed, an application on the library is not \
            deterministic, or a majority has lost data that one node still has.",
        remedy: "`quorate status` names them. A node that differs from a majority gets a copy by itself. \
            Without a majority, start all voters, correct the program, and restart all nodes. If they still \
            differ, run `quorate members remove HOST:PORT` for the one that you trust less, and let it join \
            again.";
    OtherCluster("Q404", ERROR, ""): "Two clusters have met",
        cause: "A node of another cluster runs at the address of a member, or has this one as a peer. Or \
            copies of the data directories have run. Each cluster has its own data and locks.",
        remedy: "`quorate status` names the address. Stop the nodes of the cluster that should not exist, \
            and empty their directories: they join the other one. If both should exist, correct their peer \
            addresses. On a host of shards, move only the subdirectory away that the status names.";
    UnknownRight("Q406", WARN, ""): "A node does not know a right of a user",
        cause: "A later release has set it. The user cannot log in to this node.",
        remedy: "Upgrade the node.";
    FailedLogin("Q407", WARN, ""): "A login failed",
        cause: "A program has an old password, or somebody guesses passwords.",
        remedy: "Find the client by its address in the log line, or with `ACL LOG`.";
    DamagedUsers("Q408", ERROR, ""): "The list of users is damaged",
        cause: "A later release has written it, or the memory of a host has failed. Nobody can log in to the \
            node.",
        remedy: "Upgrade the node if others run a later release. Otherwise restore a backup.";
    TooOld("Q409", ERROR, ""): "A node is too old for its cluster",
        cause: "It went back to its previous release after the upgrade was finished. It takes no part, and \
            stops once its own data say so.",
        remedy: "Start it with the release that the other nodes run.";
    DroppedSaga("Q410", WARN, ""): "A saga was removed before its end",
        cause: "It belongs to a tenant and did not end in 30 days, or an administrator deleted it.",
        remedy: "The log line names the queues of the steps that may have taken effect. Complete or undo \
            them by hand.";
    LowFencingTokens("Q411", WARN, ""): "A new cluster starts with low fencing tokens",
        cause: "Its first token is derived from the clock, which was not set on the host that got `init`.",
        remedy: "Nothing, unless the cluster replaces another one whose tokens a resource has stored. Then \
            set the clock, empty the data directories, and run `init` again.";
    MissingPassword("Q412", WARN, ""): "A node lacks the password of its cluster",
        cause: "Nobody can log in to it as `default`. Only a member from before the first password still \
            admits everyone, until it has had a password itself.",
        remedy: "Restart it with `--password-file`. If nobody is to log in as `default`, switch that user \
            off.";
    UnknownVariable("Q413", WARN, ""): "A node ignores an environment variable",
        cause: "Its name begins with `QUORATE_`, but is that of no option.",
        remedy: "Correct the name, or unset the variable. In Kubernetes, set `enableServiceLinks: false` for \
            the pod.";
    DroppedLogLines("Q414", WARN, "QuorateLogLinesDropped"): "A node has dropped lines of its log",
        cause: "The reader of its output did not keep up, or a write failed. Audit lines are dropped last.",
        remedy: "Check the log collector. The field `dropped` has the number of lines.";
    ClientsRefused("Q501", WARN, "QuorateConnectionsRefused"): "Clients are refused",
        cause: "The limit of connections is reached.",
        remedy: "Close idle connections, or raise `--connections` and the limit of open files (`ulimit -n`).";
    LongLockWait("Q502", WARN, "QuorateLockWaitLong"): "A client waits long for a lock",
        cause: "The holder does not release it, and renews its session.",
        remedy: "`quorate locks` shows the holder. Stop it; its lock is free when its lease expires. \
            `quorate locks break NAME` frees it at once.";
    ExpiredSessions("Q503", WARN, "QuorateLockSessionsExpire"): "Clients lose their locks",
        cause: "They stop without closing their sessions, or do not renew them in time.",
        remedy: "Look for crashes and long pauses of the clients, or give them a longer lease (`quorate lock \
            --ttl`).";
    SlowClient("Q504", WARN, ""): "A node has disconnected a slow client, or refused its request",
        cause: "The client stalled or sent very slowly while others needed its buffers, or fell too far \
            behind its messages.",
        remedy: "Find the client by its address in the log line. Look for pauses of its program or network.";
    LockTableAlmostFull("Q505", WARN, "QuorateLockTableAlmostFull"): "The lock table is almost full",
        cause: "More than 80 % of the limit for locks, waiters or sessions is used. A full table refuses new \
            ones.",
        remedy: "`quorate limits` shows the use, and raises a limit. `quorate locks` shows the holders.";
}
