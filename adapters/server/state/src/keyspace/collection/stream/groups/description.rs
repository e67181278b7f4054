//! What `XINFO` and `XPENDING` tell about a stream and its consumer groups.

use super::{Consumer, Delivery, Group};
use crate::keyspace::collection::parse_integer;
use crate::keyspace::collection::stream::reply::{
    id, integer, list, optional_integer, put_entry, put_field, text,
};
use crate::keyspace::collection::stream::{EntryId, OpenStream, ReplyRoom, is, parse_bound, parse_limit};
use crate::keyspace::{Blob, OperationError, OperationReply, ReplyPart};
use alloc::vec;
use alloc::vec::Vec;
use core::ops::RangeBounds;

impl OpenStream<'_> {
    /// `[FULL [COUNT count]]`
    pub(in super::super) fn describe(&self, options: &[Blob]) -> Result<OperationReply, OperationError> {
        /// Redis keeps about as many entries in a node of its tree.
        const NODE_ENTRIES: usize = 100;
        let limit = match options {
            [] => None,
            [option] if is(option, "full") => Some(10),
            [option, count, number] if is(option, "full") && is(count, "count") => Some(parse_limit(number)?),
            _ => return Err(OperationError::Syntax),
        };
        let last = self.last.ok_or(OperationError::NoSuchKey)?;
        let (extent, nodes) = (self.extent(), self.entries.len().div_ceil(NODE_ENTRIES));
        let mut reply = vec![ReplyPart::Map(if limit.is_some() { 9 } else { 10 })];
        for (name, value) in [
            ("length", integer(self.entries.len())),
            ("radix-tree-keys", integer(nodes)),
            ("radix-tree-nodes", integer(nodes + 1)),
            ("last-generated-id", id(last)),
            ("max-deleted-entry-id", id(extent.deleted)),
            ("entries-added", ReplyPart::Integer(extent.added)),
            ("recorded-first-entry-id", id(extent.first)),
        ] {
            put_field(&mut reply, name, value);
        }
        match limit {
            Some(limit) => self.put_content(&mut reply, limit),
            None => self.put_ends(&mut reply),
        }
        Ok(OperationReply::Nested(reply))
    }

    fn put_ends(&self, reply: &mut Vec<ReplyPart>) {
        put_field(reply, "groups", integer(self.by_name().count()));
        for (name, entry) in [("first-entry", self.entries.first()), ("last-entry", self.entries.last())] {
            reply.push(text(name.as_bytes()));
            match entry {
                Some((id, fields)) => put_entry(reply, id, Some(fields)),
                None => reply.push(ReplyPart::Null),
            }
        }
    }

    /// Appends up to `limit` entries, and as many pending ones of each group and consumer.
    fn put_content(&self, reply: &mut Vec<ReplyPart>, limit: usize) {
        let extent = self.extent();
        let entries = self.entries.after(EntryId::default(), limit, &mut ReplyRoom::new());
        put_field(reply, "entries", list(entries.len()));
        entries.into_iter().for_each(|(id, fields)| put_entry(reply, id, Some(fields)));
        put_field(reply, "groups", list(self.by_name().count()));
        for (name, group) in self.by_name() {
            let pending = group.pending();
            reply.push(ReplyPart::Map(7));
            put_field(reply, "name", ReplyPart::Value(name.clone()));
            put_field(reply, "last-delivered-id", id(group.last));
            put_field(reply, "entries-read", optional_integer(group.read));
            put_field(reply, "lag", optional_integer(extent.lag(group)));
            put_field(reply, "pel-count", integer(pending.len()));
            put_field(reply, "pending", list(limit.min(pending.len())));
            for (entry, consumer, Delivery { at, count }) in pending.into_iter().take(limit) {
                reply.extend([ReplyPart::List(4), id(entry), ReplyPart::Value(consumer.clone())]);
                reply.extend([ReplyPart::Integer(at), ReplyPart::Integer(count)]);
            }
            put_field(reply, "consumers", list(group.consumers.len()));
            for (name, Consumer { seen_at, pending }) in &group.consumers {
                reply.push(ReplyPart::Map(4));
                put_field(reply, "name", ReplyPart::Value(name.clone()));
                put_field(reply, "seen-time", ReplyPart::Integer(*seen_at));
                put_field(reply, "pel-count", integer(pending.len()));
                put_field(reply, "pending", list(limit.min(pending.len())));
                for (entry, Delivery { at, count }) in pending.iter().take(limit) {
                    reply.extend([ReplyPart::List(3), id(*entry)]);
                    reply.extend([ReplyPart::Integer(*at), ReplyPart::Integer(*count)]);
                }
            }
        }
    }

    pub(super) fn list_groups(&self) -> Result<OperationReply, OperationError> {
        self.last.ok_or(OperationError::NoSuchKey)?;
        let (extent, mut reply) = (self.extent(), vec![list(self.by_name().count())]);
        for (name, group) in self.by_name() {
            reply.push(ReplyPart::Map(6));
            put_field(&mut reply, "name", ReplyPart::Value(name.clone()));
            put_field(&mut reply, "consumers", integer(group.consumers.len()));
            let pending = group.consumers.values().map(|consumer| consumer.pending.len()).sum();
            put_field(&mut reply, "pending", integer(pending));
            put_field(&mut reply, "last-delivered-id", id(group.last));
            put_field(&mut reply, "entries-read", optional_integer(group.read));
            put_field(&mut reply, "lag", optional_integer(extent.lag(group)));
        }
        Ok(OperationReply::Nested(reply))
    }

    pub(super) fn list_consumers(&self, name: &Blob, now: i64) -> Result<OperationReply, OperationError> {
        self.last.ok_or(OperationError::NoSuchKey)?;
        let group = self.by_name().find(|(other, _)| *other == name);
        let (_, group) = group.ok_or(OperationError::NoGroup)?;
        let mut reply = vec![list(group.consumers.len())];
        for (name, consumer) in &group.consumers {
            reply.push(ReplyPart::Map(3));
            put_field(&mut reply, "name", ReplyPart::Value(name.clone()));
            put_field(&mut reply, "pending", integer(consumer.pending.len()));
            let idle = now.saturating_sub(consumer.seen_at).max(0);
            put_field(&mut reply, "idle", ReplyPart::Integer(idle));
        }
        Ok(OperationReply::Nested(reply))
    }

    fn by_name(&self) -> impl Iterator<Item = (&Blob, &Group)> {
        self.groups.iter().flat_map(|groups| &groups.by_name)
    }
}

