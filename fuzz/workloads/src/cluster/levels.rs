//! The level of the library: which release has which one, and the checks of its rise.

use super::host::Host;
use super::operator::LATEST_VERSION;
use super::path::Path;
use super::workload::Site;
use quorate::NodeId;
use quorate::cluster::{Level, Status};
use quorate_sim::{At, Check, ensure, node_index};

impl Site {
    /// The latest level that a host supports at its next start.
    pub(super) const fn level_of(&self, host: &Host) -> Level {
        if self.rolls_library && host.config.node.version < LATEST_VERSION {
            Level::FIRST
        } else {
            Level::LATEST
        }
    }

    /// Checks the level in the status of a member of the established cluster.
    pub(super) fn on_level(&mut self, at: At, status: &Status) -> Check {
        let host = self.host(at.node);
        host.process.level = status.level;
        let recorded = host.directory.record.as_ref().filter(|_| host.process.is_incarnation_durable);
        ensure(
            recorded.is_none_or(|record| record.level >= status.level),
            "a level is used once it is durable",
            || format!("host {} shows level {}", at.node, status.level),
        )?;

        if status.level <= self.level {
            return Ok(());
        }
        self.level = status.level;
        if !self.rolls_library {
            return Ok(());
        }

        self.hit(Path::LevelRaised);
        let old = self.member_without_latest_release(status);
        self.ensure_within_limit(old.is_none(), "the level rises only if all members support it", || {
            format!("{old:?}")
        })
    }

    /// Checks a message other than a greeting.
    pub(super) fn check_level_of_recipient(&self, at: At, to: NodeId) -> Check {
        let [sender, recipient] = [at.node, to].map(|node| &self.hosts[node_index(node)]);
        // Otherwise the message may be meant for an earlier process, and is dropped.
        let has_met = recipient.process.is_incarnation_durable
            && recipient.process.started_at < sender.process.started_at;
        let record = recipient.directory.record.as_ref().filter(|_| has_met);
        self.ensure_unambiguous(
            record.is_none_or(|record| record.level >= sender.process.level),
            "a peer gets only greetings until it has recorded the level",
            || format!("host {} sends to host {to}", at.node),
        )
    }
}
