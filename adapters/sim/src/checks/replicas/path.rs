//! The rare paths of replicas.

crate::paths! {
    /// What the seeds should reach now and then.
    pub(super) enum Path {
        Reset = "a connection was reset",
        TimedOut = "a connection timed out",
        WindowFull = "a connection took no more bytes",
        CrashInStart = "a crash cut off a start",
        CrashInLog = "a crash cut off a job of the log",
        CrashInSnapshot = "a crash cut off a snapshot",
        CrashInApplication = "a crash came between two calls of the application",
        CommitsUndone = "a power failure undid commits of a state",
        StorageFailed = "a node stopped for its storage",
        ApplicationFailed = "a node stopped for its application",
        SnapshotFailed = "the application failed to write a snapshot",
        ThreadRefused = "a job found no thread",
        StatePostponed = "the application lacked descriptors",
        ShutDown = "a node was shut down",
        Removed = "a node was removed",
        NewId = "a node got a new ID",
        NewIdWhileRunning = "a node got a new ID without a restart",
        Restored = "a state was restored from a snapshot",
        Refilled = "a lost state was filled again",
        Refused = "a command failed without an effect",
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
        DeadlineServed = "a deadline of the application got its entry",
    }
}
