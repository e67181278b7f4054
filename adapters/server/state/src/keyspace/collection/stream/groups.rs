//! Consumer groups of a stream.
//!
//! A group delivers each entry to one of its consumers. The entry is *pending* until it is acknowledged.
//! Another consumer can claim it if that takes too long.

mod description;

use super::reply::{self, list, put_entry};
use super::{Entries, EntryId, OpenStream, ReplyRoom, is, parse_bound, parse_id, parse_limit};
use crate::keyspace::collection::{count, parse_integer};
use crate::keyspace::executor::saturating_i64;
use crate::keyspace::{Blob, OperationError, OperationReply, ReplyPart};
use alloc::collections::BTreeSet;
use alloc::collections::btree_map::{BTreeMap, Entry};
use alloc::vec;
use alloc::vec::Vec;
use core::ops::{Bound, RangeBounds};
use description::{list_pending, summarize};
use serde::{Deserialize, Serialize};

/// A command on the consumer groups of a stream, with its arguments in the Redis protocol.
///
/// `now` is a time in milliseconds. Times of several nodes are compared, so they are as exact as their
/// clocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum GroupCommand {
    /// `group id|$ [MKSTREAM] [ENTRIESREAD number]`: creates a group that reads the entries after this one.
    Create,
    /// `group id|$ [ENTRIESREAD number]`: lets a group go on after this entry.
    SetPosition,
    /// `group`: deletes a group. Returns 1, or 0 if there is none.
    Destroy,
    /// `group consumer now`: returns 1, or 0 if the consumer exists.
    CreateConsumer,
    /// `group consumer`: deletes a consumer. Returns the number of its pending entries.
    DeleteConsumer,
    /// `group consumer id limit noack now`: for the ID `>`, delivers new entries, and returns null if there
    /// are none. For others, returns the pending entries of the consumer after this one. A limit of 0 stands
    /// for none, and `noack` is 1 for entries that need no acknowledgement.
    Read,
    /// `group id [id ...]`: returns the number of entries that were pending.
    Acknowledge,
    /// `group now`: returns a summary of the pending entries. `group [IDLE millis] first last limit
    /// [consumer] now`: returns these entries.
    Pending,
    /// `group consumer min-idle id [id ...] [options] now`: gives pending entries to another consumer, and
    /// returns them.
    Claim,
    /// `group consumer min-idle first [COUNT count] [JUSTID] now`: the same for the next entries. Returns the
    /// one to go on with, the claimed ones, and the IDs of those that were deleted.
    ClaimNext,
    /// Describes the groups.
    List,
    /// `group now`: describes the consumers of a group.
    ListConsumers,
}