/// The number of pending entries, the first and the last one, and the number for each consumer.
pub(super) fn summarize(group: &Group) -> OperationReply {
    let pending = group.pending();
    let mut reply = vec![ReplyPart::List(4), integer(pending.len())];
    match (pending.first(), pending.last()) {
        (Some((first, ..)), Some((last, ..))) => {
            reply.extend([id(*first), id(*last)]);
            let busy = group.consumers.iter().filter(|(_, consumer)| !consumer.pending.is_empty());
            reply.push(list(busy.clone().count()));
            for (name, consumer) in busy {
                let len = alloc::format!("{}", consumer.pending.len());
                reply.extend([ReplyPart::List(2), ReplyPart::Value(name.clone()), text(len.as_bytes())]);
            }
        }
        _ => reply.extend([ReplyPart::Null, ReplyPart::Null, ReplyPart::NullList]),
    }
    OperationReply::Nested(reply)
}

/// `[IDLE millis] first last limit [consumer]`
pub(super) fn list_pending(
    group: &Group,
    range: &[Blob],
    now: i64,
) -> Result<OperationReply, OperationError> {
    let (min_idle, range) = match range {
        [option, idle, range @ ..] if is(option, "idle") => (parse_integer(idle)?, range),
        range => (0, range),
    };
    let [first, last, limit, consumer @ ..] = range else { return Err(OperationError::Syntax) };
    let limit = usize::try_from(parse_integer(limit)?).unwrap_or(0);
    let bounds = (parse_bound(first, 0)?, parse_bound(last, u64::MAX)?);
    let is_selected = |(id, name, delivery): &(EntryId, &Blob, Delivery)| {
        bounds.contains(id)
            && consumer.first().is_none_or(|consumer| consumer == *name)
            && (min_idle <= 0 || now.saturating_sub(delivery.at) >= min_idle)
    };
    let selected: Vec<_> = group.pending().into_iter().filter(is_selected).take(limit).collect();
    let mut reply = vec![list(selected.len())];
    for (entry, name, delivery) in selected {
        let idle = now.saturating_sub(delivery.at).max(0);
        reply.extend([ReplyPart::List(4), id(entry), ReplyPart::Value(name.clone())]);
        reply.extend([ReplyPart::Integer(idle), ReplyPart::Integer(delivery.count)]);
    }
    Ok(OperationReply::Nested(reply))
}
