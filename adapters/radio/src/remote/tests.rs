use super::*;
use quorate::lock_service::{Command, Name, Reply, SessionId, Token, Ttl};
use quorate::{Instant, NodeId};
use std::time::Duration;

const NODES: [NodeId; 3] = [NodeId::new(1), NodeId::new(2), NodeId::new(3)];
const CLIENT: NodeId = NodeId::new(11);
const TTL: Duration = Duration::from_secs(3);

fn at(millis: u64) -> Instant {
    Instant::from_micros(millis * 1_000)
}

fn lock_client() -> LockClient<3> {
    let name = Name::new("pump").expect("short");
    let mut holder =
        LockClient::new(&NODES, name, Ttl::new(TTL).expect("fits"), RetryPolicy::default(), 1, 5);
    holder.set_wanted(true);
    holder
}

/// The reply of a node to a request.
fn reply_to(client: NodeId, ask: &[u8], reply: Reply) -> std::vec::Vec<u8> {
    let mut cache = ReplyCache::<u8, 1, 128>::default();
    cache.handle_request(client, ask);
    cache.next_request().expect("it is new");
    cache.reply(client, |answer| RequestOutcome::Replied(reply).put(answer));
    cache.next_reply().expect("it fits").1.to_vec()
}

/// Sends the client's next request and its reply.
fn answer_next_request(
    holder: &mut LockClient<3>,
    now: Instant,
    reply: Reply,
) -> (Command, Option<LockEvent>) {
    let (to, request) = holder.poll_request(now).expect("a request is due");
    let mut body = request;
    let _number: u64 = codec::decode(&mut body).expect("a number");
    let command = codec::decode_exact(body).expect("a command");
    let answer = reply_to(CLIENT, request, reply);
    (command, holder.handle_reply(now, to, &answer))
}

fn granted_lock_client() -> LockClient<3> {
    let mut holder = lock_client();
    let session = SessionId::new(4);
    answer_next_request(&mut holder, at(0), Reply::Opened { session });
    let (_, progress) = answer_next_request(&mut holder, at(0), Reply::Granted { token: Token::new(5) });
    assert_eq!(progress, Some(LockEvent::Granted(Token::new(5))));
    holder
}

#[test]
fn unanswered_request_is_retried_then_sent_to_the_next_node() {
    let mut asker = Client::<3, 16>::new(&NODES, RetryPolicy::default(), 1, 3);
    asker.request(at(0), |_| Ok(())).expect("it fits");
    let mut requested = std::vec::Vec::new();
    let tries = usize::from(RetryPolicy::default().attempts_per_node);
    for _ in 0..3 * tries {
        let now = asker.deadline().expect("it waits for an answer");
        requested.push(asker.poll_request(now).expect("due").0);
        assert!(asker.poll_request(now).is_none(), "not twice");
    }
    assert!(requested.chunks(tries).all(|tries| tries.iter().all(|node| *node == tries[0])), "{requested:?}");
    requested.dedup();
    requested.sort();
    assert_eq!(requested, NODES);
}

#[test]
fn client_follows_the_leader_hint() {
    let mut asker = Client::<3, 16>::new(&NODES, RetryPolicy::default(), 1, 3);
    for (leader, other) in [(NODES[0], NODES[1]), (NODES[1], NODES[2]), (NODES[2], NODES[0])] {
        asker.request(at(0), |_| Ok(())).expect("it fits");
        let mut answer = asker.poll_request(at(0)).expect("due").1.to_vec();
        answer.extend([1, leader.get() as u8]);
        assert!(asker.handle_reply(NodeId::new(9), &answer).is_none(), "the reply is from another node");
        assert_eq!(asker.handle_reply(other, &answer), Some(&[][..]));
        asker.request(at(0), |_| Ok(())).expect("it fits");
        assert_eq!(asker.poll_request(at(0)).expect("due").0, leader);
    }
}