/// The groups of a stream, and the numbers that their progress is compared with.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Groups {
    /// Number of entries that the stream had when it got its first group, and that were added since.
    pub(super) added: i64,
    /// The highest ID that was deleted since then, apart from those beyond a limit.
    pub(super) deleted: EntryId,
    by_name: BTreeMap<Blob, Group>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Group {
    /// The last entry that was delivered.
    last: EntryId,
    /// Number of entries up to that one, if it is known.
    read: Option<i64>,
    consumers: BTreeMap<Blob, Consumer>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Consumer {
    seen_at: i64,
    pending: BTreeMap<EntryId, Delivery>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Delivery {
    at: i64,
    /// Number of deliveries.
    count: i64,
}

/// The entries that a stream has, and how many it has had.
#[derive(Clone, Copy)]
pub(super) struct Extent {
    pub(super) len: i64,
    /// `0-0` if there are no entries.
    pub(super) first: EntryId,
    pub(super) last: EntryId,
    pub(super) added: i64,
    pub(super) deleted: EntryId,
}

impl Extent {
    /// Returns true if an entry from this one on may have been deleted between others.
    fn has_gap_from(self, id: EntryId) -> bool {
        self.len > 0 && self.deleted > EntryId::default() && self.deleted >= self.first.max(id)
    }

    /// The number of entries up to this one, since the first that was ever added. `None` if it is unknown.
    fn count_to(self, id: EntryId) -> Option<i64> {
        let is_whole = self.deleted == EntryId::default() || self.deleted < self.first;
        match id {
            _ if self.added == 0 => Some(0),
            id if id == self.last || self.len == 0 && id < self.last => Some(self.added),
            id if id > self.last || !is_whole || id > self.first => None,
            id => Some(self.added.saturating_sub(self.len).saturating_add((id == self.first).into())),
        }
    }

    /// The number of entries that a group has not read.
    fn lag(self, group: &Group) -> Option<i64> {
        if self.added == 0 {
            return Some(0);
        }
        let read = group.read.filter(|_| !self.has_gap_from(group.last));
        read.or_else(|| self.count_to(group.last)).map(|read| self.added.saturating_sub(read))
    }
}

impl Group {
    /// Moves on to an entry that is delivered.
    fn advance(&mut self, extent: Extent, id: EntryId) {
        match &mut self.read {
            Some(read) if !extent.has_gap_from(id) => *read = read.saturating_add(1),
            read => *read = extent.count_to(id),
        }
        self.last = id;
    }

    /// The consumer with this name, which is created if there is none.
    fn consumer(&mut self, name: &Blob, now: i64) -> &mut Consumer {
        let consumer = self.consumers.entry(name.clone()).or_default();
        consumer.seen_at = now;
        consumer
    }

    /// All pending entries by ID, with their consumers.
    fn pending(&self) -> Vec<(EntryId, &Blob, Delivery)> {
        let pending_of = |(name, consumer): (_, &Consumer)| {
            consumer.pending.iter().map(move |(id, delivery)| (*id, name, *delivery)).collect::<Vec<_>>()
        };
        let mut pending: Vec<_> = self.consumers.iter().flat_map(pending_of).collect();
        pending.sort_unstable_by_key(|(id, ..)| *id);
        pending
    }

    /// Removes pending entries. Returns their number. There may be thousands of IDs and thousands of
    /// consumers, so it does not look for each of them at each consumer.
    fn remove_pending(&mut self, ids: &BTreeSet<EntryId>) -> usize {
        let remove = |consumer: &mut Consumer| {
            let len = consumer.pending.len();
            consumer.pending.retain(|id, _| !ids.contains(id));
            len - consumer.pending.len()
        };
        self.consumers.values_mut().map(remove).sum()
    }
}

/// How pending entries are given to another consumer.
struct Claim<'c> {
    consumer: &'c Blob,
    min_idle: i64,
    now: i64,
    delivered_at: i64,
    /// Number of deliveries from now on. `None` adds one, or none with `is_brief`.
    deliveries: Option<i64>,
    /// The reply has only the IDs.
    is_brief: bool,
}

impl Claim<'_> {
    fn is_idle(&self, delivery: Delivery) -> bool {
        self.min_idle <= 0 || self.now.saturating_sub(delivery.at) >= self.min_idle
    }

    /// Gives entries to the consumer. The `deleted` ones are pending no more.
    fn apply(&self, group: &mut Group, claimed: &[(EntryId, Delivery)], deleted: &[EntryId]) {
        group.remove_pending(&claimed.iter().map(|(id, _)| id).chain(deleted).copied().collect());
        for (id, delivery) in claimed {
            let next = delivery.count.saturating_add((!self.is_brief).into());
            let delivery = Delivery { at: self.delivered_at, count: self.deliveries.unwrap_or(next) };
            group.consumer(self.consumer, self.now).pending.insert(*id, delivery);
        }
    }

    /// Appends the claimed entries.
    fn put(&self, entries: &Entries, claimed: &[(EntryId, Delivery)], reply: &mut Vec<ReplyPart>) {
        reply.push(list(claimed.len()));
        for (id, _) in claimed {
            if self.is_brief {
                reply.push(reply::id(*id));
            } else {
                put_entry(reply, *id, entries.find(*id));
            }
        }
    }
}

