//! The description of a command.

use super::{Context, ParseResult};
use crate::resp::{Request, Value};

/// One row of the command table. It describes a command, or a subcommand that differs from its command.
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
    /// Read and write access, as for a command that changes a value and also reveals some of it.
    pub(crate) const FULL: Self = Self { reads: true, writes: true };
    /// The user needs a pattern that matches the key, but neither read nor write access.
    pub(crate) const NONE: Self = Self { reads: false, writes: false };

    pub(crate) const fn includes(self, needed: Self) -> bool {
        (self.reads || !needed.reads) && (self.writes || !needed.writes)
    }
}

/// A special key position, which means that the command may access any key.
pub(crate) const EVERY_KEY: usize = usize::MAX;

/// Visits the position of each key of a request, with the access that it needs.
type FindKeys = fn(&Request<'_>, &mut dyn FnMut(usize, Access));

/// The names in a request for which a user needs a permission.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Keys {
    pub(crate) kind: NameKind,
    pub(super) positions: Positions,
    /// The access that the first name needs, and the access that all further names need.
    pub(super) access: (Access, Access),
    /// Finds the names instead of `positions` and `access`, for a command whose names or access depend on its
    /// arguments.
    pub(super) find: Option<FindKeys>,
}

/// The positions of the names in a request, as `COMMAND` returns them.
#[derive(Clone, Copy, Debug)]
pub(super) struct Positions {
    /// Zero if the request has no names at fixed positions.
    pub(super) first: usize,
    /// Position of the last name. A negative position counts from the end of the request.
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
    /// Calls `visit` with the position of each key or name in the request, and with the access that it needs.
    pub(crate) fn visit(&self, request: &Request<'_>, visit: &mut dyn FnMut(usize, Access)) {
        match (self.find, self.positions) {
            (Some(find), _) => find(request, visit),
            (None, Positions { first: 0, .. }) => {}
            (None, Positions { first, last, step }) => {
                let last =
                    usize::try_from(last).unwrap_or_else(|_| request.len().saturating_add_signed(last));
                for at in (first..request.len().min(last + 1)).step_by(step) {
                    let (first_access, later_access) = self.access;
                    visit(at, if at == first { first_access } else { later_access });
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

// No command of this server is in `bitmap`, `geo` or `hyperloglog`. These categories exist so that ACL rules
// written for Redis remain valid.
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

    /// Looks up a category by name. The name `all` stands for all categories.
    pub(crate) fn named(name: &str) -> Option<Self> {
        let all = [("all", u32::MAX)];
        all.iter()
            .chain(NAMES)
            .find(|(candidate, _)| name.eq_ignore_ascii_case(candidate))
            .map(|(_, bits)| Self(*bits))
    }

    pub(crate) const fn intersects(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }
}

/// Flags that determine when a connection may handle a command. Which other requests may run concurrently is
/// decided separately, by the [class](crate::connection) of the call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Order(pub(super) u8);

/// The default: the command runs once this node knows the users of the cluster, and the client is logged in.
pub(super) const USUAL: u8 = 0;
/// The command needs no majority, and also runs before a majority has confirmed this node's list of users.
/// The permissions may be outdated at that time, so the reply must reveal no keys, settings or other clients.
pub(super) const LOCAL: u8 = 1;
/// The command may run before the client is logged in.
pub(super) const GUEST: u8 = 1 << 1;
/// The command may run while a RESP2 client is subscribed.
pub(super) const SUBSCRIBED: u8 = 1 << 2;
/// Handling the request already has an effect, or reads state that other requests change. The connection
/// therefore handles the request only after all earlier requests have completed.
pub(super) const AT_ONCE: u8 = 1 << 3;
/// The command may run while earlier subscriptions wait for their confirmations.
pub(super) const SUBSCRIBES: u8 = 1 << 4;
/// The command is not allowed in a script. It would act before the script's writes commit, and again at each
/// retry.
pub(super) const NO_SCRIPT: u8 = 1 << 5;
/// The command is written to the audit log, and is not allowed in a script. This flag marks commands that
/// change the cluster or its users, or that access all keys.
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
    pub(crate) fn of(request: &Request<'_>) -> Option<&'static Self> {
        Self::find(request.part(0), request.part(1))
    }

    /// Returns the row of the subcommand if the table has one, and otherwise the row of the command.
    pub(crate) fn find(command: &[u8], subcommand: &[u8]) -> Option<&'static Self> {
        let command_index = super::ROWS
            .iter()
            .position(|row| command.eq_ignore_ascii_case(row.name.as_bytes()) && !row.is_subcommand())?;

        // In the table, the subcommands directly follow their command.
        let mut subcommands =
            super::ROWS[command_index + 1..].iter().map_while(|row| Some((row, row.name.split_once('|')?.1)));
        let found = subcommands.find(|(_, name)| subcommand.eq_ignore_ascii_case(name.as_bytes()));
        Some(found.map_or(&super::ROWS[command_index], |(row, _)| row))
    }

    /// The name of the command without the subcommand: `acl` for `acl|setuser`.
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
        // In Redis, a negative arity means "at least this many parts".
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
