//! The latest refusals on this node, for `ACL LOG`.

use crate::resp::Value;
use crate::sync::{Mutex, Timers};
use quorate::Instant;
use std::collections::VecDeque;
use std::time::Duration;

/// Maximum number of entries.
const ENTRIES: usize = 128;
/// The same refusal within this time only raises the count of its entry.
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
    created_at: (Instant, i64),
    updated_at_millis: i64,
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

    pub(crate) fn add(&self, refusal: Refusal) {
        let Refusal { reason, object, user, client, .. } = &refusal;
        tracing::debug!(reason, object, user, client, "refused");
        let (now, now_millis) = (self.timers.now(), self.timers.unix_millis().cast_signed());
        let mut entries = self.entries.lock();
        let same = entries.latest.iter().position(|entry| {
            let Refusal { reason, context, object, user, .. } = &entry.refusal;
            (*reason, *context, object, user)
                == (refusal.reason, refusal.context, &refusal.object, &refusal.user)
                && now.since(entry.created_at.0) < MERGE_TIME
        });
        let mut entry = match same.and_then(|at| entries.latest.remove(at)) {
            Some(entry) => Entry { refusal, ..entry },
            None => {
                entries.count += 1;
                let created_at = (now, now_millis);
                Entry { number: entries.count - 1, refusal, count: 0, created_at, updated_at_millis: 0 }
            }
        };
        entry.count += 1;
        entry.updated_at_millis = now_millis;
        entries.latest.push_front(entry);
        entries.latest.truncate(ENTRIES);
    }

    /// The reply to `ACL LOG`.
    pub(crate) fn show(&self, count: usize) -> Value {
        let entry = |entry: &Entry| {
            let Refusal { reason, context, object, user, client } = &entry.refusal;
            let (created_at, created_at_millis) = entry.created_at;
            Value::map([
                ("count", Value::Integer(entry.count)),
                ("reason", Value::text(reason)),
                ("context", Value::text(context)),
                ("object", Value::text(object)),
                ("username", Value::text(user)),
                (
                    "age-seconds",
                    Value::text(&format!("{:.3}", self.timers.now().since(created_at).as_secs_f64())),
                ),
                ("client-info", Value::text(client)),
                ("entry-id", Value::Integer(entry.number)),
                ("timestamp-created", Value::Integer(created_at_millis)),
                ("timestamp-last-updated", Value::Integer(entry.updated_at_millis)),
            ])
        };
        Value::Array(self.entries.lock().latest.iter().take(count).map(entry).collect())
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
        (0..ENTRIES + 3).chain([5]).for_each(|object| log.add(refusal(object)));
        let latest =
            || log.entries.lock().latest.iter().map(|entry| (entry.number, entry.count)).collect::<Vec<_>>();
        assert_eq!(latest().len(), ENTRIES);
        assert_eq!(latest()[..2], [(5, 2), (ENTRIES as i64 + 2, 1)]);
        log.reset();
        assert!(latest().is_empty());
    }
}
