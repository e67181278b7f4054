//! The rare paths of two-phase commit.

quorate_sim::paths! {
    /// Rare paths that many seeds must reach together.
    pub enum Path {
        /// A transaction committed.
        Committed = "commit: committed",
        /// A participant voted to abort.
        Refused = "commit: refused",
        /// The votes were not complete within the timeout.
        TimedOut = "commit: timed out",
        /// An older transaction needed the locks.
        Wounded = "commit: wounded",
        /// The client cancelled the transaction.
        Cancelled = "commit: cancelled",
        /// The outcome of a one-phase commit is unknown.
        Unknown = "commit: outcome unknown",
        /// A wounded transaction committed on retry.
        Aged = "commit: committed after a wound",
        /// The table of a coordinator was full.
        Busy = "commit: coordinator full",
        /// The table of a participant was full.
        Full = "commit: participant full",
        /// A transaction waited for a lock.
        Waited = "commit: waited for a lock",
        /// A one-phase commit timed out while it waited for a lock.
        GaveUp = "commit: one-phase commit timed out on a lock",
        /// One transaction read all accounts.
        Audited = "commit: all accounts audited",
        /// A read-only participant voted.
        ReadOnly = "commit: read-only vote",
        /// A single participant committed in one phase.
        AtOnce = "commit: one-phase commit",
        /// A single participant had to wait for the decision.
        NotAtOnce = "commit: single participant used two phases",
        /// A participant repeated the reply to a one-phase commit.
        KeptAgain = "commit: one-phase reply repeated",
        /// A coordinator without a record of the transaction answered with abort.
        PresumedAbort = "commit: presumed abort",
        /// A peer answered with the decision.
        PeerTold = "commit: decision received from a peer",
        /// A peer that had not voted refused, which resolved a transaction in doubt.
        PeerRefused = "commit: doubt resolved by a peer's refusal",
        /// A participant received a prepare request for a transaction that it had applied and forgotten.
        LatePrepare = "commit: late prepare after completion",
        /// A participant voted yes a second time.
        NotFirst = "commit: second yes vote",
        /// A coordinator repeated a decision after a restart.
        ToldAgain = "commit: decision repeated after a restart",
        /// A participant acquired its locks again after a restart.
        Retaken = "commit: locks acquired again after a restart",
        /// A coordinator wrote a checkpoint.
        CoordinatorRestart = "commit: coordinator checkpoint",
        /// A participant wrote a checkpoint.
        ParticipantRestart = "commit: participant checkpoint",
        /// A coordinator reserved more transaction IDs.
        Numbered = "commit: transaction IDs reserved",
        /// An operator made a heuristic decision.
        Forced = "commit: heuristic decision",
        /// A participant reported a heuristic decision that differs from the outcome.
        Contradicted = "commit: heuristic mixed outcome at a participant",
        /// A coordinator received the report.
        CoordinatorContradicted = "commit: heuristic mixed outcome at a coordinator",
        /// A participant refused an acknowledgement, which its application has to repeat.
        AcknowledgementRefused = "commit: acknowledgement refused",
        /// A node crashed while its application was storing a commit.
        CrashedBeforeStore = "commit: crash before a commit was stored",
        /// A node crashed after its application had stored a commit, and before the acknowledgement.
        CrashedBeforeAcknowledgement = "commit: crash between the store and the acknowledgement",
        /// An application forgot a transaction that it had applied.
        Forgotten = "commit: applied transaction forgotten",
    }
}
