//! Random commands get the replies of [the model](crate::redis), in each way in which a client can send them.

use crate::redis::grammar::{COLLECTIONS, Command, Family, KEYS, KEYSPACE, LOCK_KEYS, LOCK_SCRIPTS, STRINGS};
use crate::redis::{Redis, Rules};
use crate::stage::{Client, Played, Scenario, Stop};

/// The commands of the default user.
pub(super) async fn unrestricted(scenario: Scenario) -> Played {
    Run::new(&scenario, scenario.connect(), None).play().await
}

/// The commands of a user whose rules change.
pub(super) async fn restricted(scenario: Scenario) -> Played {
    let (mut rules, first) = (Rules::default(), scenario.choose(&["~$* +@all", "~$* +@all -@admin"]));
    rules.add(first);
    Run::new(&scenario, scenario.user("$u", first).await?, Some(rules)).play().await
}

/// A command, and those that it calls if it is a script.
struct Request(Command, Vec<Command>);

impl Request {
    fn execute(&self, model: &mut Redis) -> String {
        let Self(command, calls) = self;
        if calls.is_empty() || !model.allows(command) {
            return model.execute(command).unwrap_or_else(String::from);
        }
        let is_resp3 = std::mem::take(&mut model.is_resp3);
        let replies =
            crate::model::list(calls.iter().map(|call| match command.is_in("read") && call.is_in("write") {
                true => "-".into(),
                false => model.execute(call).unwrap_or_else(String::from),
            }));
        model.is_resp3 = is_resp3;
        replies
    }
}

struct Run<'s> {
    scenario: &'s Scenario,
    client: Client,
    model: Redis,
    select: String,
    /// Each with its usual keys.
    families: [(Family, &'static [&'static str]); 2],
    /// The keys of the requests in flight.
    unsure: Vec<String>,
}

impl<'s> Run<'s> {
    fn new(scenario: &'s Scenario, client: Client, rules: Option<Rules>) -> Self {
        let [list, _, _, sorted_set, _] = COLLECTIONS;
        let family = || scenario.choose(&[&COLLECTIONS[..], &[STRINGS, STRINGS, list, sorted_set]].concat());
        let families = match scenario.one_in(6) {
            true => [(LOCK_SCRIPTS, &KEYS[..2]), (LOCK_KEYS, &KEYS[..2])],
            false => [(family(), &KEYS[..2]), (family(), &KEYS[2..3])],
        };
        let model = Redis { rules, is_resp3: scenario.one_in(3), ..Redis::default() };
        let select = format!("SELECT {}", scenario.choose(&[0, 0, 1, 15]));
        Self { scenario, client, model, select, families, unsure: Vec::new() }
    }

    /// In the end, all nodes have the keys of the model, whatever has happened to them meanwhile.
    async fn play(mut self) -> Played {
        if let violation @ Err(Stop::Violation(_)) = self.work().await {
            return violation;
        }
        self.scenario.outlast_faults().await;
        self.model.is_resp3 = false;
        for key in KEYS.iter().filter(|key| !self.unsure.iter().any(|unsure| unsure == *key)) {
            let (reads, replies) = self.model.audit(key);
            self.scenario.retry(format!("{}; {reads}", self.select), format!("OK; {replies}")).await?;
        }
        let other = if self.select == "SELECT 0" { 1 } else { 0 };
        self.scenario.retry(format!("SELECT {other}; EXISTS $a $b $c $d"), "OK; 0").await.map(drop)
    }

    async fn work(&mut self) -> Played {
        let version = if self.model.is_resp3 { 3 } else { 2 };
        self.client.call(format!("HELLO {version}; {}", self.select), "*; OK").await?;
        for round in 0..10 {
            if round > 1 && self.scenario.one_in(2) {
                self.change_rules().await?;
            }
            match self.scenario.below(5) {
                0 | 1 => self.pipeline(8).await.map(drop)?,
                2 => self.watch().await?,
                _ => self.transaction(Some(true)).await?,
            }
            self.unsure.clear();
        }
        Ok(())
    }

    fn command(&self) -> Command {
        let [first, second] = self.families;
        let (family, keys) =
            self.scenario.choose(&[first, first, first, second, second, (KEYSPACE, &KEYS[..3])]);
        Command::random(self.scenario, family, keys)
    }