#[test]
fn retry_gets_the_cached_reply() {
    let mut asker = Client::<3, 16>::new(&NODES, RetryPolicy::default(), 1, 3);
    let mut cache = ReplyCache::<u8, 2, 16>::default();
    asker.request(at(0), |ask| codec::encode(&9_u8, ask)).expect("it fits");
    let ask = asker.poll_request(at(0)).expect("due").1.to_vec();
    cache.handle_request(CLIENT, &ask);
    assert_eq!(cache.next_request(), Some((CLIENT, &[9][..])));
    cache.begin(CLIENT, 77);
    cache.handle_request(CLIENT, &ask);
    assert_eq!(cache.next_request(), None, "the request is already in progress");
    cache.complete(77, |answer| codec::encode(&1_u8, answer));
    let answer = cache.next_reply().expect("it fits").1.to_vec();
    assert_eq!(cache.next_reply(), None, "once");
    cache.handle_request(CLIENT, &ask);
    assert_eq!(cache.next_request(), None);
    assert_eq!(cache.next_reply(), Some((CLIENT, &answer[..])));
    assert_eq!(asker.handle_reply(NODES[0], &answer), Some(&[1][..]));
    assert_eq!(asker.handle_reply(NODES[0], &answer), None, "no request is pending");
}

#[test]
fn request_or_reply_that_is_too_long_is_answered() {
    let mut cache = ReplyCache::<u8, 2, 16>::default();
    let outcome =
        |reply: Option<(NodeId, &[u8])>| RequestOutcome::<u8>::take(&reply.expect("a reply").1[2..]);
    cache.handle_request(CLIENT, &[1; 18]);
    assert_eq!(cache.next_request(), None);
    assert_eq!(outcome(cache.next_reply()), Ok(RequestOutcome::Invalid));

    cache.handle_request(CLIENT, &[2, 5]);
    cache.next_request().expect("it is new");
    cache.reply(CLIENT, |reply| reply.put(&[0; 16]));
    assert_eq!(outcome(cache.next_reply()), Ok(RequestOutcome::ReplyTooLong));
    cache.handle_request(CLIENT, &[2, 5]);
    assert_eq!(cache.next_request(), None, "a retry is not executed again");
}

#[test]
fn rejected_request_can_be_retried() {
    let mut cache = ReplyCache::<u8, 2, 16>::default();
    for _ in 0..2 {
        cache.handle_request(CLIENT, &[1, 5]);
        assert_eq!(cache.next_request(), Some((CLIENT, &[5][..])));
    }
}

#[test]
fn older_request_is_dropped_after_a_newer_one() {
    let mut cache = ReplyCache::<u8, 2, 16>::default();
    cache.handle_request(CLIENT, &[2, 0]);
    cache.next_request().expect("it is new");
    cache.begin(CLIENT, 1);
    cache.handle_request(CLIENT, &[1, 0]);
    cache.handle_request(CLIENT, &[]);
    assert_eq!(cache.next_request(), None);
    assert_eq!(cache.dropped(), 2);
    cache.handle_request(CLIENT, &[3, 7]);
    assert_eq!(cache.next_request(), Some((CLIENT, &[7][..])));
    cache.complete(1, |_| Ok(()));
    assert_eq!(cache.next_reply(), None, "the client no longer waits for the earlier request");
}

#[test]
fn reused_ticket_does_not_answer_another_client() {
    let mut cache = ReplyCache::<u8, 2, 16>::default();
    let other = NodeId::new(12);
    for client in [CLIENT, other] {
        // Both are the first request of an incarnation, so they have the same ticket.
        cache.handle_request(client, &[1, 5]);
        cache.next_request().expect("it is new");
        cache.begin(client, 1);
    }
    cache.complete(1, |answer| codec::encode(&7_u8, answer));
    assert_eq!(cache.next_reply(), Some((other, &[1, 0, 7][..])));
    assert_eq!(cache.next_reply(), None);
    cache.handle_request(CLIENT, &[1, 5]);
    assert_eq!(cache.next_request(), Some((CLIENT, &[5][..])), "the retry is a new request");
}

