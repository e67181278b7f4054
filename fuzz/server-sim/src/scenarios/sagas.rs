//! Random requests about a saga get the replies of a model, and its times hold.

use super::expiry::Lifetime;
use crate::model::list;
use crate::stage::{Played, Scenario};

#[derive(Clone)]
struct Step {
    status: &'static str,
    result: &'static str,
    error: &'static str,
}

#[derive(Default)]
struct Saga {
    steps: Vec<Step>,
    pivot: Option<usize>,
    is_undoing: bool,
    attempts: u64,
    /// The token of the attempt in progress, and whether it undoes.
    running: Option<(u64, bool)>,
    answered: Option<u64>,
}

impl Saga {
    fn has_effect(&self, at: usize) -> bool {
        ["started", "done"].contains(&self.steps[at].status)
    }

    fn current(&self) -> Option<usize> {
        match self.is_undoing {
            true => (0..self.steps.len()).rfind(|at| self.has_effect(*at)),
            false => self.steps.iter().position(|step| step.status != "done"),
        }
    }

    fn status(&self) -> &'static str {
        [["done", "undone"], ["running", "compensating"]][usize::from(self.current().is_some())]
            [usize::from(self.is_undoing)]
    }

    /// The reply to `SAGA.GET`.
    fn pattern(&self) -> String {
        let step = |(at, Step { status, result, error }): (usize, &Step)| {
            // An ended saga has its payloads only until the cluster has set its limits.
            let or_empty = if self.current().is_none() { "|\"\"" } else { "" };
            format!("[$q{at} P{at}{or_empty} {status} {result} {error}]")
        };
        let (worker, steps) =
            (self.running.map_or("nil", |_| "W"), list(self.steps.iter().enumerate().map(step)));
        format!("[{} {} {worker} {steps} 0]", self.status(), self.attempts)
    }

    fn abort(&mut self) -> bool {
        if !self.is_undoing && self.current().is_some() && !self.pivot.is_some_and(|at| self.has_effect(at)) {
            self.is_undoing = true;
            self.attempts *= u64::from(self.running.is_some());
        }
        self.is_undoing
    }

    /// `kind` is that of a failure, or empty.
    fn answer(&mut self, token: u64, kind: &str) -> bool {
        if let (Some(at), Some((_, undoes))) =
            (self.current(), self.running.take_if(|(valid, _)| *valid == token))
        {
            let step = &mut self.steps[at];
            match kind {
                "" if undoes => step.status = "undone",
                "" => *step = Step { status: "done", result: "R", error: "nil" },
                _ => step.error = "E",
            }
            if kind == "FINAL" && !undoes && self.pivot.is_none_or(|pivot| at <= pivot) {
                self.is_undoing = true;
                step.status = if self.attempts == 1 || self.pivot == Some(at) { "failed" } else { "started" };
            }
            self.attempts *= u64::from((undoes, Some(at)) == (self.is_undoing, self.current()));
            self.answered = Some(token);
        }
        self.answered == Some(token)
    }
}

