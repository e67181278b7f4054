//! Events of keys, as in the keyspace notifications of Redis.
//!
//! The value of [`EVENTS_KEY`] says which events the nodes of a group report. Without this key, the cost is
//! that of looking for it.

use super::collection::{CollectionCommand, HashCommand, ListCommand, SetCommand, SortedSetCommand};
use super::store::{StoreView, ValueStore};
use super::{
    Blob, Command, Expiry, GroupCommand, ListMove, Notification, Operation, StreamCommand, Transaction,
    WriteOperation,
};
use alloc::collections::{BTreeMap, VecDeque};
use quorate::Index;

/// Key with the classes of the events that a group reports, as in the setting `notify-keyspace-events` of
/// Redis. Each group has one of its own.
pub const EVENTS_KEY: &str = "quorate:events";

/// Maximum number of events of one entry. Others are lost.
const MAX_EVENTS: usize = 65_536;

/// An event of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyEvent {
    /// The key.
    pub key: Blob,
    /// What happened to it, such as `set` or `expired`.
    pub name: &'static str,
    /// The clients that observe the key want to know.
    pub is_sent_by_key: bool,
    /// The clients that observe such events want to know.
    pub is_sent_by_name: bool,
}

/// The classes of events that a group reports.
pub(super) struct Classes(Blob);

impl Classes {
    /// Returns `None` if the group reports no events.
    pub(super) fn of(store: &ValueStore) -> Option<Self> {
        store.get(EVENTS_KEY.as_bytes()).and_then(|item| item.value.string().cloned()).map(Self)
    }

    /// Reports an event if its class is wanted.
    pub(super) fn report(
        &self,
        (class, name): (u8, &'static str),
        key: &Blob,
        notifications: &mut VecDeque<Notification>,
    ) {
        let has = |class: u8| self.0.contains(&class);
        if (has(class) || has(b'A')) && notifications.len() < MAX_EVENTS {
            let (is_sent_by_key, is_sent_by_name) = (has(b'K'), has(b'E'));
            let event = KeyEvent { key: key.clone(), name, is_sent_by_key, is_sent_by_name };
            notifications.push_back(Notification::Event(event));
        }
    }
}

/// The keys of a command before it is applied.
pub(super) struct Observation {
    classes: Classes,
    /// The entry that last changed each key; `None` if the key does not exist.
    before: BTreeMap<Blob, Option<Index>>,
}

impl Observation {
    /// Returns `None` if the group reports no events.
    pub(super) fn begin(store: &ValueStore, visit: impl FnOnce(&mut dyn FnMut(&Blob))) -> Option<Self> {
        let (classes, mut before) = (Classes::of(store)?, BTreeMap::new());
        visit(&mut |key| _ = before.insert(key.clone(), revision(store, key)));
        Some(Self { classes, before })
    }

    /// Reports the events of the keys that have changed.
    pub(super) fn end<'w>(
        mut self,
        store: &ValueStore,
        writes: impl Iterator<Item = &'w WriteOperation>,
        notifications: &mut VecDeque<Notification>,
    ) {
        for write in writes {
            visit_events(write, &mut |key, event, is_new| {
                let (before, after) = (self.before.get(key).copied().flatten(), revision(store, key));
                if before == after || is_new && before.is_some() {
                    return;
                }
                // A write that empties a collection has an event of its own.
                if after.is_some() || !matches!(event.0, GENERIC | STRING) {
                    self.classes.report(event, key, notifications);
                }
                if after.is_none() {
                    self.classes.report((GENERIC, "del"), key, notifications);
                    self.before.remove(key);
                }
            });
        }
    }
}

fn revision(store: &ValueStore, key: &Blob) -> Option<Index> {
    store.get(key).map(|item| item.modified)
}

/// The writes of a command.
pub(super) fn writes(command: &Command) -> impl Iterator<Item = &WriteOperation> {
    let (write, transaction) = match command {
        Command::Write(write) => (Some(write), None),
        Command::Transaction(transaction) => (None, Some(transaction)),
    };
    write.into_iter().chain(transaction.into_iter().flat_map(writes_of))
}

pub(super) fn writes_of(transaction: &Transaction) -> impl Iterator<Item = &WriteOperation> {
    transaction.operations.iter().filter_map(|operation| match operation {
        Operation::Write(write) => Some(write),
        Operation::Query(_) => None,
    })
}

/// The class of events that all kinds of values have, and that of strings.
const GENERIC: u8 = b'g';
const STRING: u8 = b'$';

