//! The command table, with one row for each command. Parsing, permission checks, the ordering of pipelined
//! requests, the reply to `COMMAND` and the documentation are all derived from this table.

use super::AnswerFormat::{Done, Double, Entries, Map, Members, Plain, Scores};
use super::ParsedCommand::{Connection, Node, Reply};
use super::collections::{pop, random, range, read, write};
use super::procedure::{element, key, run, string};
use super::row::NameKind::{Channel, Pattern};
use super::row::*;
use super::{ConnectionCommand as C, Context, NodeCommand as N, ParseResult};
use super::{acl, channels, collections, keys, lock, saga, script, server, stream};
use crate::node::pubsub::ChannelKind;
use crate::resp::{Request, Value};
use quorate_kv::keyspace::CollectionCommand::{Hash, List, Set, SortedSet, Stream};
use quorate_kv::keyspace::{
    HashCommand as H, ListCommand as L, SetCommand as S, SortedSetCommand as Z, StreamCommand as X,
};

/// The maximum arity of a command that takes any number of arguments: only the limit for all requests
/// applies.
const ANY: usize = crate::resp::MAX_PARTS;
const R: Access = Access::READ;
const W: Access = Access::WRITE;
const RW: Access = Access::FULL;

/// Name, arity, keys with their access, categories, order, function. Frequent commands come first, and
/// subcommands follow their command.
#[rustfmt::skip]
pub(crate) static ROWS: &[Row] = &[
    row("set", (3, ANY), found(1, visit_set_key), WRITE | STRING, USUAL, keys::set),
    row("get", (2, 2), key(R), READ | STRING, USUAL, keys::get),
    row("evalsha", (3, ANY), found(0, visit_eval_keys), SCRIPTING, USUAL, script::eval),
    row("eval", (3, ANY), found(0, visit_eval_keys), SCRIPTING, USUAL, script::eval),
    row("del", (2, ANY), keys(1, -1, W, W), WRITE | KEYSPACE, USUAL, keys::del),
    row("incr", (2, 2), key(RW), WRITE | STRING, USUAL, |r, _| keys::add(r, Some(1))),
    row("fence", (2, 3), key(R), READ | STRING, USUAL, keys::fence),
    row("pttl", (2, 2), key(R), READ | KEYSPACE, USUAL, keys::ttl),
    row("ttl", (2, 2), key(R), READ | KEYSPACE, USUAL, keys::ttl),
    row("mset", (3, ANY), PAIRS, WRITE | STRING, USUAL, keys::mset),
    row("exists", (2, ANY), keys(1, -1, R, R), READ | KEYSPACE, USUAL, keys::exists),
    row("mget", (2, ANY), keys(1, -1, R, R), READ | STRING, USUAL, keys::mget),
    row("pexpire", (3, ANY), key(W), WRITE | KEYSPACE, USUAL, keys::expire),
    row("expire", (3, ANY), key(W), WRITE | KEYSPACE, USUAL, keys::expire),
    row("pexpireat", (3, ANY), key(W), WRITE | KEYSPACE, USUAL, keys::expire),
    row("expireat", (3, ANY), key(W), WRITE | KEYSPACE, USUAL, keys::expire),
    row("persist", (2, 2), key(W), WRITE | KEYSPACE, USUAL, keys::persist),
    row("incrby", (3, 3), key(RW), WRITE | STRING, USUAL, |r, _| keys::add(r, r.integer(2))),
    row("decr", (2, 2), key(RW), WRITE | STRING, USUAL, |r, _| keys::add(r, Some(-1))),
    row("decrby", (3, 3), key(RW), WRITE | STRING, USUAL, keys::decrby),
    row("setnx", (3, 3), key(W), WRITE | STRING, USUAL, keys::setnx),
    row("setex", (4, 4), key(W), WRITE | STRING, USUAL, keys::setex),
    row("psetex", (4, 4), key(W), WRITE | STRING, USUAL, keys::setex),
    row("getset", (3, 3), key(RW), WRITE | STRING, USUAL, keys::getset),
    row("getdel", (2, 2), key(RW), WRITE | STRING, USUAL, keys::getdel),
    row("strlen", (2, 2), key(R), READ | STRING, USUAL, keys::strlen),
    row("unlink", (2, ANY), keys(1, -1, W, W), WRITE | KEYSPACE, USUAL, keys::del),
    row("type", (2, 2), key(R), READ | KEYSPACE, USUAL, keys::type_of),
    row("scan", (2, ANY), NONE, READ | KEYSPACE, USUAL, keys::scan),
    row("keys", (2, 2), NONE, READ | KEYSPACE | DANGEROUS, USUAL, keys::keys),
    row("flushdb", (1, 2), ALL_KEYS, WRITE | KEYSPACE | DANGEROUS, AUDITED, keys::flush),
    row("flushall", (1, 2), ALL_KEYS, WRITE | KEYSPACE | DANGEROUS, AUDITED, keys::flush),
    row("dump", (2, 4), key(R), READ | KEYSPACE, USUAL, keys::dump),
    row("restore", (4, ANY), key(W), WRITE | KEYSPACE, USUAL, keys::restore),
    row("rename", (3, 3), keys(1, 2, RW, W), WRITE | KEYSPACE, USUAL, |r, _| run(r, key::rename)),
    row("touch", (2, ANY), keys(1, -1, R, R), READ | KEYSPACE, USUAL, keys::exists),
    row("getex", (2, ANY), key(RW), WRITE | STRING, USUAL, |r, _| run(r, string::getex)),
    row("msetnx", (3, ANY), PAIRS, WRITE | STRING, USUAL, |r, _| run(r, string::msetnx)),
    row("append", (3, 3), key(W), WRITE | STRING, USUAL, keys::append),
    row("getrange", (4, 4), key(R), READ | STRING, USUAL, |r, _| run(r, string::getrange)),
    row("delifeq", (3, 3), key(RW), WRITE | STRING, USUAL, keys::delifeq),
    row("delex", (2, 4), key(RW), WRITE | STRING, USUAL, |r, _| run(r, string::delex)),
    row("expiretime", (2, 2), key(R), READ | KEYSPACE, USUAL, keys::expiretime),
    row("pexpiretime", (2, 2), key(R), READ | KEYSPACE, USUAL, keys::expiretime),
    row("publish", (3, 3), channels(Channel, 1), PUBSUB, USUAL, channels::publish),
    row("subscribe", (2, ANY), channels(Channel, -1), PUBSUB, SUBSCRIBED | AT_ONCE | SUBSCRIBES,
        |r, _| Ok(Connection(C::Subscribe(ChannelKind::Channel, r.blobs(1))))),
    row("psubscribe", (2, ANY), channels(Pattern, -1), PUBSUB, SUBSCRIBED | AT_ONCE | SUBSCRIBES,
        |r, _| Ok(Connection(C::Subscribe(ChannelKind::Pattern, r.blobs(1))))),
    row("unsubscribe", (1, ANY), NONE, PUBSUB, SUBSCRIBED | AT_ONCE,
        |r, _| Ok(Connection(C::Unsubscribe(ChannelKind::Channel, r.blobs(1))))),
    row("punsubscribe", (1, ANY), NONE, PUBSUB, SUBSCRIBED | AT_ONCE,
        |r, _| Ok(Connection(C::Unsubscribe(ChannelKind::Pattern, r.blobs(1))))),
    row("pubsub", (2, ANY), NONE, PUBSUB, USUAL, channels::pubsub),
    row("dbsize", (1, 1), NONE, READ | KEYSPACE, USUAL, keys::dbsize),
    row("multi", (1, 1), NONE, TRANSACTION, USUAL, |_, _| Ok(Connection(C::Multi))),
    row("exec", (1, 1), NONE, TRANSACTION, USUAL, |_, _| Ok(Connection(C::Exec))),
    row("discard", (1, 1), NONE, TRANSACTION, USUAL, |_, _| Ok(Connection(C::Discard))),
    row("watch", (2, ANY), keys(1, -1, R, R), TRANSACTION, USUAL,
        |r, _| Ok(Connection(C::Watch(r.blobs(1))))),
    row("unwatch", (1, 1), NONE, TRANSACTION, USUAL, |_, _| Ok(Connection(C::Unwatch))),
    row("ping", (1, 2), NONE, CONNECTION, LOCAL, server::ping),
    row("echo", (2, 2), NONE, CONNECTION, LOCAL, |r, _| Ok(Reply(Value::Bulk(r.blob(1))))),
    row("time", (1, 1), NONE, CONNECTION, LOCAL | AT_ONCE, server::time),
    row("hello", (1, ANY), NONE, CONNECTION, LOCAL | GUEST | AT_ONCE, server::hello),
    row("auth", (2, 3), NONE, CONNECTION, LOCAL | GUEST, server::auth),
    row("select", (2, 2), NONE, CONNECTION, LOCAL, server::select),
    row("client", (2, ANY), NONE, CONNECTION, LOCAL | AT_ONCE, server::client),
    row("client|kill", (2, ANY), NONE, CONNECTION | ADMIN | DANGEROUS, AT_ONCE | AUDITED, server::client),
    row("client|list", (2, ANY), NONE, CONNECTION | ADMIN | DANGEROUS, AT_ONCE, server::client),
    row("eval_ro", (3, ANY), found(0, visit_eval_keys), READ | SCRIPTING, USUAL, script::eval),
    row("evalsha_ro", (3, ANY), found(0, visit_eval_keys), READ | SCRIPTING, USUAL, script::eval),
    row("script", (2, ANY), NONE, SCRIPTING, AT_ONCE | NO_SCRIPT, script::script),
    row("cluster", (2, 2), NONE, CONNECTION, USUAL, server::cluster),
    row("sentinel", (2, 3), NONE, CONNECTION, LOCAL, server::sentinel),
    row("role", (1, 1), NONE, CONNECTION, LOCAL, |_, _| Ok(Node(N::Role))),
    row("wait", (3, 3), NONE, CONNECTION | BLOCKING, USUAL, server::wait),
    row("readonly", (1, 1), NONE, CONNECTION, USUAL, |_, _| Ok(Reply(Value::OK))),
    row("readwrite", (1, 1), NONE, CONNECTION, USUAL, |_, _| Ok(Reply(Value::OK))),
    row("command", (1, ANY), NONE, CONNECTION, LOCAL, server::command),
    row("config", (2, ANY), NONE, ADMIN | DANGEROUS, USUAL, server::config),
    row("config|set", (2, ANY), NONE, ADMIN | DANGEROUS, AUDITED, server::set_config),
    row("acl", (2, ANY), NONE, CONNECTION, USUAL, acl::acl),
    row("acl|cat", (2, ANY), NONE, CONNECTION, USUAL, acl::acl),
    row("acl|deluser", (2, ANY), NONE, ADMIN | DANGEROUS, AUDITED, acl::acl),
    row("acl|genpass", (2, ANY), NONE, CONNECTION, USUAL, acl::acl),
    row("acl|getuser", (2, ANY), NONE, ADMIN | DANGEROUS, USUAL, acl::acl),
    row("acl|help", (2, ANY), NONE, CONNECTION, USUAL, acl::acl),
    row("acl|list", (2, ANY), NONE, ADMIN | DANGEROUS, USUAL, acl::acl),
    row("acl|log", (2, ANY), NONE, ADMIN | DANGEROUS, USUAL, acl::acl),
    row("acl|setuser", (2, ANY), NONE, ADMIN | DANGEROUS, AUDITED, acl::acl),
    row("acl|users", (2, ANY), NONE, ADMIN | DANGEROUS, USUAL, acl::acl),
    row("acl|whoami", (2, ANY), NONE, CONNECTION, USUAL, acl::acl),
    row("info", (1, ANY), NONE, DANGEROUS, LOCAL, |_, _| Ok(Node(N::Info))),
    row("lock.renew", (2, 2), NONE, WRITE | LOCK, USUAL, lock::renew),
    row("lock.acquire", (3, 11), names(2, 2, RW), WRITE | LOCK | BLOCKING, USUAL, lock::acquire),
    row("lock.release", (4, 4), names(2, 2, RW), WRITE | LOCK, USUAL, lock::release),
    row("lock.open", (3, 3), NONE, WRITE | LOCK, USUAL, lock::open),
    row("lock.close", (2, 2), NONE, WRITE | LOCK, USUAL, lock::close),
    row("lock.cancel", (3, 3), names(2, 2, RW), WRITE | LOCK, USUAL, lock::cancel),
    row("lock.update", (4, 10), names(2, 2, RW), WRITE | LOCK, USUAL, lock::update),
    row("lock.observe", (3, 4), names(1, 1, R), READ | LOCK | BLOCKING, USUAL, lock::observe),
    row("lock.acquireall", (4, 67), names(3, -1, RW), WRITE | LOCK | BLOCKING, USUAL, lock::acquire_all),
    row("lock.list", (1, 4), NONE, READ | LOCK, USUAL, lock::list),
    row("saga.claim", (4, 5), names(1, 1, R), WRITE | SAGA | BLOCKING, USUAL, saga::claim),
    row("saga.done", (3, 4), names(1, 1, RW), WRITE | SAGA, USUAL, saga::done),
    row("saga.start", (5, ANY), SAGA_STEPS, WRITE | SAGA, USUAL, saga::start),
    row("saga.renew", (4, 4), names(1, 1, RW), WRITE | SAGA, USUAL, saga::renew),
    row("saga.fail", (4, 5), names(1, 1, RW), WRITE | SAGA, USUAL, saga::fail),
    row("saga.abort", (2, 2), names(1, 1, RW), WRITE | SAGA, USUAL, saga::abort),
    row("saga.get", (2, 2), names(1, 1, R), READ | SAGA, USUAL, saga::get),
    row("saga.list", (1, 4), NONE, READ | SAGA, USUAL, saga::list),
    row("saga.take", (4, 4), names(1, 1, RW), WRITE | SAGA, USUAL, saga::take),
    row("quit", (1, ANY), NONE, CONNECTION, LOCAL | GUEST | SUBSCRIBED, |_, _| Ok(Connection(C::Quit))),
    row("reset", (1, 1), NONE, CONNECTION, LOCAL | GUEST | SUBSCRIBED | AT_ONCE,
        |_, _| Ok(Connection(C::Reset))),
    row("lock.sessions", (1, 3), NONE, ADMIN | DANGEROUS, USUAL, lock::sessions),
    row("lock.break", (2, 2), ALL_KEYS, ADMIN | DANGEROUS, AUDITED, lock::break_lock),
    row("saga.delete", (2, 2), ALL_KEYS, ADMIN | DANGEROUS, AUDITED, saga::delete),
    row("saga.resolve", (3, 3), ALL_KEYS, ADMIN | DANGEROUS, AUDITED, saga::resolve),
    row("quorate.usage", (1, 1), NONE, ADMIN | DANGEROUS, USUAL, |_, _| Ok(Node(N::Usage))),
    row("quorate.status", (1, 2), NONE, ADMIN | DANGEROUS, LOCAL, server::status),
    row("quorate.members", (1, 1), NONE, ADMIN | DANGEROUS, LOCAL, |_, _| Ok(Node(N::Members))),
    row("quorate.nodes", (1, 1), NONE, ADMIN | DANGEROUS, LOCAL, |_, _| Ok(Node(N::Nodes))),
    row("quorate.join", (1, 1), NONE, ADMIN | DANGEROUS, LOCAL | AUDITED, |_, _| Ok(Node(N::Join))),
    row("quorate.init", (1, 1), NONE, ADMIN | DANGEROUS, LOCAL | AUDITED, server::init),
    row("quorate.upgrade", (1, 1), NONE, ADMIN | DANGEROUS, AUDITED, |_, _| Ok(Node(N::Upgrade))),
    row("quorate.remove", (2, 2), NONE, ADMIN | DANGEROUS, AUDITED, server::remove),
    row("quorate.promote", (2, 3), NONE, ADMIN | DANGEROUS, AUDITED, server::promote),
    row("quorate.demote", (2, 2), NONE, ADMIN | DANGEROUS, AUDITED, server::demote),
    row("quorate.leadership", (3, 3), NONE, ADMIN | DANGEROUS, AUDITED, server::leadership),
    row("quorate.transfer", (2, 2), NONE, ADMIN | DANGEROUS, AUDITED, server::transfer),
    row("quorate.backup", (1, 1), ALL_KEYS, ADMIN | DANGEROUS, AUDITED, |_, _| Ok(Connection(C::Backup))),
    row("hset", (4, ANY), key(W), WRITE | HASH, USUAL, |r, _| write(r, Hash(H::Set), Plain, &[])),
    row("hget", (3, 3), key(R), READ | HASH, USUAL, |r, _| read(r, Hash(H::Get), Plain, &[])),
    row("hgetall", (2, 2), key(R), READ | HASH, USUAL, |r, _| read(r, Hash(H::Items), Map, &[])),
    row("hdel", (3, ANY), key(W), WRITE | HASH, USUAL, |r, _| write(r, Hash(H::Delete), Plain, &[])),
    row("hmset", (4, ANY), key(W), WRITE | HASH, USUAL, |r, _| write(r, Hash(H::Set), Done, &[])),
    row("hmget", (3, ANY), key(R), READ | HASH, USUAL, |r, _| read(r, Hash(H::GetEach), Plain, &[])),
    row("hexists", (3, 3), key(R), READ | HASH, USUAL, |r, _| read(r, Hash(H::Contains), Plain, &[])),
    row("hincrby", (4, 4), key(RW), WRITE | HASH, USUAL, |r, _| write(r, Hash(H::Add), Plain, &[])),
    row("hincrbyfloat", (4, 4), key(RW), WRITE | HASH, USUAL, |r, _| write(r, Hash(H::AddFloat), Plain, &[])),
    row("hsetnx", (4, 4), key(W), WRITE | HASH, USUAL, |r, _| write(r, Hash(H::SetIfAbsent), Plain, &[])),
    row("hlen", (2, 2), key(R), READ | HASH, USUAL, |r, _| read(r, Hash(H::Length), Plain, &[])),
    row("hkeys", (2, 2), key(R), READ | HASH, USUAL, |r, _| read(r, Hash(H::Fields), Plain, &[])),
    row("hvals", (2, 2), key(R), READ | HASH, USUAL, |r, _| read(r, Hash(H::Values), Plain, &[])),
    row("hstrlen", (3, 3), key(R), READ | HASH, USUAL, collections::hstrlen),
    row("lpush", (3, ANY), key(W), WRITE | LIST, USUAL, |r, _| write(r, List(L::PushFront), Plain, &[])),
    row("rpush", (3, ANY), key(W), WRITE | LIST, USUAL, |r, _| write(r, List(L::PushBack), Plain, &[])),
    row("lpop", (2, 3), key(RW), WRITE | LIST, USUAL, |r, _| write(r, List(L::PopFront), Plain, &[])),
    row("rpop", (2, 3), key(RW), WRITE | LIST, USUAL, |r, _| write(r, List(L::PopBack), Plain, &[])),
    row("llen", (2, 2), key(R), READ | LIST, USUAL, |r, _| read(r, List(L::Length), Plain, &[])),
    row("lrange", (4, 4), key(R), READ | LIST, USUAL, |r, _| read(r, List(L::Range), Plain, &[])),
    row("lindex", (3, 3), key(R), READ | LIST, USUAL, |r, _| read(r, List(L::Get), Plain, &[])),
    row("lset", (4, 4), key(W), WRITE | LIST, USUAL, |r, _| write(r, List(L::Set), Plain, &[])),
    row("lrem", (4, 4), key(W), WRITE | LIST, USUAL, |r, _| write(r, List(L::Remove), Plain, &[])),
    row("ltrim", (4, 4), key(W), WRITE | LIST, USUAL, |r, _| write(r, List(L::Trim), Plain, &[])),
    row("linsert", (5, 5), key(W), WRITE | LIST, USUAL, |r, _| write(r, List(L::Insert), Plain, &[])),
    row("lpos", (3, 3), key(R), READ | LIST, USUAL, |r, _| read(r, List(L::Find), Plain, &[])),
    row("sadd", (3, ANY), key(W), WRITE | SET, USUAL, |r, _| write(r, Set(S::Add), Plain, &[])),
    row("srem", (3, ANY), key(W), WRITE | SET, USUAL, |r, _| write(r, Set(S::Remove), Plain, &[])),
    row("sismember", (3, 3), key(R), READ | SET, USUAL, |r, _| read(r, Set(S::Contains), Plain, &[])),
    row("scard", (2, 2), key(R), READ | SET, USUAL, |r, _| read(r, Set(S::Length), Plain, &[])),
    row("smembers", (2, 2), key(R), READ | SET, USUAL, |r, _| read(r, Set(S::Members), Members, &[])),
    row("spop", (2, 3), key(RW), WRITE | SET, USUAL, |r, c| write(r, Set(S::Pop), Members, &[&random(c)])),
    row("zadd", (4, ANY), found(1, visit_zadd_key), WRITE | SORTEDSET, USUAL,
        |r, _| write(r, SortedSet(Z::Add), Double, &[])),
    row("zincrby", (4, 4), key(RW), WRITE | SORTEDSET, USUAL,
        |r, _| write(r, SortedSet(Z::Increment), Double, &[])),
    row("zrem", (3, ANY), key(W), WRITE | SORTEDSET, USUAL,
        |r, _| write(r, SortedSet(Z::Remove), Plain, &[])),
    row("zcard", (2, 2), key(R), READ | SORTEDSET, USUAL, |r, _| read(r, SortedSet(Z::Length), Plain, &[])),
    row("zscore", (3, 3), key(R), READ | SORTEDSET, USUAL, |r, _| read(r, SortedSet(Z::Score), Double, &[])),
    row("zrank", (3, 3), key(R), READ | SORTEDSET, USUAL, |r, _| read(r, SortedSet(Z::Rank), Plain, &[])),
    row("zrange", (4, ANY), key(R), READ | SORTEDSET, USUAL,
        |r, _| range(r, SortedSet(Z::Range), Plain, &[])),
    row("zrevrange", (4, ANY), key(R), READ | SORTEDSET, USUAL,
        |r, _| range(r, SortedSet(Z::Range), Plain, &["rev"])),
    row("zrangebyscore", (4, ANY), key(R), READ | SORTEDSET, USUAL,
        |r, _| range(r, SortedSet(Z::Range), Plain, &["byscore"])),
    row("zrevrangebyscore", (4, ANY), key(R), READ | SORTEDSET, USUAL,
        |r, _| range(r, SortedSet(Z::Range), Plain, &["byscore", "rev"])),
    row("zrangebylex", (4, ANY), key(R), READ | SORTEDSET, USUAL,
        |r, _| range(r, SortedSet(Z::Range), Plain, &["bylex"])),
    row("zcount", (4, 4), key(R), READ | SORTEDSET, USUAL,
        |r, _| read(r, SortedSet(Z::Count), Plain, &["byscore"])),
    row("zlexcount", (4, 4), key(R), READ | SORTEDSET, USUAL,
        |r, _| read(r, SortedSet(Z::Count), Plain, &["bylex"])),
    row("zremrangebyrank", (4, 4), key(W), WRITE | SORTEDSET, USUAL,
        |r, _| write(r, SortedSet(Z::RemoveRange), Plain, &[])),
    row("zremrangebyscore", (4, 4), key(W), WRITE | SORTEDSET, USUAL,
        |r, _| write(r, SortedSet(Z::RemoveRange), Plain, &["byscore"])),
    row("zpopmin", (2, 3), key(RW), WRITE | SORTEDSET, USUAL,
        |r, _| pop(r, SortedSet(Z::PopMin), Scores, &[])),
    row("xadd", (5, ANY), key(W), WRITE | STREAM, USUAL, stream::write),
    row("xlen", (2, 2), key(R), READ | STREAM, USUAL, |r, _| read(r, Stream(X::Length), Plain, &[])),
    row("xrange", (4, 6), key(R), READ | STREAM, USUAL, |r, _| read(r, Stream(X::Range), Entries, &[])),
    row("xrevrange", (4, 6), key(R), READ | STREAM, USUAL,
        |r, _| read(r, Stream(X::ReverseRange), Entries, &[])),
    row("xdel", (3, ANY), key(W), WRITE | STREAM, USUAL, |r, _| write(r, Stream(X::Delete), Plain, &[])),
    row("xtrim", (4, ANY), key(W), WRITE | STREAM, USUAL, stream::write),
    row("xread", (4, ANY), found(0, visit_xread_key), READ | BLOCKING | STREAM, USUAL, stream::read),
    row("hscan", (3, ANY), key(R), READ | HASH, USUAL, |r, _| run(r, element::scan)),
    row("sscan", (3, ANY), key(R), READ | SET, USUAL, |r, _| run(r, element::scan)),
    row("zscan", (3, ANY), key(R), READ | SORTEDSET, USUAL, |r, _| run(r, element::scan)),
    row("rpoplpush", (3, 3), keys(1, 2, RW, W), WRITE | LIST, USUAL, collections::lmove),
    row("lmove", (5, 5), keys(1, 2, RW, W), WRITE | LIST, USUAL, collections::lmove),
    row("blpop", (3, ANY), keys(1, -2, RW, RW), WRITE | BLOCKING | LIST, USUAL, collections::wait),
    row("brpop", (3, ANY), keys(1, -2, RW, RW), WRITE | BLOCKING | LIST, USUAL, collections::wait),
    row("brpoplpush", (4, 4), keys(1, 2, RW, W), WRITE | BLOCKING | LIST, USUAL, collections::wait),
    row("blmove", (6, 6), keys(1, 2, RW, W), WRITE | BLOCKING | LIST, USUAL, collections::wait),
    row("bzpopmin", (3, ANY), keys(1, -2, RW, RW), WRITE | BLOCKING | SORTEDSET, USUAL, collections::wait),
];