#[test]
fn idle_client_is_evicted_but_a_waiting_one_is_not() {
    let mut cache = ReplyCache::<u8, 2, 16>::default();
    let clients = [21, 22, 23, 24].map(NodeId::new);
    for (client, ticket) in clients.iter().zip([Some(1), None, Some(2)]) {
        cache.handle_request(*client, &[1]);
        assert_eq!(cache.next_request(), Some((*client, &[][..])));
        ticket.into_iter().for_each(|ticket| cache.begin(*client, ticket));
    }
    cache.handle_request(clients[3], &[1]);
    assert_eq!(cache.next_request(), None, "the others wait");
    assert_eq!(cache.dropped(), 1);
}

#[test]
fn lease_runs_from_first_sending_of_the_renewal() {
    let mut holder = granted_lock_client();
    assert_eq!(holder.valid_token(at(2_900)), Some(Token::new(5)));
    assert!(holder.poll_request(at(999)).is_none());
    assert!(holder.poll_request(at(1_000)).is_some(), "after a third");
    let (command, progress) = answer_next_request(&mut holder, at(2_500), Reply::Renewed);
    assert_eq!(command, Command::Renew { session: SessionId::new(4) });
    assert_eq!(progress, Some(LockEvent::Renewed));
    assert_eq!(holder.valid_token(at(3_900)), Some(Token::new(5)));
    assert_eq!(
        holder.valid_token(at(3_980)),
        None,
        "in jeopardy: three seconds after one second, less a hundredth"
    );
    assert_eq!(holder.last_token(), Some(Token::new(5)));
}

#[test]
fn expired_session_loses_the_lock() {
    let mut holder = granted_lock_client();
    let (_, progress) = answer_next_request(&mut holder, at(5_000), Reply::SessionExpired);
    assert_eq!(progress, Some(LockEvent::Lost(Some(Token::new(5)))));
    assert_eq!((holder.last_token(), holder.session()), (None, None));
    let (command, _) =
        answer_next_request(&mut holder, at(5_000), Reply::Opened { session: SessionId::new(9) });
    assert!(matches!(command, Command::Open { .. }));
}

#[test]
fn queued_client_polls_its_position() {
    let mut holder = lock_client();
    answer_next_request(&mut holder, at(0), Reply::Opened { session: SessionId::new(4) });
    let (_, progress) = answer_next_request(&mut holder, at(0), Reply::Queued { ahead: 1 });
    assert_eq!(progress, Some(LockEvent::Queued(1)));
    assert!(holder.poll_request(at(1)).is_none());
    assert_eq!(holder.deadline(), Some(at(250)));
    assert!(holder.poll_request(at(250)).is_some());
}

#[test]
fn slow_renewals_do_not_starve_the_acquire() {
    let mut holder = lock_client();
    let mut requested = std::vec::Vec::new();
    for round in 0..4 {
        // Each reply takes longer than 1/3 of the lease.
        holder.poll_request(at(round * 1_500)).expect("a request is due");
        let now = at((round + 1) * 1_500 - 1);
        let (to, request) = loop {
            if let Some((to, ask)) = holder.poll_request(now) {
                break (to, ask.to_vec());
            }
        };
        let mut body = &request[..];
        let _number: u64 = codec::decode(&mut body).expect("a number");
        let command: Command = codec::decode_exact(body).expect("a command");
        let reply = match command {
            Command::Open { .. } => Reply::Opened { session: SessionId::new(4) },
            Command::Renew { .. } => Reply::Renewed,
            _ => Reply::Queued { ahead: 1 },
        };
        requested.push(reply.clone());
        holder.handle_reply(now, to, &reply_to(CLIENT, &request, reply));
    }
    assert!(requested.contains(&Reply::Queued { ahead: 1 }), "{requested:?}");
}

#[test]
fn unwanted_lock_is_released() {
    let mut holder = granted_lock_client();
    holder.set_wanted(false);
    let (command, progress) = answer_next_request(&mut holder, at(10), Reply::Released);
    assert!(matches!(command, Command::Release { token, .. } if token == Token::new(5)));
    assert_eq!(progress, Some(LockEvent::Released));
    assert_eq!(holder.last_token(), None);
}