pub(super) async fn model(scenario: Scenario) -> Played {
    let steps = vec![Step { status: "waiting", result: "nil", error: "nil" }; 1 + scenario.below(3) as usize];
    let pivot = Some(scenario.below(5) as usize).filter(|at| *at < steps.len());
    let step = |at| format!(" STEP $q{at} P{at} {}", if pivot == Some(at) { "PIVOT" } else { "" });
    let start = format!("SAGA.START $s{}", (0..steps.len()).map(step).collect::<String>());
    let (mut saga, mut tokens) = (Saga { steps, pivot, ..Saga::default() }, Vec::new());
    scenario.retry(&start, "OK").await?;
    for _ in 0..14 {
        let (client, flag) = (scenario.connect(), |is_true: bool| u8::from(is_true).to_string());
        let token = tokens.iter().rev().take(scenario.choose(&[1, 1, 1, 2])).copied().min().unwrap_or(0);
        let (request, reply) = match (scenario.below(12), saga.current().filter(|_| saga.running.is_none())) {
            (0, _) => (format!("{start}; {start} STEP $q more"), "OK; -ERR".into()),
            (1, _) => ("SAGA.ABORT $s".into(), flag(saga.abort())),
            (kind, Some(at)) if kind < 10 || token == 0 => {
                let waits = saga.attempts < 3 && !scenario.one_in(3);
                client.send(if waits {
                    format!("SAGA.CLAIM $q{at} W 600000 300000")
                } else {
                    "SAGA.TAKE $s W 600000".into()
                });
                let operation = if saga.is_undoing { "compensation" } else { "action" };
                let task = format!(
                    "[$s {at} {operation} {}..{} P{at} {}]",
                    token + 1,
                    i64::MAX,
                    saga.steps[at].result
                );
                let token = client.expect_within(200, task).await?.items()[3].number();
                tokens.push(token);
                (saga.running, saga.attempts) = (Some((token, saga.is_undoing)), saga.attempts + 1);
                if !saga.is_undoing {
                    saga.steps[at].status = "started";
                }
                ("SAGA.TAKE $s V 600000".into(), "nil".into())
            }
            _ if token == 0 => break,
            (2 | 3, _) => (
                format!("SAGA.RENEW $s {token} 1"),
                flag(saga.running.is_some_and(|(valid, _)| valid == token)),
            ),
            _ => match scenario.choose(&["", "", "", "RETRY", "FINAL"]) {
                "" => (format!("SAGA.DONE $s {token} R"), flag(saga.answer(token, ""))),
                kind => (format!("SAGA.FAIL $s {token} {kind} E"), flag(saga.answer(token, kind))),
            },
        };
        client.call(format!("{request}; SAGA.GET $s"), format!("{reply}; {}", saga.pattern())).await?;
    }
    scenario.outlast_faults().await;
    let status = scenario.choose(&[saga.status(), "running", "done", "undone"]);
    let listed =
        scenario.retry(format!("SAGA.GET $s; SAGA.LIST {status}"), format!("{}; *", saga.pattern())).await?;
    let count = listed
        .items()
        .iter()
        .filter(|row| row.matches(&format!("[$s {status} {} *]", saga.attempts)))
        .count();
    scenario.ensure(count == usize::from(status == saga.status()), "a listing has each item once", listed)
}

/// The lease of a worker, the timeout of a saga, and the time for which it is kept.
pub(super) async fn times(scenario: Scenario) -> Played {
    let (client, heir, millis) = (scenario.connect(), scenario.connect(), 200 + scenario.below(1_200));
    let mut sent_at = scenario.now();
    if scenario.one_in(3) {
        client.call(format!("SAGA.START $s TIMEOUT {millis} STEP $q P"), "OK").await?;
        let lifetime = Lifetime::since(&scenario, sent_at, millis);
        return lifetime.await_end(&scenario, "SAGA.GET $s", "[running * * * 0]", "[undone * * * 1]").await;
    }
    let requests = format!("SAGA.START $s KEEP {millis} STEP $q P; SAGA.CLAIM $q W {millis} 300000");
    let token = client.call(requests, "OK; [$s 0 action # P nil]").await?.items()[3].number();
    scenario.sleep(scenario.below(millis)).await;
    let renewed_at = scenario.now();
    if scenario.one_in(2) && client.call(format!("SAGA.RENEW $s {token} {millis}"), "0|1").await?.matches("1")
    {
        sent_at = renewed_at;
    }
    heir.send("SAGA.CLAIM $q V 600000 300000");
    let next = heir.expect_within(millis, "[$s 0 action # P nil]").await?.items()[3].number();
    scenario.ensure_elapsed(sent_at, millis, scenario.now())?;
    sent_at = scenario.now();
    client.call(format!("SAGA.DONE $s {token}; SAGA.DONE $s {next}"), "0; 1").await?;
    Lifetime::since(&scenario, sent_at, millis).await_end(&scenario, "SAGA.GET $s", "[done ...]", "nil").await
}