const fn row(
    name: &'static str,
    arity: (usize, usize),
    keys: Keys,
    categories: u32,
    order: u8,
    parse: fn(&Request<'_>, &Context<'_>) -> ParseResult,
) -> Row {
    Row { name, arity, keys, categories: Categories(categories), order: Order(order), parse }
}

const NONE: Keys = Keys { kind: NameKind::Key, positions: Positions::NONE, access: (R, R), find: None };
/// The command reveals or changes keys that it does not name.
const ALL_KEYS: Keys = found(0, |_, visit| visit(EVERY_KEY, RW));
/// The arguments are alternating keys and values.
const PAIRS: Keys = Keys { positions: Positions { first: 1, last: -1, step: 2 }, access: (W, W), ..NONE };
const SAGA_STEPS: Keys = Keys { kind: NameKind::Name, ..found(0, visit_saga_names) };

const fn key(access: Access) -> Keys {
    keys(1, 1, access, access)
}

const fn keys(first: usize, last: isize, first_access: Access, later_access: Access) -> Keys {
    Keys { positions: Positions { first, last, step: 1 }, access: (first_access, later_access), ..NONE }
}

const fn names(first: usize, last: isize, access: Access) -> Keys {
    Keys { kind: NameKind::Name, ..keys(first, last, access, access) }
}

