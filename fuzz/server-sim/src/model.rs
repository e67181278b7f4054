//! The operations of the clients, and a model of one sequential Redis with a lock service.

use std::collections::{BTreeMap, VecDeque};

/// Releases a lock. The server recognizes it.
const RELEASE: &str =
    "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) else return 0 end";
/// Moves the value of a key to one that is not declared.
const MOVE: &str =
    "local v = redis.call('getdel', KEYS[1]) if v then redis.call('set', ARGV[1], v) end return v";
const READ: &str = "return { redis.call('get', KEYS[1]), redis.call('get', KEYS[2]) }";

/// The strings of a round.
pub(crate) const KEYS: [char; 4] = ['a', 'b', 'c', 'd'];
/// Names that clients take as keys and with sessions.
pub(crate) const LOCKS: [char; 2] = ['x', 'y'];
/// Elements move from the first one to the second.
pub(crate) const LISTS: [char; 2] = ['p', 'q'];

/// A request for the names of one round. Values are numbers that occur once.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
    Get(char),
    Set(char, u64),
    Append(char, u64),
    Delete(char),
    GetAll(Vec<char>),
    SetAll(Vec<char>, u64),
    /// `SET NX`.
    Create(char, u64),
    /// These three are scripts.
    Release(char, u64),
    Rename(char, char),
    ReadBoth(char, char),
    Push(u64),
    /// With the milliseconds to wait.
    Pop(char, u64),
    Move,
    List(char),
    /// With the number of the client.
    Watch(char, usize),
    /// `MULTI`, after the `WATCH` of this client.
    Multi(Vec<Operation>, Option<usize>),
    AddUser,
    DeleteUser,
    /// With the session, and the milliseconds to wait.
    Acquire(Vec<char>, u64, u64),
    /// With the session and the token.
    Unlock(char, u64, u64),
    Publish(u64),
}

impl Operation {
    /// Its requests. The reply to the last one counts.
    pub(crate) fn requests(&self, round: usize) -> Vec<Vec<String>> {
        let key = |name: &char| format!("{name}{round}");
        let keys = |names: &[char], value: &str| {
            names.iter().map(|name| format!(" {}{value}", key(name))).collect::<String>()
        };
        let words = |line: &str| line.split(' ').map(str::to_owned).collect::<Vec<_>>();
        let eval = |script: &str, rest: String| {
            vec![[words("EVAL"), vec![script.to_owned()], words(&rest)].concat()]
        };
        let [first, second] = LISTS.each_ref().map(key);
        let line = match self {
            Self::Get(name) => format!("GET {}", key(name)),
            Self::Set(name, value) => format!("SET {} {value}", key(name)),
            Self::Append(name, value) => format!("APPEND {} .{value}", key(name)),
            Self::Delete(name) => format!("DEL {}", key(name)),
            Self::GetAll(names) => format!("MGET{}", keys(names, "")),
            Self::SetAll(names, value) => format!("MSET{}", keys(names, &format!(" {value}"))),
            Self::Create(name, value) => format!("SET {} {value} NX", key(name)),
            Self::Release(name, value) => return eval(RELEASE, format!("1 {} {value}", key(name))),
            Self::Rename(from, to) => return eval(MOVE, format!("1{}", keys(&[*from, *to], ""))),
            Self::ReadBoth(one, other) => return eval(READ, format!("2{}", keys(&[*one, *other], ""))),
            Self::Push(value) => format!("RPUSH {first} {value}"),
            Self::Pop(name, 0) => format!("LPOP {}", key(name)),
            Self::Pop(name, millis) => format!("BLPOP {} {}", key(name), *millis as f64 / 1e3),
            Self::Move => format!("LMOVE {first} {second} LEFT RIGHT"),
            Self::List(name) => format!("LRANGE {} 0 -1", key(name)),
            Self::Watch(name, _) => format!("WATCH {}", key(name)),
            Self::Multi(operations, _) => {
                let queued = operations.iter().flat_map(|operation| operation.requests(round));
                return [words("MULTI")].into_iter().chain(queued).chain([words("EXEC")]).collect();
            }
            Self::AddUser => format!("ACL SETUSER u{round} on"),
            Self::DeleteUser => format!("ACL DELUSER u{round}"),
            Self::Acquire(names, session, millis) if names.len() == 1 => {
                format!("LOCK.ACQUIRE {session}{} {millis}", keys(names, ""))
            }
            Self::Acquire(names, session, millis) => {
                format!("LOCK.ACQUIREALL {session} {millis}{}", keys(names, ""))
            }
            Self::Unlock(name, session, token) => format!("LOCK.RELEASE {session} {} {token}", key(name)),
            Self::Publish(value) => format!("PUBLISH news {value}"),
        };
        vec![words(&line)]
    }

    /// Returns true if the model has to consider it although its reply is unknown. A session that holds a
    /// lock without knowing it only makes others fail, which the model always allows.
    pub(crate) const fn matters_without_reply(&self) -> bool {
        !matches!(
            self,
            Self::Get(_)
                | Self::GetAll(_)
                | Self::ReadBoth(..)
                | Self::List(_)
                | Self::Watch(..)
                | Self::Acquire(..)
                | Self::Publish(_)
        )
    }
}

/// The reads that show all that is left of a round.
pub(crate) fn final_reads() -> Vec<Operation> {
    let strings = Operation::GetAll(KEYS.into_iter().chain(LOCKS).collect());
    [strings].into_iter().chain(LISTS.map(Operation::List)).collect()
}

