//! The description of a command.

use super::{Context, ParseResult};
use crate::resp::{Request, Value};

/// All that the server knows about a command, or about a subcommand that differs from its command.
#[derive(Debug)]
pub(crate) struct Row {
    /// Such as `get` or `acl|setuser`.
    pub(crate) name: &'static str,
    /// Minimum and maximum number of parts, including the name.
    pub(crate) arity: (usize, usize),
    pub(crate) keys: Keys,
    pub(crate) categories: Categories,
    pub(crate) order: Order,
    pub(crate) parse: fn(&Request<'_>, &Context<'_>) -> ParseResult,
}

/// The kind of access that a command needs to a key, or that a user's pattern grants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Access {
    pub(crate) reads: bool,
    pub(crate) writes: bool,
}

impl Access {
    pub(crate) const READ: Self = Self { reads: true, writes: false };
    pub(crate) const WRITE: Self = Self { reads: false, writes: true };
    /// Changes a value, and reveals something of it.
    pub(crate) const FULL: Self = Self { reads: true, writes: true };
    /// Only names a key.
    pub(crate) const NONE: Self = Self { reads: false, writes: false };

    pub(crate) const fn includes(self, needed: Self) -> bool {
        (self.reads || !needed.reads) && (self.writes || !needed.writes)
    }
}

/// Replaces the position of a key if a command may use any key.
pub(crate) const EVERY_KEY: usize = usize::MAX;

/// Visits the position of each key of a request, with the access that it needs.
type FindKeys = fn(&Request<'_>, &mut dyn FnMut(usize, Access));

/// The names in a request for which a user needs a permission.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Keys {
    pub(crate) kind: NameKind,
    pub(super) positions: Positions,
    /// The access to the first name, and to the others.
    pub(super) access: (Access, Access),
    /// Replaces `positions` and `access`, if options or numbers in the request matter.
    pub(super) find: Option<FindKeys>,
}

/// The positions of the names in a request, as `COMMAND` returns them.
#[derive(Clone, Copy, Debug)]
pub(super) struct Positions {
    /// Zero if the request has no names at fixed positions.
    pub(super) first: usize,
    /// Counts from the end if it is negative.
    pub(super) last: isize,
    pub(super) step: usize,
}

impl Positions {
    pub(super) const NONE: Self = Self { first: 0, last: 0, step: 0 };
}

/// What the names in a request stand for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NameKind {
    Key,
    /// A lock, a saga or a queue. The patterns for keys apply.
    Name,
    Channel,
    Pattern,
}

impl Keys {
    pub(crate) fn visit(&self, request: &Request<'_>, visit: &mut dyn FnMut(usize, Access)) {
        match (self.find, self.positions) {
            (Some(find), _) => find(request, visit),
            (None, Positions { first: 0, .. }) => {}
            (None, Positions { first, last, step }) => {
                let last =
                    usize::try_from(last).unwrap_or_else(|_| request.len().saturating_add_signed(last));
                for at in (first..request.len().min(last + 1)).step_by(step) {
                    visit(at, if at == first { self.access.0 } else { self.access.1 });
                }
            }
        }
    }
}

/// The categories of a command in rules such as `+@read`. They are those of Redis, and `lock` and `saga`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Categories(pub(super) u32);

/// Defines a bit for each name.
macro_rules! categories {
    ($($constant:ident $name:literal)*) => {
        #[allow(clippy::upper_case_acronyms, reason = "they number the constants")]
        enum Bit { $($constant),* }
        $(pub(super) const $constant: u32 = 1 << Bit::$constant as u32;)*
        const NAMES: &[(&str, u32)] = &[$(($name, $constant)),*];
    };
}

// The last three have no commands here, but rules for Redis name them.
categories! {
    READ "read" WRITE "write" STRING "string" KEYSPACE "keyspace" LOCK "lock" SAGA "saga"
    TRANSACTION "transaction" SCRIPTING "scripting" CONNECTION "connection" ADMIN "admin"
    DANGEROUS "dangerous" BLOCKING "blocking" HASH "hash" LIST "list" PUBSUB "pubsub" SET "set"
    SORTEDSET "sortedset" STREAM "stream" BITMAP "bitmap" GEO "geo" HYPERLOGLOG "hyperloglog"
}

impl Categories {
    pub(crate) const WRITE: Self = Self(WRITE);

