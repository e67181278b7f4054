//! A client that follows no protocol: it reuses names, answers twice or with stale tokens, and lets a step
//! fail again and again. It has its own sagas and queues. The reference checks each reply.

use super::model::SagaModel;
use super::workload::{LENGTH, Table};
use quorate::lock_service::{Name, Token, Ttl};
use quorate::replicated::Request;
use quorate::saga::{Answer, Command, Query, Step, Work};
use quorate_sim::SimRng;
use std::time::Duration;

/// The saga that hardly ever gets an answer other than a retry.
const STUCK: &str = "stuck";

/// A random request. The client looks at the model, so that most tokens are right.
pub(super) fn random_request(model: &SagaModel, rng: &mut SimRng) -> Request<Table> {
    let text = |rng: &mut SimRng, texts: &[&str]| Name::new(rng.choose(texts)).expect("short enough");
    let queue = |rng: &mut SimRng| text(rng, &["left", "right"]);
    let saga = text(rng, &["first", "second", STUCK]);
    let token = model.token(&saga).map_or(0, Token::get);
    let token = Token::new(token.saturating_add_signed(rng.choose(&[0, 0, 0, 0, 0, 0, -1, 1])));
    let ttl = Ttl::new(Duration::from_millis(rng.choose(&[1, 50, 300, 1_000]))).expect("within the limits");
    let kind = if *saga == *STUCK.as_bytes() && rng.below(16) > 0 {
        rng.choose(&[0, 8, 8, 13])
    } else {
        rng.below(22)
    };
    if model.keeps_outcomes() && rng.below(32) == 0 {
        let max_bytes = rng.choose(&[0, 400, 2_000, u64::MAX, u64::MAX]);
        return Request::Command(Command::KeepOutcomes { max_bytes, overrides: rng.below(4) > 0 });
    }

    let value = text(rng, &["x", "y"]);
    Request::Command(match kind {
        0..3 => {
            let steps =
                (0..=rng.below(LENGTH as u64)).map(|_| Step { queue: queue(rng), payload: value.clone() });
            let steps = steps.collect();
            let pivot = rng.choose(&[None, None, Some(0), Some(1), Some(2)]);
            let timeout =
                rng.choose(&[None, None, None, Some(0), Some(300), Some(1_000)]).map(Duration::from_millis);
            Command::Start {
                saga,
                steps,
                pivot,
                timeout,
                keep: Duration::from_millis(rng.choose(&[0, 100, 500])),
            }
        }
        3..7 => Command::Claim { worker: value, ttl, work: Work::Queue(queue(rng)) },
        7..11 => Command::Claim { worker: value, ttl, work: Work::Saga(saga) },
        11 => Command::Renew { saga, token, ttl },
        12 => Command::Abort { saga },
        13..15 => Command::Answer { saga, token, answer: Answer::Retry(value) },
        15..17 => Command::Answer { saga, token, answer: Answer::Failed(value) },
        17..21 => Command::Answer { saga, token, answer: Answer::Done(value) },
        _ => return Request::Query(Query::Saga { saga }),
    })
}
