//! The rare paths of a cluster.

quorate_sim::paths! {
    /// Rare paths that many seeds together must reach.
    pub enum Path {
        /// Several clusters had data, and the operator emptied those that a status named.
        AdviceFollowed = "cluster: all clusters but one emptied as advised",
        /// A host was initialized beside a better cluster, and gave up its own.
        Yielded = "cluster: initialized node yielded",
        /// A disk failed before a cluster was established.
        DiskLostInBootstrap = "cluster: disk lost during the bootstrap",
        /// The only copy of a new cluster was lost, and the operator began again as a status advised.
        FoundedAgain = "cluster: founder lost, and restored again",
        /// A host had served alone before it got the list.
        RanAlone = "cluster: former single node listed",
        /// A directory was emptied.
        Emptied = "cluster: directory emptied",
        /// All hosts were stopped at once.
        PowerCut = "cluster: power cut",
        /// A directory returned after its host had run without it.
        MountedLate = "cluster: volume mounted late",
        /// An old copy was put back, and all peers could notice that.
        OldCopy = "cluster: old copy",
        /// Some could not.
        UnnoticedCopy = "cluster: old copy that may go unnoticed",
        /// The file of identity was lost.
        FileLost = "cluster: file of identity lost",
        /// The log was lost, and the file was not.
        LogLost = "cluster: log lost",
        /// A host got a new address.
        Moved = "cluster: new address",
        /// Two hosts exchanged their addresses.
        Swapped = "cluster: addresses swapped",
        /// Another cluster runs at the former address of a member.
        OtherCluster = "cluster: address passed to another cluster",
        /// The run began with a full table, high IDs and many incarnations.
        Aged = "cluster: old cluster",
        /// A copy that had run elsewhere was started beside its original.
        CopyBeside = "cluster: copy from a drill beside its original",
        /// Such a copy took the place of its original.
        CopyInPlace = "cluster: copy from a drill in the place of its original",
        /// A copy that had not run was started beside its original.
        Duplicate = "cluster: duplicate of a running node",
        /// A removed node joined with its old directory.
        Rejoined = "cluster: removed node rejoined",
        /// Hosts with one list grew, shrank, and grew again.
        Scaled = "cluster: scaled up, down and up by a list",
        /// The table gave an ID to a node.
        Joined = "cluster: node joined",
        /// A node learned from a peer that it has lost data.
        Outdated = "cluster: node suspended with outdated data",
        /// A node gave up its state because of its digest.
        Differed = "cluster: node outvoted with a differing digest",
        /// Nodes had different digests, and no majority agreed.
        Disputed = "cluster: digests differ without a majority",
        /// A node learned of its removal.
        Removed = "cluster: node stopped after its removal",
        /// A spare replaced a silent voter.
        SpareUsed = "cluster: silent voter replaced by a spare",
        /// A node could not run the version of its cluster.
        TooOld = "cluster: node too old",
        /// The level of the library rose.
        LevelRaised = "cluster: level raised",
        /// A node had a full disk.
        DiskFull = "cluster: disk full",
        /// A host crashed while it stored a new identity.
        RestartInterrupted = "cluster: crash while a new identity is stored",
        /// A node whose members are fixed stopped for good.
        FixedLost = "cluster: fixed member stopped after a loss",
        /// A settled cluster got a last fault.
        Scenario = "cluster: reaction of a settled cluster tried",
        /// A run beyond the limit ended with a problem in the status.
        LossReported = "cluster: loss beyond the limit reported",
    }
}