impl OpenStream<'_> {
    pub(super) fn execute_on_groups(
        &mut self,
        command: GroupCommand,
        arguments: &[Blob],
    ) -> Result<OperationReply, OperationError> {
        let needs_stream = matches!(
            command,
            GroupCommand::SetPosition
                | GroupCommand::Destroy
                | GroupCommand::CreateConsumer
                | GroupCommand::DeleteConsumer
        );
        if needs_stream && self.last.is_none() {
            return Err(OperationError::NoStream);
        }
        match (command, arguments) {
            (GroupCommand::Create, [name, id, options @ ..]) => self.create_group(name, id, options),
            (GroupCommand::SetPosition, [name, id, options @ ..]) => {
                let (last, (_, read)) = (self.parse_position(id)?, parse_options(options)?);
                let group = group(&mut self.groups, name)?;
                (group.last, group.read) = (last, read);
                Ok(OperationReply::Done)
            }
            (GroupCommand::Destroy, [name]) => {
                let groups = self.groups.as_mut();
                Ok(count(groups.and_then(|groups| groups.by_name.remove(name)).is_some().into()))
            }
            (GroupCommand::CreateConsumer, [name, consumer, now]) => {
                let group = group(&mut self.groups, name)?;
                let is_new = !group.consumers.contains_key(consumer);
                if is_new {
                    group.consumer(consumer, parse_integer(now)?);
                }
                Ok(count(is_new.into()))
            }
            (GroupCommand::DeleteConsumer, [name, consumer]) => {
                let consumer = group(&mut self.groups, name)?.consumers.remove(consumer);
                Ok(count(consumer.map_or(0, |consumer| consumer.pending.len())))
            }
            (GroupCommand::Read, [name, consumer, id, limit, noack, now]) => {
                let (limit, now) = (parse_limit(limit)?, parse_integer(now)?);
                if **id == *b">" {
                    self.deliver(name, consumer, limit, **noack == *b"1", now)
                } else {
                    self.deliver_again(name, consumer, parse_id(id, 0)?, limit, now)
                }
            }
            (GroupCommand::Acknowledge, [name, ids @ ..]) => {
                let Ok(group) = group(&mut self.groups, name) else { return Ok(count(0)) };
                let ids = ids.iter().map(|id| parse_id(id, 0)).collect::<Result<_, _>>()?;
                Ok(count(group.remove_pending(&ids)))
            }
            (GroupCommand::Pending, [name, range @ .., now]) => {
                let group = group(&mut self.groups, name)?;
                if range.is_empty() {
                    return Ok(summarize(group));
                }
                list_pending(group, range, parse_integer(now)?)
            }
            (GroupCommand::Claim, [name, consumer, min_idle, arguments @ .., now]) => {
                let (min_idle, now) = (parse_integer(min_idle)?, parse_integer(now)?);
                let claim =
                    Claim { consumer, min_idle, now, delivered_at: now, deliveries: None, is_brief: false };
                self.claim(name, claim, arguments)
            }
            (GroupCommand::ClaimNext, [name, consumer, min_idle, first, options @ .., now]) => {
                let (min_idle, now) = (parse_integer(min_idle)?, parse_integer(now)?);
                let claim =
                    Claim { consumer, min_idle, now, delivered_at: now, deliveries: None, is_brief: false };
                self.claim_next(name, claim, parse_bound(first, 0)?, options)
            }
            (GroupCommand::List, []) => self.list_groups(),
            (GroupCommand::ListConsumers, [name, now]) => self.list_consumers(name, parse_integer(now)?),
            (
                GroupCommand::Create
                | GroupCommand::SetPosition
                | GroupCommand::Destroy
                | GroupCommand::CreateConsumer
                | GroupCommand::DeleteConsumer
                | GroupCommand::Read
                | GroupCommand::Acknowledge
                | GroupCommand::Pending
                | GroupCommand::Claim
                | GroupCommand::ClaimNext
                | GroupCommand::List
                | GroupCommand::ListConsumers,
                _,
            ) => Err(OperationError::Syntax),
        }
    }

    fn create_group(
        &mut self,
        name: &Blob,
        id: &[u8],
        options: &[Blob],
    ) -> Result<OperationReply, OperationError> {
        let ((creates_stream, read), last) = (parse_options(options)?, self.parse_position(id)?);
        if self.last.is_none() && !creates_stream {
            return Err(OperationError::NoStream);
        }
        self.last.get_or_insert_default();
        let added = saturating_i64(self.entries.len());
        let groups = self.groups.get_or_insert_with(|| Groups { added, ..Groups::default() });
        match groups.by_name.entry(name.clone()) {
            Entry::Vacant(place) => {
                place.insert(Group { last, read, consumers: BTreeMap::new() });
                Ok(OperationReply::Done)
            }
            Entry::Occupied(_) => Err(OperationError::GroupExists),
        }
    }

    /// `$` stands for the last entry.
    fn parse_position(&self, id: &[u8]) -> Result<EntryId, OperationError> {
        if *id == *b"$" { Ok(self.last.unwrap_or_default()) } else { parse_id(id, 0) }
    }

    fn deliver(
        &mut self,
        name: &Blob,
        consumer: &Blob,
        limit: usize,
        is_acknowledged: bool,
        now: i64,
    ) -> Result<OperationReply, OperationError> {
        let extent = self.extent();
        let group = group(&mut self.groups, name)?;
        let new = self.entries.after(group.last, limit, &mut ReplyRoom::new());
        if new.is_empty() {
            return Ok(OperationReply::Value(None));
        }
        new.iter().for_each(|(id, _)| group.advance(extent, *id));
        if !is_acknowledged {
            // Rule stream.pending: An entry is pending for one consumer of a group, also if it is delivered
            // again.
            group.remove_pending(&new.iter().map(|(id, _)| *id).collect());
        }
        let (consumer, mut reply) = (group.consumer(consumer, now), vec![list(new.len())]);
        for (id, fields) in new {
            if !is_acknowledged {
                consumer.pending.insert(id, Delivery { at: now, count: 1 });
            }
            put_entry(&mut reply, id, Some(fields));
        }
        Ok(OperationReply::Nested(reply))
    }

    fn deliver_again(
        &mut self,
        name: &Blob,
        consumer: &Blob,
        after: EntryId,
        limit: usize,
        now: i64,
    ) -> Result<OperationReply, OperationError> {
        let consumer = group(&mut self.groups, name)?.consumer(consumer, now);
        let (mut reply, mut len, mut room) = (vec![list(0)], 0, ReplyRoom::new());
        let range = (Bound::Excluded(after), Bound::Unbounded);
        for (id, delivery) in consumer.pending.range_mut(range).take(limit) {
            let fields = self.entries.find(*id);
            if !room.take(fields) {
                break;
            }
            if fields.is_some() {
                *delivery = Delivery { at: now, count: delivery.count.saturating_add(1) };
            }
            put_entry(&mut reply, *id, fields);
            len += 1;
        }
        if let Some(first) = reply.first_mut() {
            *first = list(len);
        }
        Ok(OperationReply::Nested(reply))
    }

    /// `id [id ...] [FORCE] [JUSTID] [IDLE millis] [TIME time] [RETRYCOUNT count] [LASTID id]`
    fn claim(
        &mut self,
        name: &Blob,
        mut claim: Claim<'_>,
        arguments: &[Blob],
    ) -> Result<OperationReply, OperationError> {
        let group = group(&mut self.groups, name)?;
        let ids: Vec<_> = arguments.iter().map_while(|id| parse_id(id, 0).ok()).collect();
        let (mut options, mut creates) = (arguments.get(ids.len()..).unwrap_or_default(), false);
        while let [option, rest @ ..] = options {
            options = match rest {
                rest if is(option, "force") => {
                    creates = true;
                    rest
                }
                rest if is(option, "justid") => {
                    claim.is_brief = true;
                    rest
                }
                [idle, rest @ ..] if is(option, "idle") => {
                    claim.delivered_at = claim.now.saturating_sub(parse_integer(idle)?);
                    rest
                }
                [time, rest @ ..] if is(option, "time") => {
                    claim.delivered_at = parse_integer(time)?;
                    rest
                }
                [deliveries, rest @ ..] if is(option, "retrycount") => {
                    claim.deliveries = Some(parse_integer(deliveries)?).filter(|deliveries| *deliveries >= 0);
                    rest
                }
                [id, rest @ ..] if is(option, "lastid") => {
                    group.last = group.last.max(parse_id(id, 0)?);
                    rest
                }
                _ => return Err(OperationError::Syntax),
            };
        }
        if !(0..=claim.now).contains(&claim.delivered_at) {
            claim.delivered_at = claim.now;
        }
        let pending: BTreeMap<_, _> =
            group.pending().into_iter().map(|(id, _, delivery)| (id, delivery)).collect();
        let (mut claimed, mut deleted, mut seen) = (Vec::new(), Vec::new(), BTreeSet::new());
        for id in ids.into_iter().filter(|id| seen.insert(*id)) {
            match pending.get(&id) {
                _ if self.entries.find(id).is_none() => deleted.push(id),
                Some(delivery) if claim.is_idle(*delivery) => claimed.push((id, *delivery)),
                None if creates => claimed.push((id, Delivery { at: claim.now, count: 1 })),
                Some(_) | None => {}
            }
        }
        claim.apply(group, &claimed, &deleted);
        let mut reply = Vec::new();
        claim.put(self.entries, &claimed, &mut reply);
        Ok(OperationReply::Nested(reply))
    }

    fn claim_next(
        &mut self,
        name: &Blob,
        mut claim: Claim<'_>,
        first: Bound<EntryId>,
        mut options: &[Blob],
    ) -> Result<OperationReply, OperationError> {
        /// Entries that are looked at for each one that may be returned.
        const ATTEMPTS: usize = 10;
        let mut limit = 100;
        while let [option, rest @ ..] = options {
            options = match rest {
                rest if is(option, "justid") => {
                    claim.is_brief = true;
                    rest
                }
                [number, rest @ ..] if is(option, "count") => {
                    limit = usize::try_from(parse_integer(number)?).unwrap_or(0);
                    rest
                }
                _ => return Err(OperationError::Syntax),
            };
        }
        if limit == 0 {
            return Err(OperationError::IndexOutOfRange);
        }
        let group = group(&mut self.groups, name)?;
        let pending = group.pending().into_iter().map(|(id, _, delivery)| (id, delivery));
        let from_first = pending.filter(|(id, _)| (first, Bound::Unbounded).contains(id));
        let mut next = from_first.collect::<Vec<_>>().into_iter().peekable();
        let (mut claimed, mut deleted, mut room) = (Vec::new(), Vec::new(), ReplyRoom::new());
        for _ in 0..limit.saturating_mul(ATTEMPTS) {
            if claimed.len() + deleted.len() == limit {
                break;
            }
            let fits = |(id, _): &(EntryId, _)| room.take(self.entries.find(*id).filter(|_| !claim.is_brief));
            let Some((id, delivery)) = next.next_if(fits) else { break };
            if self.entries.find(id).is_none() {
                deleted.push(id);
            } else if claim.is_idle(delivery) {
                claimed.push((id, delivery));
            }
        }
        claim.apply(group, &claimed, &deleted);
        let cursor = next.peek().map_or_else(EntryId::default, |(id, _)| *id);
        let mut reply = vec![ReplyPart::List(3), reply::id(cursor)];
        claim.put(self.entries, &claimed, &mut reply);
        reply.push(list(deleted.len()));
        reply.extend(deleted.into_iter().map(reply::id));
        Ok(OperationReply::Nested(reply))
    }
}

fn group<'g>(groups: &'g mut Option<Groups>, name: &Blob) -> Result<&'g mut Group, OperationError> {
    groups.as_mut().and_then(|groups| groups.by_name.get_mut(name)).ok_or(OperationError::NoGroup)
}

/// `[MKSTREAM] [ENTRIESREAD number]`
fn parse_options(mut options: &[Blob]) -> Result<(bool, Option<i64>), OperationError> {
    let (mut creates_stream, mut read) = (false, None);
    while let [option, rest @ ..] = options {
        options = match rest {
            rest if is(option, "mkstream") => {
                creates_stream = true;
                rest
            }
            [number, rest @ ..] if is(option, "entriesread") => {
                read = match parse_integer(number)? {
                    -1 => None,
                    0.. => Some(parse_integer(number)?),
                    _ => return Err(OperationError::IndexOutOfRange),
                };
                rest
            }
            _ => return Err(OperationError::Syntax),
        };
    }
    Ok((creates_stream, read))
}
