//! The application, its clients, and the checks of what they see.

use super::{World, address, succeeds};
use futures_util::future::try_join_all;
use quorate::{CommandIndex, EntryMeta, Event, State, Timestamp};
use quorate_node::replica::{ClientHandle, Error, ErrorKind, Query, StateError};
use quorate_node::shards::{Router, ShardsClient};
use quorate_sim::nodes::{self, SECOND, Simulated};
use quorate_sim::{BrokenInvariant, Check, ensure};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

pub(super) type Client = ShardsClient<Counter, Simulated>;

/// Counts its commands.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Counter {
    pub(super) total: usize,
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

/// The commands that the replicas have applied, and the replies that the clients have seen.
pub(super) struct Record {
    /// The first clusters of the shards and their successors, each with a lower bound of their indexes.
    generations: Vec<(u64, Generation)>,
    /// The commands whose error has denied any effect.
    denied: BTreeSet<u64>,
    last_id: u64,
    /// The greatest total that any replica of each shard has reached.
    reached: Vec<usize>,
    /// A recovery may be applying entries that their cluster has discarded.
    is_replaying: bool,
}

/// The clusters that a bootstrap, a restore or a recovery has made.
pub(super) struct Generation {
    /// `None` for a shard that must not be replaced.
    shards: Vec<Option<History>>,
    is_restored: bool,
}

/// The history of one cluster.
#[derive(Clone, Default)]
struct History {
    /// The commands by their position, without the inherited ones.
    applied: BTreeMap<usize, u64>,
    /// The least total with which the cluster may begin.
    inherited: usize,
    /// The greatest total that a request has returned.
    returned: usize,
}

impl State for Counter {
    const VERSION: u8 = 2;

    type Command = Increment;
    type Reply = usize;