#[test]
fn release_is_completed_although_the_lock_is_wanted_again() {
    let mut holder = granted_lock_client();
    holder.set_wanted(false);
    let (to, request) = holder.poll_request(at(10)).expect("a release");
    let (to, request) = (to, request.to_vec());
    holder.set_wanted(true);
    assert_eq!(holder.valid_token(at(10)), None, "another client may hold the lock");
    let mut cache = ReplyCache::<u8, 1, 128>::default();
    cache.handle_request(CLIENT, &request);
    cache.next_request().expect("it is new");
    cache.reply(CLIENT, |answer| RequestOutcome::<Reply>::Unknown.put(answer));
    let unknown = cache.next_reply().expect("it fits").1;
    assert_eq!(holder.handle_reply(at(10), to, unknown), Some(LockEvent::Delayed));
    assert_eq!((holder.valid_token(at(10)), holder.deadline()), (None, Some(at(260))));
    let (command, progress) = answer_next_request(&mut holder, at(260), Reply::NotHeld);
    assert!(matches!(command, Command::Release { token, .. } if token == Token::new(5)));
    assert_eq!(progress, Some(LockEvent::Released));
    let (command, _) = answer_next_request(&mut holder, at(260), Reply::Granted { token: Token::new(7) });
    assert!(matches!(command, Command::Acquire { .. }));
    assert_eq!(holder.valid_token(at(260)), Some(Token::new(7)));
}

#[test]
fn unwanted_session_is_left_to_expire() {
    let mut holder = lock_client();
    answer_next_request(&mut holder, at(0), Reply::Opened { session: SessionId::new(4) });
    answer_next_request(&mut holder, at(0), Reply::Queued { ahead: 1 });
    holder.set_wanted(false);
    // If the session were renewed, it would be granted the lock later, and nobody would release it.
    assert_eq!(holder.deadline(), None);
    assert!(holder.poll_request(at(2_900)).is_none());
    holder.set_wanted(true);
    let (command, progress) = answer_next_request(&mut holder, at(9_000), Reply::SessionExpired);
    assert_eq!(command, Command::Renew { session: SessionId::new(4) });
    assert_eq!(progress, Some(LockEvent::Lost(None)));
    let (command, _) =
        answer_next_request(&mut holder, at(9_000), Reply::Opened { session: SessionId::new(5) });
    assert!(matches!(command, Command::Open { .. }));
}

#[test]
fn request_numbers_rise_across_incarnations() {
    let mut cache = ReplyCache::<u8, 1, 16>::default();
    let mut asker = Client::<3, 16>::new(&NODES, RetryPolicy::default(), 1, 3);
    for _ in 0..2_000_000 {
        asker.request(at(0), |_| Ok(())).expect("it fits");
    }
    cache.handle_request(CLIENT, asker.poll_request(at(0)).expect("due").1);
    assert!(cache.next_request().is_some());
    let mut asker = Client::<3, 16>::new(&NODES, RetryPolicy::default(), 2, 3);
    asker.request(at(0), |_| Ok(())).expect("it fits");
    cache.handle_request(CLIENT, asker.poll_request(at(0)).expect("due").1);
    assert!(cache.next_request().is_some(), "it is not taken for old");
}

#[test]
fn requests_and_replies_have_golden_bytes() {
    let mut holder = lock_client();
    let (_, request) = holder.poll_request(at(0)).expect("a request is due");
    // number 1 << 32 | 1; Open; client 5; 3,000,000 µs
    assert_eq!(request, [0x81, 0x80, 0x80, 0x80, 0x10, 0, 5, 0xC0, 0x8D, 0xB7, 0x01]);
    let mut cache = ReplyCache::<u8, 1, 16>::default();
    cache.set_leader(Some(NODES[2]));
    cache.handle_request(CLIENT, &[9]);
    let granted = RequestOutcome::Replied(Reply::Granted { token: Token::new(7) });
    cache.reply(CLIENT, |answer| granted.put(answer));
    assert_eq!(cache.next_reply(), Some((CLIENT, &[9, 1, 3, 0, 3, 7][..])));
    assert_eq!(RequestOutcome::take(&[0, 3, 7]), Ok(granted));
    assert!(RequestOutcome::<Reply>::take(&[]).is_err() && RequestOutcome::<Reply>::take(&[1, 1]).is_err());
}