    /// Some of them may be scripts. `FENCE` does not work in a transaction with those.
    fn requests(&mut self, most: u64, is_queued: bool) -> Vec<Request> {
        let (scenario, has_scripts, mut requests) = (self.scenario, self.scenario.one_in(3), Vec::new());
        for _ in 0..=scenario.below(most) {
            let is_script = has_scripts && scenario.one_in(3);
            let fits = |command: &Command| match &*command.words[0] {
                "FENCE" => !is_script && !is_queued,
                "EVALSHA" => !is_script,
                _ => true,
            };
            let count = if is_script { 1 + scenario.below(6) as usize } else { 1 };
            let mut calls: Vec<_> =
                std::iter::repeat_with(|| self.command()).filter(fits).take(count).collect();
            self.unsure.extend(calls.iter().flat_map(|call| &call.keys).map(|(key, _)| key.clone()));
            let command = if is_script { script(scenario, &calls) } else { calls.remove(0) };
            requests.push(Request(command, calls));
        }
        requests
    }

    async fn pipeline(&mut self, most: u64) -> Played<Vec<Request>> {
        let requests = self.requests(most, false);
        let replies: Vec<_> = requests.iter().map(|request| request.execute(&mut self.model)).collect();
        self.client.call(lines(&requests), replies.join(";")).await.map(|_| requests)
    }

    /// `commits` is `None` if a watched key may or may not count as changed.
    async fn transaction(&mut self, commits: Option<bool>) -> Played {
        let (requests, mut next) = (self.requests(10, true), self.model.clone());
        let queued =
            requests.iter().map(|request| if next.allows(&request.0) { "QUEUED;" } else { "-NOPERM;" });
        let queued: String = queued.collect();
        let replies = crate::model::list(requests.iter().map(|request| request.execute(&mut next)));
        let (end, outcome) = match (self.scenario.below(16), commits) {
            (0, _) => ("DISCARD", "OK".into()),
            (1, _) => (
                self.scenario.choose(&["GET; EXEC", "NOTHING; EXEC", "LOCK.LIST; EXEC"]),
                "-; -EXECABORT".into(),
            ),
            _ if queued.contains('-') => ("EXEC", "-EXECABORT".into()),
            (_, Some(false)) => ("EXEC", "nil".into()),
            (_, Some(true)) => ("EXEC", replies),
            (_, None) => ("EXEC", format!("nil|{replies}")),
        };
        let reply = self
            .client
            .call(format!("MULTI; {}; {end}", lines(&requests)), format!("OK; {queued} {outcome}"));
        if !reply.await?.items().is_empty() {
            self.model = next;
        }
        Ok(())
    }

    /// A transaction fails if a watched key has changed, and not if it was only read.
    async fn watch(&mut self) -> Played {
        let watch = Command::random(self.scenario, ("transaction", "WATCH r _|r"), &KEYS);
        if !self.model.allows(&watch) {
            let requests = format!("{}; MULTI; PING; EXEC", watch.line());
            return self.client.call(requests, "-NOPERM; OK; QUEUED; -EXECABORT").await.map(drop);
        }
        self.client.call(watch.line(), "OK").await?;
        let (before, requests) = (self.model.keys.clone(), self.pipeline(2).await?);
        let commands = requests.iter().flat_map(|Request(command, calls)| calls.iter().chain([command]));
        let is_written = commands
            .flat_map(|one| &one.keys)
            .any(|(key, access)| *access != 'r' && watch.words.contains(key));
        let is_changed = watch.keys.iter().any(|(key, _)| before.get(key) != self.model.keys.get(key));
        let then = self.scenario.choose(&["UNWATCH", &watch.line(), "PING", "PING"]).to_owned();
        self.client.call(&then, "*").await?;
        let commits = if then == "UNWATCH" || !is_written { Some(true) } else { is_changed.then_some(false) };
        self.transaction(commits).await
    }

    async fn change_rules(&mut self) -> Played {
        let like = self.command();
        let Some(rules) = &mut self.model.rules else { return Ok(()) };
        let change = format!("ACL SETUSER $u {}", rules.add_random(self.scenario, &like));
        super::users::change(self.scenario, &self.client, &change).await
    }
}

fn lines(requests: &[Request]) -> String {
    requests.iter().map(|request| request.0.line()).collect::<Vec<_>>().join("; ")
}

/// A script that returns the replies to its calls. It declares any keys.
fn script(scenario: &Scenario, calls: &[Command]) -> Command {
    let calls: String =
        calls.iter().map(|call| format!("redis.pcall('{}'), ", call.words.join("', '"))).collect();
    let mut script = Command::random(scenario, ("scripting", "EVAL|EVAL|EVAL|EVAL_RO 0|1,k|2,k,k"), &KEYS);
    script.words.insert(1, format!("return {{ {calls}}}"));
    script
}