    fn apply(&mut self, entry: EntryMeta, &Increment { shard, id }: &Increment) -> usize {
        let world = nodes::current::<World>();
        world.expect(world.record.borrow_mut().on_applied(shard, entry.index, self.total, id));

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

impl Generation {
    /// Each shard has at least this total.
    pub(super) fn restored(totals: &[usize]) -> Self {
        Self { is_restored: true, ..Self::recovered(&Vec::from_iter(totals.iter().copied().map(Some))) }
    }

    /// The same for the shards that have lost their majority.
    pub(super) fn recovered(totals: &[Option<usize>]) -> Self {
        let history = |total| History { inherited: total, returned: total, ..History::default() };
        Self { shards: totals.iter().map(|total| total.map(history)).collect(), is_restored: false }
    }
}

impl Record {
    pub(super) fn new(count: usize) -> Self {
        let generations = vec![(0, Generation::restored(&vec![0; count]))];
        Self {
            generations,
            denied: BTreeSet::new(),
            last_id: 0,
            reached: vec![0; count],
            is_replaying: false,
        }
    }

    fn generation_of(&self, index: CommandIndex) -> usize {
        self.generations.partition_point(|(first_index, _)| *first_index <= index.get()) - 1
    }

    fn history(&mut self, shard: usize, index: CommandIndex) -> Result<&mut History, BrokenInvariant> {
        let generation = self.generation_of(index);
        let history = self.generations[generation].1.shards[shard].as_mut();
        succeeds("a shard with a majority is not replaced", history.ok_or(shard))
    }

    /// The greatest total that a shard has returned, in each generation.
    fn returned(&self, shard: usize) -> Vec<Option<usize>> {
        let histories = self.generations.iter().map(|(_, generation)| generation.shards[shard].as_ref());
        histories.map(|history| Some(history?.returned)).collect()
    }

    fn on_applied(&mut self, shard: usize, index: CommandIndex, position: usize, id: u64) -> Check {
        self.reached[shard] = self.reached[shard].max(position + 1);
        if self.is_replaying && self.generation_of(index) + 1 < self.generations.len() {
            return Ok(());
        }
        ensure(!self.denied.contains(&id), "a denied command has no effect", || id.to_string())?;

        let History { applied, inherited, .. } = self.history(shard, index)?;
        let detail = || format!("{id} at {position} in shard {shard}");
        ensure(position >= *inherited, "a successor has the data of its source", detail)?;
        if !applied.contains_key(&position) {
            ensure(applied.values().all(|other| *other != id), "a shard applies a command once", detail)?;
        }
        ensure(*applied.entry(position).or_insert(id) == id, "a shard has one history", detail)
    }

    /// Checks the reply to a request that began when the shard had returned the totals `before`. `added` is 1
    /// for a command.
    fn on_returned(
        &mut self,
        shard: usize,
        (total, index): (usize, CommandIndex),
        before: &[Option<usize>],
        added: usize,
    ) -> Check {
        let before = before.get(self.generation_of(index)).copied().flatten();
        let at_most = self.reached[shard];
        let history = self.history(shard, index)?;
        let at_least = before.unwrap_or(history.inherited) + added;

        history.returned = history.returned.max(total);
        ensure((at_least..=at_most).contains(&total), "a shard is linearizable", || {
            format!("{total} after {at_least}")
        })
    }

    fn on_denied(&mut self, shard: usize, id: u64) -> Check {
        self.denied.insert(id);
        let histories =
            self.generations.iter().filter_map(|(_, generation)| generation.shards[shard].as_ref());
        let is_applied = histories.flat_map(|history| history.applied.values()).any(|other| *other == id);
        ensure(!is_applied, "a denied command has no effect", || id.to_string())
    }

    /// Checks a reply against the latest restore that its client had `seen` before, and updates that.
    fn check_restore(&self, index: CommandIndex, seen: &mut usize) -> Check {
        let generation = self.generation_of(index);
        ensure(generation >= *seen, "a client that has seen a restore uses no replaced shard", || {
            format!("generation {generation} after {seen}")
        })?;

        *seen =
            self.generations[..=generation].iter().rposition(|(_, it)| it.is_restored).unwrap_or_default();
        Ok(())
    }
}

impl World {
    pub(super) fn add_generation(&self, first_index: u64, generation: Generation) {
        let mut record = self.record.borrow_mut();
        record.is_replaying = !generation.is_restored;
        record.generations.push((first_index, generation));
    }

    pub(super) fn end_replay(&self) {
        self.record.borrow_mut().is_replaying = false;
    }

    /// The greatest total that the latest cluster of a shard has returned.
    pub(super) fn known_total(&self, shard: usize) -> usize {
        self.record.borrow().returned(shard).into_iter().flatten().last().unwrap_or_default()
    }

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
        let mut seen_restore = 0;
        // Bounded by the run.
        loop {
            self.tasks.sleep(1 + self.below(max_pause)).await;
            let shard = self.below(self.count as u64) as usize;
            if let Ok(index) = self.increment_and_read(&router, shard).await? {
                self.record.borrow().check_restore(index, &mut seen_restore)?;
            }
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

    /// Returns the index of the read. The inner error is that of a request.
    async fn increment_and_read(
        &self,
        router: &Router<Counter, Simulated>,
        shard: usize,
    ) -> Result<Result<CommandIndex, Error>, BrokenInvariant> {
        let handle = router.shards().nth(shard).expect("the shard exists");
        let record = &self.record;

        let increment = self.new_increment(shard);
        let before = record.borrow().returned(shard);
        match handle.command_with_index(increment).await {
            Ok(reply) => record.borrow_mut().on_returned(shard, reply, &before, 1)?,
            Err(error) if error.may_have_taken_effect() => return Ok(Err(error)),
            Err(error) => return record.borrow_mut().on_denied(shard, increment.id).map(|()| Err(error)),
        }

        let before = record.borrow().returned(shard);
        match handle.query_with_index(Total).await {
            Ok(reply @ (_, index)) => {
                record.borrow_mut().on_returned(shard, reply, &before, 0).map(|()| Ok(index))
            }
            Err(error) => Ok(Err(error)),
        }
    }

    pub(super) fn new_increment(&self, shard: usize) -> Increment {
        let mut record = self.record.borrow_mut();
        record.last_id += 1;
        Increment { shard, id: record.last_id }
    }

    /// Follows the totals, and reads the state again after each gap that the watch reports.
    async fn watch(&self, shard: &ClientHandle<Counter>) -> Check {
        // Both loops are bounded by the run.
        loop {
            let Ok((mut total, index)) = shard.query_with_index(Total).await else { continue };
            let mut watch = shard.watch::<usize>("total", index);
            loop {
                let event = match watch.next().await {
                    Err(error) if matches!(error.kind(), ErrorKind::TooOld | ErrorKind::Restored) => break,
                    Err(error) if error.kind().is_transient() || error.kind() == ErrorKind::OtherCluster => {
                        continue;
                    }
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