/// The bytes of a request.
pub(crate) fn encode(request: &[impl AsRef<str>]) -> Vec<u8> {
    let mut bytes = format!("*{}\r\n", request.len()).into_bytes();
    for part in request.iter().map(AsRef::as_ref) {
        bytes.extend(format!("${}\r\n{part}\r\n", part.len()).bytes());
    }
    bytes
}

/// The state of one round.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Model {
    strings: BTreeMap<char, String>,
    lists: [VecDeque<u64>; 2],
    has_user: bool,
    /// The session that holds each lock, and the last token of the lock.
    locks: [(Option<u64>, u64); 2],
    /// By client: a key and its value then.
    watched: BTreeMap<usize, (char, Option<String>)>,
}

impl Model {
    /// Executes an operation. Returns false if it cannot have this reply now. `None` stands for any reply.
    pub(crate) fn apply(&mut self, operation: &Operation, reply: Option<&str>) -> bool {
        match (operation, reply) {
            (Operation::Publish(_), _) => true,
            // A lock can be held for a moment by an attempt that fails.
            (Operation::Acquire(..), Some("nil")) => true,
            (Operation::Create(name, _), Some("nil")) if LOCKS.contains(name) => true,
            (Operation::Acquire(names, session, _), tokens) => names
                .iter()
                .zip(numbers(tokens.unwrap_or_default()))
                .all(|(name, token)| self.grant(*name, *session, token)),
            // A key also counts as changed if it has got its old value back.
            (Operation::Multi(_, Some(_)), Some("nil")) => true,
            (Operation::Multi(_, Some(client)), Some(_))
                if self
                    .watched
                    .remove(client)
                    .is_none_or(|(name, value)| self.strings.get(&name) != value.as_ref()) =>
            {
                false
            }
            // The reply to `BLPOP` also has the key.
            (Operation::Pop(_, 1..), Some(reply)) => {
                reply.trim_end_matches(']').rsplit(' ').next() == Some(&self.execute(operation))
            }
            (operation, reply) => {
                let expected = self.execute(operation);
                reply.is_none_or(|reply| reply == expected)
            }
        }
    }

    fn grant(&mut self, name: char, session: u64, token: u64) -> bool {
        let (holder, last_token) =
            std::mem::replace(&mut self.locks[usize::from(name == LOCKS[1])], (Some(session), token));
        !self.strings.contains_key(&name)
            && if holder == Some(session) {
                token == last_token
            } else {
                holder.is_none() && token > last_token
            }
    }

    /// The reply of Redis.
    fn execute(&mut self, operation: &Operation) -> String {
        let (get, flag) = (
            |model: &Self, name| text(model.strings.get(&name)),
            |is_true: bool| u8::from(is_true).to_string(),
        );
        let ok = || "OK".to_owned();
        match *operation {
            Operation::Get(name) => get(self, name),
            Operation::Set(name, value) => self.execute(&Operation::SetAll(vec![name], value)),
            Operation::Append(name, value) => {
                let string = self.strings.entry(name).or_default();
                *string += &format!(".{value}");
                string.len().to_string()
            }
            Operation::Delete(name) => flag(self.strings.remove(&name).is_some()),
            Operation::GetAll(ref names) => list(names.iter().map(|name| get(self, *name))),
            Operation::SetAll(ref names, value) => {
                self.strings.extend(names.iter().map(|name| (*name, value.to_string())));
                ok()
            }
            Operation::Create(name, value) => {
                let is_held =
                    LOCKS.iter().zip(self.locks).any(|(lock, (holder, _))| *lock == name && holder.is_some());
                if is_held || self.strings.contains_key(&name) {
                    text(None::<u64>)
                } else {
                    self.execute(&Operation::Set(name, value))
                }
            }
            Operation::Release(name, value) => {
                flag(get(self, name) == value.to_string() && self.strings.remove(&name).is_some())
            }
            Operation::Rename(from, to) => {
                let value = self.strings.remove(&from);
                self.strings.extend(value.clone().map(|value| (to, value)));
                text(value)
            }
            Operation::ReadBoth(one, other) => self.execute(&Operation::GetAll(vec![one, other])),
            Operation::Push(value) => {
                self.lists[0].push_back(value);
                self.lists[0].len().to_string()
            }
            Operation::Pop(name, _) => text(self.lists[usize::from(name == LISTS[1])].pop_front()),
            Operation::Move => {
                text(self.lists[0].pop_front().inspect(|value| self.lists[1].push_back(*value)))
            }
            Operation::List(name) => {
                list(self.lists[usize::from(name == LISTS[1])].iter().map(u64::to_string))
            }
            Operation::Watch(name, client) => {
                self.watched.insert(client, (name, self.strings.get(&name).cloned()));
                ok()
            }
            Operation::Multi(ref operations, _) => {
                list(operations.iter().map(|operation| self.execute(operation)))
            }
            Operation::AddUser => {
                self.has_user = true;
                ok()
            }
            Operation::DeleteUser => flag(std::mem::take(&mut self.has_user)),
            Operation::Unlock(name, session, token) => {
                let (holder, last_token) = &mut self.locks[usize::from(name == LOCKS[1])];
                flag(holder.take_if(|holder| (*holder, *last_token) == (session, token)).is_some())
            }
            Operation::Acquire(..) | Operation::Publish(_) => unreachable!("their replies are not computed"),
        }
    }
}

fn text(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "nil".to_owned(), |value| value.to_string())
}

pub(crate) fn list(items: impl Iterator<Item = String>) -> String {
    format!("[{}]", items.collect::<Vec<_>>().join(" "))
}

/// The numbers in a reply.
pub(crate) fn numbers(reply: &str) -> impl Iterator<Item = u64> {
    reply.split(['[', ' ', ']']).filter_map(|word| word.parse().ok())
}