type Event = (u8, &'static str);

/// Passes the keys of a write to `visit`, each with its event if the key changes, or only if it is new.
fn visit_events(write: &WriteOperation, visit: &mut dyn FnMut(&Blob, Event, bool)) {
    let (set, expire) = ((STRING, "set"), (GENERIC, "expire"));
    match write {
        WriteOperation::Set { key, expiry, .. } => {
            visit(key, set, false);
            if let Expiry::In { .. } | Expiry::At(_) = expiry {
                visit(key, expire, false);
            }
        }
        WriteOperation::Delete { keys } | WriteOperation::CompareDelete { keys, .. } => {
            keys.iter().for_each(|key| visit(key, (GENERIC, "del"), false));
        }
        WriteOperation::Add { key, .. } => visit(key, (STRING, "incrby"), false),
        WriteOperation::Expire { key, .. }
        | WriteOperation::ExpireIf { key, .. }
        | WriteOperation::ExpireAt { key, .. } => visit(key, expire, false),
        WriteOperation::Persist { key } => visit(key, (GENERIC, "persist"), false),
        WriteOperation::CompareExpire { keys, .. } => {
            keys.iter().for_each(|key| visit(key, expire, false));
        }
        WriteOperation::CreateAll { keys, .. } => keys.iter().for_each(|key| {
            visit(key, set, true);
            visit(key, expire, false);
        }),
        WriteOperation::CompareOrCreate { key, .. } => {
            visit(key, set, true);
            visit(key, expire, false);
        }
        WriteOperation::SetAll { items } => items.iter().for_each(|(key, _)| visit(key, set, false)),
        WriteOperation::Restore { key, .. } | WriteOperation::Copy { to: key, .. } => {
            visit(key, (GENERIC, "restore"), false)
        }
        WriteOperation::Collection { key, command, .. } => {
            if let Some(event) = collection_event(*command) {
                visit(key, event, false);
            }
        }
        WriteOperation::Move(ListMove { from, to, source, target }) => {
            for (key, command) in [(to, target.push()), (from, source.pop())] {
                if let Some(event) = collection_event(CollectionCommand::List(command)) {
                    visit(key, event, false);
                }
            }
        }
        WriteOperation::Publish(_) => {}
    }
}

/// The event of a command that changes a collection. `None` if it only reads.
const fn collection_event(command: CollectionCommand) -> Option<Event> {
    Some(match command {
        CollectionCommand::Hash(command) => (
            b'h',
            match command {
                HashCommand::Set | HashCommand::SetIfAbsent => "hset",
                HashCommand::Delete => "hdel",
                HashCommand::Add => "hincrby",
                HashCommand::AddFloat => "hincrbyfloat",
                HashCommand::Get
                | HashCommand::GetEach
                | HashCommand::Contains
                | HashCommand::Length
                | HashCommand::Fields
                | HashCommand::Values
                | HashCommand::Items
                | HashCommand::Scan => return None,
            },
        ),
        CollectionCommand::List(command) => (
            b'l',
            match command {
                ListCommand::PushFront | ListCommand::PushFrontIfPresent => "lpush",
                ListCommand::PushBack | ListCommand::PushBackIfPresent => "rpush",
                ListCommand::PopFront | ListCommand::TakeFirst => "lpop",
                ListCommand::PopBack | ListCommand::TakeLast => "rpop",
                ListCommand::Set => "lset",
                ListCommand::Remove => "lrem",
                ListCommand::Trim => "ltrim",
                ListCommand::Insert => "linsert",
                ListCommand::Length | ListCommand::Range | ListCommand::Get | ListCommand::Find => {
                    return None;
                }
            },
        ),
        CollectionCommand::Set(command) => (
            b's',
            match command {
                SetCommand::Add => "sadd",
                SetCommand::Remove => "srem",
                SetCommand::Pop => "spop",
                SetCommand::Contains
                | SetCommand::ContainsEach
                | SetCommand::Length
                | SetCommand::Members
                | SetCommand::Random
                | SetCommand::Scan => return None,
            },
        ),
        CollectionCommand::SortedSet(command) => (
            b'z',
            match command {
                SortedSetCommand::Add => "zadd",
                SortedSetCommand::Increment => "zincr",
                SortedSetCommand::Remove => "zrem",
                SortedSetCommand::RemoveRange => "zremrangebyscore",
                SortedSetCommand::PopMin => "zpopmin",
                SortedSetCommand::PopMax => "zpopmax",
                SortedSetCommand::Length
                | SortedSetCommand::Score
                | SortedSetCommand::ScoreEach
                | SortedSetCommand::Rank
                | SortedSetCommand::ReverseRank
                | SortedSetCommand::Range
                | SortedSetCommand::Count
                | SortedSetCommand::Items
                | SortedSetCommand::Scan => return None,
            },
        ),
        CollectionCommand::Stream(command) => (
            b't',
            match command {
                StreamCommand::Add => "xadd",
                StreamCommand::Delete => "xdel",
                StreamCommand::Trim => "xtrim",
                StreamCommand::Groups(command) => match command {
                    GroupCommand::Create => "xgroup-create",
                    GroupCommand::SetPosition => "xgroup-setid",
                    GroupCommand::Destroy => "xgroup-destroy",
                    GroupCommand::CreateConsumer => "xgroup-createconsumer",
                    GroupCommand::DeleteConsumer => "xgroup-delconsumer",
                    GroupCommand::Read
                    | GroupCommand::Acknowledge
                    | GroupCommand::Pending
                    | GroupCommand::Claim
                    | GroupCommand::ClaimNext
                    | GroupCommand::List
                    | GroupCommand::ListConsumers => return None,
                },
                StreamCommand::Length
                | StreamCommand::Range
                | StreamCommand::ReverseRange
                | StreamCommand::ReadAfter
                | StreamCommand::LastId
                | StreamCommand::Describe => return None,
            },
        ),
    })
}
