//! The latest refusals on this node, for `ACL LOG`.

use crate::resp::Value;
use crate::sync::{Mutex, Timers};
use quorate::Instant;
use std::collections::VecDeque;
use std::time::Duration;

/// Maximum number of entries.
const ENTRIES: usize = 128;
/// For this time after an entry was created, a repetition of its refusal increments the entry's count instead
/// of adding a new entry.
const MERGE_TIME: Duration = Duration::from_secs(60);

/// A refused command or login.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Refusal {
    /// `auth`, `command`, `key` or `channel`.
    pub(crate) reason: &'static str,
    /// `toplevel`, `multi` or `lua`.
    pub(crate) context: &'static str,
    /// The command or the key.
    pub(crate) object: String,
    pub(crate) user: String,
    /// The connection, as `CLIENT LIST` of Redis describes it.
    pub(crate) client: String,
}

#[derive(Debug)]
struct Entry {
    number: i64,
    refusal: Refusal,
    count: i64,
    created_at: Instant,
    created_at_millis: i64,
    updated_at_millis: i64,
}

impl Entry {
    /// Returns true if a refusal counts as a repetition of this entry. The client may differ.
    fn absorbs(&self, refusal: &Refusal, now: Instant) -> bool {
        let Refusal { reason, context, object, user, client: _ } = &self.refusal;
        *reason == refusal.reason
            && *context == refusal.context
            && *object == refusal.object
            && *user == refusal.user
            && now.since(self.created_at) < MERGE_TIME
    }
}

/// The latest refusals, the newest first.
#[derive(Debug)]
pub(crate) struct AccessLog {
    entries: Mutex<Entries>,
    timers: Timers,
}

#[derive(Debug, Default)]
struct Entries {
    latest: VecDeque<Entry>,
    count: i64,
}

impl AccessLog {
    pub(crate) fn new(timers: Timers) -> Self {
        Self { entries: Mutex::default(), timers }
    }

    /// Records a refusal as the newest entry. A repeated refusal updates its existing entry.
    pub(crate) fn add(&self, refusal: Refusal) {
        let Refusal { reason, object, user, client, .. } = &refusal;
        // A failed login has its own line, which omits a name that may be a password.
        if *reason != "auth" {
            tracing::debug!(reason, object, user, client, "refused");
        }

        let now = self.timers.now();
        let now_millis = self.timers.unix_millis().cast_signed();
        let mut entries = self.entries.lock();
        let position = entries.latest.iter().position(|entry| entry.absorbs(&refusal, now));
        let repeated_entry = position.and_then(|index| entries.latest.remove(index));
        let mut entry = match repeated_entry {
            Some(entry) => Entry { refusal, ..entry },
            None => {
                let number = entries.count;
                entries.count += 1;
                Entry {
                    number,
                    refusal,
                    count: 0,
                    created_at: now,
                    created_at_millis: now_millis,
                    updated_at_millis: 0,
                }
            }
        };

        entry.count += 1;
        entry.updated_at_millis = now_millis;
        entries.latest.push_front(entry);
        entries.latest.truncate(ENTRIES);
    }

    /// The reply to `ACL LOG`.
    pub(crate) fn show(&self, max_entries: usize) -> Value {
        let format_entry = |entry: &Entry| {
            let Refusal { reason, context, object, user, client } = &entry.refusal;
            let age = self.timers.now().since(entry.created_at);
            Value::map([
                ("count", Value::Integer(entry.count)),
                ("reason", Value::text(reason)),
                ("context", Value::text(context)),
                ("object", Value::text(object)),
                ("username", Value::text(user)),
                ("age-seconds", Value::text(&format!("{:.3}", age.as_secs_f64()))),
                ("client-info", Value::text(client)),
                ("entry-id", Value::Integer(entry.number)),
                ("timestamp-created", Value::Integer(entry.created_at_millis)),
                ("timestamp-last-updated", Value::Integer(entry.updated_at_millis)),
            ])
        };
        Value::Array(self.entries.lock().latest.iter().take(max_entries).map(format_entry).collect())
    }

    pub(crate) fn reset(&self) {
        self.entries.lock().latest.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn same_refusals_are_counted_and_the_latest_are_kept() {
        let log = AccessLog::new(Timers::new(std::task::Waker::noop().clone()));
        let refusal = |object: usize| Refusal {
            reason: "key",
            context: "toplevel",
            object: object.to_string(),
            user: "ann".to_owned(),
            client: String::new(),
        };
        for object in (0..ENTRIES + 3).chain([5]) {
            log.add(refusal(object));
        }
        let latest =
            || log.entries.lock().latest.iter().map(|entry| (entry.number, entry.count)).collect::<Vec<_>>();
        assert_eq!(latest().len(), ENTRIES);
        assert_eq!(latest()[..2], [(5, 2), (ENTRIES as i64 + 2, 1)]);

        log.reset();
        assert!(latest().is_empty());
    }
}
