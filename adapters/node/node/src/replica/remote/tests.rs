//! A client whose node has a name with two IP addresses. Each test plays the node by hand.

use quorate::exactly_once::Heartbeat;

use super::*;
use crate::network::clients::append_message;
use crate::network::race::ATTEMPT_DELAY;
use crate::replica::tests::List;

fn client() -> Remote {
    let nodes = vec!["node.example:1".into()];
    Remote::new(Instant::default(), 1, Interface::of::<List>(), nodes, 0, Duration::from_secs(30))
}

/// Lets time pass until the client opens its next connection.
fn next_connection(client: &mut Remote) -> (ConnectionId, SocketAddr) {
    loop {
        client.step(Instant::default);
        match client.poll() {
            Some(Action::Connect(id, address)) => return (id, address),
            Some(Action::Run(_, LookUp(attempt, _))) => {
                let found = ["[::1]:1", "10.0.0.1:1"].map(|address| address.parse().expect("an address"));
                client.on_done((attempt, Ok(found.into())));
            }
            Some(_) => {}
            None => client.set_time(client.deadline().expect("a timer runs"), WallTime::default()),
        }
    }
}

/// Accepts the hello on a connection, and sends a response.
fn answer(client: &mut Remote, id: ConnectionId, response: &Response) {
    // A reply has the head of a hello, and a zero if it accepts.
    let mut bytes = [&client.unsent(id)[..32], &[0]].concat();
    append_message(&mut bytes, usize::MAX, response);
    client.on_received(id, &bytes);
}

fn ready() -> Response {
    Response::Ready(
        Heartbeat { cluster: ClusterId::new(1), version: 1, index: Default::default() },
        Vec::new(),
    )
}

#[test]
fn second_address_overtakes_a_silent_one_and_is_preferred_while_it_serves() {
    let mut client = client();
    let (silent, _) = next_connection(&mut client);
    let (mut id, working) = next_connection(&mut client);
    assert_eq!(client.now, Instant::default().after(ATTEMPT_DELAY));

    answer(&mut client, id, &ready());
    assert!(matches!(client.poll(), Some(Action::Close(closed)) if closed == silent));
    for _ in 0..10 {
        client.on_disconnected(id, io::ErrorKind::ConnectionReset.into());
        let (next, address) = next_connection(&mut client);
        assert_eq!(address, working);
        id = next;
        answer(&mut client, id, &ready());
    }
}

#[test]
fn slow_address_still_wins() {
    let mut client = client();
    let (slow, _) = next_connection(&mut client);
    next_connection(&mut client);

    answer(&mut client, slow, &ready());
    assert_eq!(client.session.cluster(), Some(ClusterId::new(1)));
}

#[test]
fn address_that_answers_but_does_not_serve_does_not_hide_the_other() {
    let mut client = client();
    let (id, first) = next_connection(&mut client);
    answer(&mut client, id, &ready());
    client.on_disconnected(id, io::ErrorKind::ConnectionReset.into());

    let tries_the_other = (0..20).any(|_| {
        let (id, address) = next_connection(&mut client);
        answer(&mut client, id, &Response::NotReady(Error::new(ErrorKind::Unavailable, "no leader")));
        address != first
    });
    assert!(tries_the_other);
}
