//! The application, its clients, and the checks of what they see.

use super::{World, address, succeeds};
use futures_util::future::try_join_all;
use quorate::{EntryMeta, Event, State, Timestamp};
use quorate_node::replica::{ClientHandle, Error, ErrorKind, Query, StateError};
use quorate_node::shards::{Router, ShardsClient};
use quorate_sim::nodes::{self, SECOND, Simulated};
use quorate_sim::{BrokenInvariant, Check, ensure};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::rc::Rc;

pub(super) type Client = ShardsClient<Counter, Simulated>;

/// Counts its commands.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Counter {
    total: usize,
    #[serde(skip)]
    events: Vec<Event>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Increment {
    shard: usize,
    id: u64,
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Total;

/// What any replica of a shard has applied, and what its clients have seen.
#[derive(Default)]
pub(super) struct History {
    applied: Vec<u64>,
    /// The commands whose error has denied any effect.
    denied: BTreeSet<u64>,
    /// The greatest total that a request has returned.
    returned: usize,
    last_id: u64,
}

impl State for Counter {
    const VERSION: u8 = 2;

    type Command = Increment;
    type Reply = usize;

    fn apply(&mut self, _: EntryMeta, &Increment { shard, id }: &Increment) -> usize {
        let world = nodes::current::<World>();
        world.expect(world.histories[shard].borrow_mut().on_applied(self.total, id));

        self.total += 1;
        self.events.push(Event::new("total", &self.total));
        self.total
    }

    fn take_events(&mut self) -> Vec<Event> {
        std::mem::take(&mut self.events)
    }
}

impl Query<Counter> for Total {
    type Reply = usize;

    fn run(self, counter: &Counter, _: Timestamp) -> Result<usize, StateError> {
        Ok(counter.total)
    }
}

impl History {
    fn on_applied(&mut self, position: usize, id: u64) -> Check {
        if position == self.applied.len() {
            ensure(!self.applied.contains(&id), "a shard applies a command once", || id.to_string())?;
            self.applied.push(id);
        }
        ensure(!self.denied.contains(&id), "a denied command has no effect", || id.to_string())?;
        ensure(self.applied.get(position) == Some(&id), "a shard has one history", || {
            format!("{id} at {position}")
        })
    }

    fn on_returned(&mut self, total: usize, at_least: usize) -> Check {
        self.returned = self.returned.max(total);
        let is_possible = (at_least..=self.applied.len()).contains(&total);
        ensure(is_possible, "a shard is linearizable", || format!("{total} after {at_least}"))
    }

    fn on_denied(&mut self, id: u64) -> Check {
        self.denied.insert(id);
        ensure(!self.applied.contains(&id), "a denied command has no effect", || id.to_string())
    }
}

impl World {
    /// Connects a client that knows all hosts, and shares the network of one.
    pub(super) async fn connect_client(&self, at: usize) -> Result<Client, BrokenInvariant> {
        let connect = Client::of(self.all().map(address)).connect();
        succeeds("a client connects", self.start_client(at, connect).await)
    }

    /// A client that lives for the whole run, with a watch on each shard.
    pub(super) async fn run_client(self: Rc<Self>) -> Check {
        // Bounded by the run.
        let client = loop {
            if let Ok(client) = self.connect_client(self.any_host()).await {
                break client;
            }
        };

        self.spawn(Rc::clone(&self).send_requests((*client).clone(), SECOND / 2));
        try_join_all(client.shards().map(|shard| self.watch(shard))).await.map(drop)
    }

    pub(super) async fn send_requests(
        self: Rc<Self>,
        router: Router<Counter, Simulated>,
        max_pause: u64,
    ) -> Check {
        // Bounded by the run.
        loop {
            self.tasks.sleep(1 + self.below(max_pause)).await;
            let shard = self.below(self.count as u64) as usize;
            let _ = self.increment_and_read(&router, shard).await?;
        }
    }

    pub(super) async fn check_service(
        &self,
        router: &Router<Counter, Simulated>,
        shards: impl IntoIterator<Item = usize>,
    ) -> Check {
        for shard in shards {
            succeeds(
                "a shard with a healthy majority serves",
                self.increment_and_read(router, shard).await?,
            )?;
        }
        Ok(())
    }

    /// The inner error is that of a request.
    async fn increment_and_read(
        &self,
        router: &Router<Counter, Simulated>,
        shard: usize,
    ) -> Result<Result<(), Error>, BrokenInvariant> {
        let handle = router.shards().nth(shard).expect("the shard exists");
        let history = &self.histories[shard];

        let increment = self.new_increment(shard);
        let before = history.borrow().returned;
        match handle.command(increment).await {
            Ok(total) => history.borrow_mut().on_returned(total, before + 1)?,
            Err(error) if error.may_have_taken_effect() => return Ok(Err(error)),
            Err(error) => return history.borrow_mut().on_denied(increment.id).map(|()| Err(error)),
        }

        let before = history.borrow().returned;
        match handle.query(Total).await {
            Ok(total) => history.borrow_mut().on_returned(total, before).map(Ok),
            Err(error) => Ok(Err(error)),
        }
    }

    pub(super) fn new_increment(&self, shard: usize) -> Increment {
        let mut history = self.histories[shard].borrow_mut();
        history.last_id += 1;
        Increment { shard, id: history.last_id }
    }

    /// Follows the totals, and reads the state again after each gap that the watch reports.
    async fn watch(&self, shard: &ClientHandle<Counter>) -> Check {
        // Both loops are bounded by the run.
        loop {
            let Ok((mut total, index)) = shard.query_with_index(Total).await else { continue };
            let mut watch = shard.watch::<usize>("total", index);
            loop {
                let event = match watch.next().await {
                    Err(error) if error.kind() == ErrorKind::TooOld => break,
                    Err(error) if error.kind().is_transient() => continue,
                    event => succeeds("a watch continues", event)?,
                };
                total += 1;
                ensure(event.value == total, "a watch has no silent gap", || {
                    format!("{event:?} for {total}")
                })?;
            }
        }
    }
}