    pub(crate) fn names() -> impl Iterator<Item = &'static str> {
        NAMES.iter().map(|(name, _)| *name)
    }

    /// The category with this name, or all.
    pub(crate) fn named(name: &str) -> Option<Self> {
        let all = [("all", u32::MAX)];
        all.iter()
            .chain(NAMES)
            .find(|(known, _)| name.eq_ignore_ascii_case(known))
            .map(|(_, bits)| Self(*bits))
    }

    pub(crate) const fn intersects(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }
}

/// Flags that say when a connection may handle a command. The [class](crate::connection) of its call then
/// decides which requests may run beside it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Order(pub(super) u8);

/// The default: the command runs once this node knows the users of the cluster, and the client is logged in.
pub(super) const USUAL: u8 = 0;
/// The command needs no majority, and also runs before this node knows the users. The node's list may be
/// outdated then, so the reply must reveal no keys, settings or other clients.
pub(super) const LOCAL: u8 = 1;
/// The command also runs before the client is logged in.
pub(super) const GUEST: u8 = 1 << 1;
/// The command also runs while a RESP2 client is subscribed.
pub(super) const SUBSCRIBED: u8 = 1 << 2;
/// The command takes effect, or reads what other requests change, as soon as it is handled. So it waits until
/// the earlier requests have completed.
pub(super) const AT_ONCE: u8 = 1 << 3;
/// The command also runs while earlier subscriptions wait for their confirmations.
pub(super) const SUBSCRIBES: u8 = 1 << 4;
/// The command is not allowed in a script. It would act before the script's writes commit, and again at each
/// retry.
pub(super) const NO_SCRIPT: u8 = 1 << 5;
/// Like `NO_SCRIPT`, and the command is written to the audit log. It changes the cluster or its users, or
/// needs all keys.
pub(super) const AUDITED: u8 = 1 << 6 | NO_SCRIPT;

impl Order {
    pub(crate) const LOCAL: Self = Self(LOCAL);
    pub(crate) const GUEST: Self = Self(GUEST);
    pub(crate) const SUBSCRIBED: Self = Self(SUBSCRIBED);
    pub(crate) const AT_ONCE: Self = Self(AT_ONCE);
    pub(crate) const SUBSCRIBES: Self = Self(SUBSCRIBES);
    pub(crate) const NO_SCRIPT: Self = Self(NO_SCRIPT);
    pub(crate) const AUDITED: Self = Self(AUDITED);
}

impl Row {
    /// The row of a request.
    pub(crate) fn of(request: &Request<'_>) -> Option<&'static Self> {
        Self::find(request.part(0), request.part(1))
    }

    /// The row of a subcommand if it has its own, and otherwise the row of its command.
    pub(crate) fn find(command: &[u8], subcommand: &[u8]) -> Option<&'static Self> {
        let at = super::ROWS
            .iter()
            .position(|row| command.eq_ignore_ascii_case(row.name.as_bytes()) && !row.is_subcommand())?;

        let mut subcommands =
            super::ROWS[at + 1..].iter().map_while(|row| Some((row, row.name.split_once('|')?.1)));
        let found = subcommands.find(|(_, name)| subcommand.eq_ignore_ascii_case(name.as_bytes()));
        Some(found.map_or(&super::ROWS[at], |(row, _)| row))
    }

    /// The name without that of a subcommand.
    pub(crate) fn command(&self) -> &'static str {
        self.name.split_once('|').map_or(self.name, |(command, _)| command)
    }

    pub(crate) fn is_subcommand(&self) -> bool {
        self.name.contains('|')
    }

    pub(crate) const fn has(&self, order: Order) -> bool {
        self.order.0 & order.0 == order.0
    }

    /// The entry in the reply to `COMMAND`. Clients choose a node by its flags and positions.
    pub(super) fn describe(&self) -> Value {
        let (min, max) = self.arity;
        let arity = if min == max { min as i64 } else { -(min as i64) };

        let Keys { kind, positions, find, .. } = self.keys;
        let Positions { first, last, step } = if kind == NameKind::Key { positions } else { Positions::NONE };

        let is_in = |category| self.categories.intersects(Categories(category));
        let flags = [
            ("readonly", is_in(READ)),
            ("write", is_in(WRITE)),
            ("pubsub", is_in(PUBSUB) && self.name != "pubsub"),
            ("movablekeys", find.is_some() && is_in(SCRIPTING | STREAM)),
        ];
        let flags = flags.into_iter().filter(|(_, is_set)| *is_set).map(|(flag, _)| Value::simple(flag));

        let mut entry = vec![Value::text(self.name), Value::Integer(arity), Value::Array(flags.collect())];
        entry.extend([first as i64, last as i64, step as i64].map(Value::Integer));
        Value::Array(entry)
    }
}
