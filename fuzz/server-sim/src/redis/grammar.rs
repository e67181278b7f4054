//! Random commands on four keys, with arguments near all boundaries.
//!
//! In a template, `|` separates alternatives, `,` the words of one, and `_` is nothing. A small letter stands
//! for an [argument](ARGUMENTS), or for a key that is read (`r`), written (`w`), both (`x`) or only named
//! (`k`), or for a channel (`h`). A template after `!` is invalid.

use crate::stage::Scenario;

/// A category of Redis, and its templates. The first one creates a key.
pub(crate) type Family = (&'static str, &'static str);

pub(crate) const KEYS: [&str; 4] = ["$a", "$b", "$c", "$d"];

pub(crate) const KEYSPACE: Family = (
    "keyspace",
    "DEL|UNLINK w _|w; EXISTS r _|r|r,r; TYPE r; TTL|PTTL r; PERSIST w; RENAME x w; PEXPIRE w p;
     EXPIRE w t|t|t|0 _|NX|XX|GT|LT|XX,LT|XX,GT; PEXPIRE w p|p|p|-1 _|NX|XX|GT|LT;
     !EXPIRE w A|t,NX,XX|t,GT,LT|t,NX,GT|9223372036854775807",
);
pub(crate) const STRINGS: Family = (
    "string",
    "SET w v _|_|NX|XX e; SET x v GET|NX,GET|XX,GET|IFEQ,v|IFNE,v|IFEQ,v,GET e; GET|STRLEN r; MGET r r _|r;
     SETNX w v; SETEX w t v; PSETEX w p v; GETSET x v; GETDEL x; GETEX x _|PERSIST|EX,t|PX,p; APPEND w v;
     MSET|MSETNX w v w v; INCR|DECR x; INCRBY|DECRBY x i; GETRANGE r n n|-1; DELIFEQ x v; DELEX x IFEQ|IFNE v;
     FENCE r _|v; !SET w v EX,0|PX,-1|NX,XX|PX,p,KEEPTTL|EX; !SETEX|PSETEX w 0 v; !INCRBY x A|1.5|01;
     !DECRBY x -9223372036854775808",
);
pub(crate) const LOCK_KEYS: Family = ("string", "SET w A|A|B _|NX _|PX,p; FENCE r _|A|B");
pub(crate) const LOCK_SCRIPTS: Family = ("scripting", "EVALSHA d 1 k A|A|B p,1|3000000,0");
pub(crate) const COLLECTIONS: [Family; 5] = [
    (
        "list",
        "LPUSH|RPUSH w m m _|m,m; LPOP|RPOP x _|n; LLEN r; LRANGE r i i; LINDEX r i;
         LSET w i m; LREM w i m; LTRIM w i i; LINSERT w BEFORE|AFTER m m; RPOPLPUSH x w; BRPOPLPUSH x w 0.001;
         LPOS r m; LMOVE x w LEFT|RIGHT LEFT|RIGHT;
         BLMOVE x w LEFT|RIGHT LEFT|RIGHT 0.001; BLPOP|BRPOP x _|x 0.001; !LPOP|BLPOP x -1",
    ),
    (
        "hash",
        "HSET|HMSET w m v _|m,v; HSETNX w m v; HDEL w m _|m; HGET|HEXISTS|HSTRLEN r m; HMGET r m m;
         HLEN|HKEYS|HVALS|HGETALL r; HINCRBY x m i; HINCRBYFLOAT x m s; HSCAN r 0 _|MATCH,m; !HSET w m v m",
    ),
    ("set", "SADD w m _|m,m; SREM w m _|m; SISMEMBER r m; SCARD|SMEMBERS r; SSCAN r 0 _|MATCH,m"),
    (
        "sortedset",
        "ZADD w s m s|1|inf m; ZADD w _|NX|XX|GT|LT|XX,GT _|CH s m _|s,m; ZADD x _|NX|XX|GT|LT INCR s m;
         ZINCRBY x s m; ZREM w m _|m; ZCARD r; ZSCORE|ZRANK r m; ZSCAN r 0;
         ZRANGE r i i _|REV _|WITHSCORES; ZREVRANGE r i i _|WITHSCORES; ZCOUNT r b b; ZLEXCOUNT r l l;
         ZRANGE r b b BYSCORE _|REV _|WITHSCORES o; ZRANGEBYSCORE|ZREVRANGEBYSCORE r b b _|WITHSCORES o;
         ZRANGEBYLEX r l l o; ZREMRANGEBYRANK w i i; ZREMRANGEBYSCORE w b b;
         ZPOPMIN x _|n; BZPOPMIN x _|x 0.001;
         !ZADD w NX,XX|GT,LT|NX,GT|1,m,nan,m s m",
    ),
    (
        "stream",
        "XADD w j|2-*|3-* m v; XADD w NOMKSTREAM|MAXLEN,n|MINID,j|MAXLEN,n,NOMKSTREAM j|3-* m v; XLEN r;
         XRANGE r -|j|(2-0 +|j|(3-1 _|COUNT,2; XREVRANGE r +|j|(3-1 -|j|(2-0 _|COUNT,2; XDEL w j _|j;
         XTRIM w MAXLEN,n|MINID,j; XREAD COUNT 1|9 STREAMS r j",
    ),
];

/// Besides these, `t` and `p` are a new time in seconds and milliseconds, and `d` is one of the [`SCRIPTS`].
const ARGUMENTS: &[(&str, &str)] = &[
    ("v", "A|A|B|0|7|-1|07||9223372036854775806"),
    ("m", "A|B|C|D|AB"),
    ("i", "0|0|1|2|3|5|-1|-1|-2|-3|-5|99|-99"),
    ("n", "0|1|2|3|9"),
    ("e", "_|_|EX,t|PX,p|KEEPTTL"),
    ("s", "0|1|1|2|-1|1.5"),
    ("b", "s|s|(1|(2|(0|-inf|+inf"),
    ("l", "-|+|[A|(A|[B|(B|[C|(D"),
    ("o", "_|LIMIT,n,i"),
    ("j", "0|1-1|2|2-0|2-1|3|3-1|3-2"),
];

/// The digests of scripts of lock libraries, with what each does.
pub(super) const SCRIPTS: &[(&str, &str)] = &[
    ("c3f8721cbb97f72bc19e972846bd7aaf91901658", "delete"),
    ("a4aada0b36710970eedaaaeec4a6b7d8c78c4f80", "delete"),
    ("e950836ed1e694540c503ef9972b8de518044d3b", "delete or absent"),
    ("a4e8783852e6b949f9ef3a97212805108459a890", "extend"),
    ("f335028e570b0f7f958d558097d9857b8dd9b09b", "extend"),
    ("1cac51482acf5858da00f6d685d68f886cd6b6b2", "expire"),
    ("86adac77e1e4eac7090cbbe12386ad98a2b4124c", "expire"),
    ("ba015a80261b616e7a62d35df0b8e3edbe6c9414", "expire"),
    ("b6b55c439e02c6f52ffb8be7ec8c0d0ac816ea79", "expire or create"),
    ("17a49af0c4b1a9034503fa84f3570f5ca76c4cbf", "set"),
    ("aed6f382e410db8ba7926d4e5e9aab410bf2a78a", "set"),
    ("f5f7bd3a3aa4a63c507c1155c5ea1219b350d992", "held"),
    ("96da70f7716f27d278a5218544df37fd8b0a5e4c", "create"),
];

#[derive(Clone, Debug)]
pub(crate) struct Command {
    pub(crate) words: Vec<String>,
    /// Each with its letter in the template.
    pub(crate) keys: Vec<(String, char)>,
    pub(crate) category: &'static str,
    pub(crate) is_valid: bool,
}

impl Command {
    /// A command of a family, mostly on the `usual` keys.
    pub(crate) fn random(scenario: &Scenario, (category, templates): Family, usual: &[&str]) -> Self {
        let templates: Vec<_> = templates.split(';').map(str::trim).collect();
        let template = if scenario.one_in(4) && category != KEYSPACE.0 {
            templates[0]
        } else {
            scenario.choose(&templates)
        };
        let mut command =
            Self { words: Vec::new(), keys: Vec::new(), category, is_valid: !template.starts_with('!') };
        template.trim_start_matches('!').split(' ').for_each(|word| command.expand(scenario, word, usual));
        command
    }

    /// One of the commands that the scripts of locks call.
    pub(crate) fn on_key(name: &str, key: &str, rest: &[&str]) -> Self {
        Self {
            words: [name, key].iter().chain(rest).map(|word| (*word).into()).collect(),
            keys: vec![(key.into(), if ["GET", "EXISTS", "PTTL"].contains(&name) { 'r' } else { 'w' })],
            category: if ["GET", "SET"].contains(&name) { STRINGS.0 } else { KEYSPACE.0 },
            is_valid: true,
        }
    }

    fn expand(&mut self, scenario: &Scenario, alternatives: &str, usual: &[&str]) {
        for word in scenario.choose(&alternatives.split('|').collect::<Vec<_>>()).split(',') {
            let seconds = || (1 + scenario.unique() * 389 % 1_009) * 100_000;
            match word {
                "_" => {}
                "t" => self.words.push(seconds().to_string()),
                "p" => self.words.push((seconds() * 1_000).to_string()),
                "d" => self.words.push(scenario.choose(SCRIPTS).0.into()),
                "r" | "w" | "x" | "k" | "h" => {
                    let key = scenario.choose(if scenario.one_in(8) { &KEYS } else { usual });
                    self.keys.extend(word.chars().map(|access| (key.into(), access)));
                    self.words.push(key.into());
                }
                _ => match ARGUMENTS.iter().find(|(letter, _)| *letter == word) {
                    Some((_, alternatives)) => self.expand(scenario, alternatives, usual),
                    None => self.words.push(word.into()),
                },
            }
        }
    }

    pub(crate) fn is_in(&self, category: &str) -> bool {
        let (name, uses) =
            (&*self.words[0], |letters: &str| self.keys.iter().any(|(_, one)| letters.contains(*one)));
        let waits = ["XREAD", "LOCK.ACQUIRE", "LOCK.ACQUIREALL", "LOCK.OBSERVE", "SAGA.CLAIM"];
        match category {
            "write" => uses("wx") || name == "SAGA.CLAIM",
            "read" => uses("r") && !self.is_in("write") && name != "WATCH" || name == "EVAL_RO",
            "blocking" => name.starts_with('B') || waits.contains(&name),
            _ => ["all", self.category].contains(&category),
        }
    }

    /// As a [client](crate::stage::Client) takes it.
    pub(crate) fn line(&self) -> String {
        let quoted = |word: &String| {
            if word.is_empty() || word.contains(' ') { format!("\"{word}\"") } else { word.clone() }
        };
        self.words.iter().map(quoted).collect::<Vec<_>>().join(" ")
    }
}
