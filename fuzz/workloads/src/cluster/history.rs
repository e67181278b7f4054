//! Checks that each group has one history of commands, and that its clients see that one.

use super::application::{GroupEvent, Link, Shape};
use super::trial::Trial;
use super::workload::{Context, Site};
use quorate::cluster::{Digest, Fact, Request};
use quorate::{GroupId, replicated};
use quorate_sim::{At, Check};
use std::collections::BTreeMap;

/// Replicas compare their states after every so many commands.
const DIGEST_INTERVAL: u64 = 4;

/// The history of a group.
#[derive(Debug, Default)]
pub(super) struct History {
    /// The commands that any replica has applied, each with the link after it, by their count.
    links: BTreeMap<u64, (u64, Link)>,
    /// The count of each of these commands.
    counts: BTreeMap<u64, u64>,
    /// The latest link in a reply or a read.
    pub(super) acknowledged: Link,
}

impl<M: Shape> Site<M> {
    pub(super) fn on_group_event(
        &mut self,
        at: At,
        group: GroupId,
        event: GroupEvent<'_, M>,
        context: &mut Context<M>,
    ) -> Check {
        let history = &mut self.chains[group.get() as usize];
        match event {
            replicated::Event::Notification((number, link)) => {
                let (first_number, first) = *history.links.entry(link.count).or_insert((number, link));
                let count = *history.counts.entry(number).or_insert(link.count);
                if link.count.is_multiple_of(DIGEST_INTERVAL) {
                    let is_wrong =
                        std::mem::take(&mut self.host(at.node).process.miscomputes) && self.try_lose(at.node);
                    self.host(at.node).directory.differs |= is_wrong;
                    let is_tried = matches!(self.trial, Trial::WrongState(node, _) if node == at.node);
                    let hash = if is_wrong || is_tried { context.rng.next_u64() } else { link.hash };
                    let digest = Digest { group, index: link.index, scheme: 0, hash };
                    context.submit(at.node, 0, Request::Fact(Fact::Digest(digest)));
                }
                let detail = || {
                    format!(
                        "host {} has {link:?} in {group} after command {number}, another one had {first:?}",
                        at.node
                    )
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
                    || format!("host {} reads {link:?} in {group}, after {seen:?}", at.node),
                )
            }
            replicated::Event::RequestCompleted {
                outcome: replicated::Outcome::Applied { reply: (seen, link), .. },
                ..
            } => {
                if link.count > history.acknowledged.count {
                    history.acknowledged = link;
                }
                self.host(at.node).served.insert(group);
                self.services.get_mut(group.get() as usize).into_iter().for_each(|it| it.on_write(at.now));
                self.ensure_within_limit(
                    link.count > seen.count && link.index > seen.index,
                    "replies are linearizable, and their tokens rise",
                    || format!("host {} acknowledges {link:?} in {group}, after {seen:?}", at.node),
                )
            }
            _ => Ok(()),
        }
    }
}
