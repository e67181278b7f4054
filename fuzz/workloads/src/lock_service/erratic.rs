//! A client that follows no protocol: it holds several locks, uses stale tokens and sessions, and cancels and
//! repeats its requests. The reference checks each reply.

use super::Command;
use super::client::random_options;
use super::workload::{LockReference, Table};
use quorate::lock_service::{Name, Query, SessionId, Token, Ttl, Wait};
use quorate::replicated::Request;
use quorate_sim::SimRng;
use quorate_support::lock_table_model::Model;
use std::time::Duration;

/// The client opens its sessions with numbers from this one on.
const FIRST_NUMBER: u64 = 1 << 32;
/// Number of lock sessions that it has at a time.
const SESSIONS: u64 = 4;

/// The client. It looks at the reference, so that most of its requests are almost right.
#[derive(Debug, Default)]
pub(super) struct ErraticClient {
    /// Its last lock session, which may have ended.
    session: Option<SessionId>,
}

impl ErraticClient {
    pub(super) fn next_request(
        &mut self,
        reference: &LockReference,
        names: &[Name],
        rng: &mut SimRng,
    ) -> Request<Table> {
        let command = self.next_command(&reference.model.model, names, rng);
        match rng.below(32) {
            0 => Request::Query(Query::Totals),
            1 => Request::Query(Query::Locks { after: command.name().cloned() }),
            _ => Request::Command(command),
        }
    }

    fn next_command(&mut self, model: &Model, names: &[Name], rng: &mut SimRng) -> Command {
        let client = FIRST_NUMBER + rng.below(SESSIONS);
        let open = model.sessions.iter().find(|(_, session)| session.client == client).map(|(id, _)| *id);
        let kind = if open.is_none() && rng.below(4) > 0 { 0 } else { rng.below(32) };
        self.session = open.or(self.session);
        let session = self.session.filter(|_| rng.below(32) > 0).unwrap_or(SessionId::NONE);

        // Commands about a request mostly name a lock that the session holds or waits for.
        let requests = model
            .locks
            .iter()
            .flat_map(|(name, requests)| requests.iter().map(move |request| (name, request)));
        let own: Vec<_> = requests.filter(|(_, request)| request.session == session).collect();
        let (name, token) = if kind >= 16 && !own.is_empty() && rng.below(8) > 0 {
            let (name, request) = rng.choose(&own);
            (name, request.token)
        } else {
            (&names[rng.below(names.len() as u64) as usize], None)
        };
        // A wrong token is that of another holder, an older one, or one that is yet to be granted.
        let token = token.or_else(|| model.holders(name).next()?.token).map_or(0, Token::get);
        let token = Token::new(token.saturating_add_signed(rng.choose(&[0, 0, 0, 0, 0, -1, 1, 5])));
        let timeout = Duration::from_millis(rng.choose(&[0, 10, 100, 300, 1_000]));
        let (name, wait) = (
            name.clone(),
            rng.choose(&[Wait::No, Wait::AtMost(timeout), Wait::AtMost(timeout), Wait::Unlimited]),
        );
        match kind {
            0 => {
                let ttl = Ttl::new(Duration::from_millis(rng.choose(&[1, 200, 500, 1_000, 2_000])));
                Command::Open { client, ttl: ttl.expect("it is within the limits") }
            }
            1 => Command::Close { session },
            2..5 => Command::Renew { session },
            5..8 | 16 => Command::Acquire { session, name, wait },
            8..16 | 17..20 => Command::AcquireWith { options: random_options(rng), session, name, wait },
            20..23 => Command::Cancel { session, name },
            23..26 => Command::Update { options: random_options(rng), session, name, token },
            _ => Command::Release { session, name, token },
        }
    }
}
