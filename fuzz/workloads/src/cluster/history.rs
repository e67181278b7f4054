//! Checks that the cluster has one history of commands, and that its clients see that one.

use super::host::Skew;
use super::scenario::Scenario;
use super::workload::{Context, Site};
use quorate::cluster::{Digest, Fact, Request};
use quorate::{NodeId, replicated};
use quorate_sim::{At, Check, ensure};
use quorate_support::chain::{Chain, Link};
use std::collections::BTreeMap;

/// Replicas compare their states after every so many commands.
const DIGEST_INTERVAL: u64 = 4;

/// The history of the commands.
#[derive(Debug, Default)]
pub(super) struct History {
    /// The commands that any replica has applied, each with the link after it, by their count.
    links: BTreeMap<u64, (u64, Link)>,
    /// The count of each of these commands.
    counts: BTreeMap<u64, u64>,
    /// The latest link in a reply or a read.
    pub(super) acknowledged: Link,
}

impl Site {
    /// No two wrong hashes are equal, so a majority that agrees is right.
    fn report_digest(&mut self, node: NodeId, link: Link, context: &mut Context) {
        let miscomputes = std::mem::take(&mut self.host(node).process.miscomputes);
        let skew = if let Scenario::WrongStates(_, skews) = &self.scenario {
            skews.get(&node).copied()
        } else {
            (miscomputes && self.try_lose(node)).then(|| context.rng.choose(&Skew::ALL))
        };
        self.host(node).directory.differs |= skew.is_some();
        let altered = skew.and(self.host(node).directory.id());
        self.altered.extend(altered.map(|id| (id, link.index)));

        let mut hash = |is_wrong| Some(if is_wrong { context.rng.next_u64() } else { link.hash });
        let state = hash(matches!(skew, Some(Skew::State | Skew::Both)));
        let replies = hash(matches!(skew, Some(Skew::Replies | Skew::Both)));
        let digest = Digest { index: link.index, scheme: 0, state, replies };
        context.submit(node, 0, Request::Fact(Fact::Digest(digest)));
    }

    pub(super) fn on_machine_event(
        &mut self,
        at: At,
        event: replicated::Event<Chain>,
        context: &mut Context,
    ) -> Check {
        let history = &mut self.history;
        match event {
            replicated::Event::Notification((number, link)) => {
                let (first_number, first) = *history.links.entry(link.count).or_insert((number, link));
                let count = *history.counts.entry(number).or_insert(link.count);
                if link.count.is_multiple_of(DIGEST_INTERVAL) {
                    self.report_digest(at.node, link, context);
                }
                let detail = || {
                    format!("host {} has {link:?} after command {number}, another one had {first:?}", at.node)
                };
                self.ensure_within_limit(
                    (first_number, first.index) == (number, link.index),
                    "nothing that was applied is lost",
                    detail,
                )?;
                self.ensure_within_limit(count == link.count, "no command is applied twice", detail)?;
                self.ensure_within_limit(first == link, "replicas give the same replies", detail)
            }
            replicated::Event::RequestCompleted {
                outcome: replicated::Outcome::Queried((seen, link)),
                ..
            } => {
                let is_applied =
                    history.links.get(&link.count).map_or(link.count == 0, |(_, applied)| *applied == link);
                if link.count > history.acknowledged.count {
                    history.acknowledged = link;
                }
                self.ensure_within_limit(
                    is_applied && link.count >= seen.count,
                    "reads are linearizable",
                    || format!("host {} reads {link:?}, after {seen:?}", at.node),
                )
            }
            replicated::Event::RequestCompleted {
                outcome: replicated::Outcome::Applied { reply: (seen, link), .. },
                ..
            } => {
                if link.count > history.acknowledged.count {
                    history.acknowledged = link;
                }
                let host = self.host(at.node);
                host.has_served = true;
                // A single node sends nothing, so only its replies show this.
                ensure(
                    host.process.is_incarnation_durable,
                    "a node replies only in a durable incarnation",
                    || format!("host {} acknowledges {link:?}", at.node),
                )?;

                if let Some(service) = &mut self.service {
                    service.on_write(at.now);
                }
                self.ensure_within_limit(
                    link.count > seen.count && link.index > seen.index,
                    "replies are linearizable, and their tokens rise",
                    || format!("host {} acknowledges {link:?}, after {seen:?}", at.node),
                )
            }
            _ => Ok(()),
        }
    }
}