const fn channels(kind: NameKind, last: isize) -> Keys {
    Keys { kind, ..keys(1, last, R, R) }
}

/// Describes keys whose positions or access `find` determines from the request. `first` is the position that
/// `COMMAND` reports, or 0 if no key has a fixed position.
const fn found(first: usize, find: fn(&Request<'_>, &mut Visit<'_>)) -> Keys {
    Keys { positions: Positions { first, last: first as isize, step: first }, find: Some(find), ..NONE }
}

type Visit<'v> = dyn FnMut(usize, Access) + 'v;

/// Visits the key of `SET`. The options `GET`, `IFEQ` and `IFNE` reveal the old value, and so need read
/// access.
fn visit_set_key(request: &Request<'_>, visit: &mut Visit<'_>) {
    let reveals = |at| ["get", "ifeq", "ifne"].iter().any(|option| request.is(at, option));
    visit(1, if (3..request.len()).any(reveals) { RW } else { W });
}

/// Visits the key of `ZADD`. Only the option `INCR` reveals a score, and so needs read access. The options
/// precede the first score.
fn visit_zadd_key(request: &Request<'_>, visit: &mut Visit<'_>) {
    let is_option =
        |at: &usize| ["nx", "xx", "gt", "lt", "ch", "incr"].iter().any(|option| request.is(*at, option));
    let increments = (2..request.len()).take_while(is_option).any(|at| request.is(at, "incr"));
    visit(1, if increments { RW } else { W });
}

