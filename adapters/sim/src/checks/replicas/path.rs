//! The rare paths of replicas.

crate::paths! {
    /// What the seeds should reach now and then.
    pub(super) enum Path {
        CrashInApplication = "a crash came between two calls of the application",
        StorageFailed = "a node stopped for its storage",
        ApplicationFailed = "a node stopped for its application",
        SnapshotFailed = "the application failed to write a snapshot",
        StatePostponed = "the application lacked descriptors",
        ShutDown = "a node was shut down",
        Removed = "a node was removed",
        NewId = "a node got a new ID",
        NewIdWhileRunning = "a node got a new ID without a restart",
        Restored = "a state was restored from a snapshot",
        Refilled = "a lost state was filled again",
        FilledOnce = "a slow node was filled with one copy under writes",
        Refused = "a command failed without an effect",
        RefusedByApplication = "the application refused a command",
        ReplyUnencodable = "a reply could not be encoded",
        InDoubt = "a command failed in doubt",
        ReplyLost = "a reply was lost",
        Dropped = "a request was dropped",
        Skipped = "a watcher skipped changes",
        Stalled = "a node reported that its application hangs",
        Overloaded = "an overloaded node refused commands",
        WentBack = "a node went back to an earlier release",
        TooOld = "an earlier release was refused",
        Upgraded = "an upgrade was finished among faults",
        Differed = "a node that differed gave up its state",
        ClientKilled = "a client was killed",
        Repeated = "a key returned its first reply",
        WatchTooOld = "a watch was too old",
        Granted = "a lock was granted",
        Fenced = "a command was refused for its lock",
        RestartsHidden = "a client worked through restarts of all nodes",
        DeadlineServed = "a deadline of the application got its entry",
    }
}