/// Visits the keys of `EVAL script numkeys key ...`. They need neither read nor write access here, because
/// each command of the script is checked when it runs.
fn visit_eval_keys(request: &Request<'_>, visit: &mut Visit<'_>) {
    let count = request.integer(2).and_then(|count| usize::try_from(count).ok()).unwrap_or(0);
    for at in 3..request.len().min(count.saturating_add(3)) {
        visit(at, Access::NONE);
    }
}

fn visit_xread_key(request: &Request<'_>, visit: &mut Visit<'_>) {
    if let Some(at) = stream::key_position(request) {
        visit(at, R);
    }
}

/// Visits the names in `SAGA.START`: the saga, and the queue of each `STEP queue payload`.
fn visit_saga_names(request: &Request<'_>, visit: &mut Visit<'_>) {
    visit(1, RW);
    let mut at = 2;
    while at + 1 < request.len() {
        if request.is(at, "step") {
            visit(at + 1, W);
            at += 3;
        } else {
            at += 1;
        }
    }
}

/// The commands of each category, as a table in Markdown.
#[must_use]
pub fn command_table() -> String {
    let line = |category: &str| {
        let categories = Categories::named(category)?;
        let rows = ROWS.iter().filter(|row| row.categories.intersects(categories));
        let mut names: Vec<_> =
            rows.map(|row| format!("`{}`", row.name.replace('|', " ").to_uppercase())).collect();
        names.sort_by_key(|name| name.replace('`', ""));
        (!names.is_empty()).then(|| format!("| `@{category}` | {} |\n", names.join(" ")))
    };
    format!(
        "| category | commands |\n|---|---|\n{}",
        Categories::names().filter_map(line).collect::<String>()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_that_needs_all_keys_is_audited() {
        let mut parts = crate::resp::Parts::default();
        parts.push(b"command");
        for row in ROWS {
            row.keys.visit(&parts.request(), &mut |at, _| {
                assert!(at != EVERY_KEY || row.has(Order::AUDITED), "{}", row.name);
            });
        }
    }

    #[test]
    fn each_row_is_found_by_its_name() {
        for row in ROWS {
            let (command, subcommand) = row.name.split_once('|').unwrap_or((row.name, ""));
            let found = Row::find(command.to_uppercase().as_bytes(), subcommand.as_bytes());
            assert!(found.is_some_and(|found| std::ptr::eq(found, row)), "{}", row.name);
        }
    }
}
