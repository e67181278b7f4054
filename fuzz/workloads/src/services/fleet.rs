//! A fleet that grows from one contact. Members leave, and their hosts go to others.

use super::{Call, Engine, SECOND, Simulated, World, address_of, succeeds};
use quorate::swim::Status;
use quorate_node::replica::Error;
use quorate_node::services::{Builder, Fleet, FleetMember};
use quorate_sim::nodes::Harness;
use quorate_sim::{Check, ensure};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

/// With these, a member has more peers than links.
pub(super) const MORE_NODES: usize = 9;

type Service = Fleet<Simulated>;

#[derive(Default)]
pub(super) struct Observers {
    /// For each host, the list that its changes add up to.
    lists: RefCell<BTreeMap<usize, BTreeMap<String, FleetMember>>>,
    changes: Cell<u64>,
}

/// The simulated network looks only at the last byte of an IP address.
fn other_address(host: usize) -> String {
    format!("10.0.1.{}:7000", host + 1)
}

impl World<Observers> {
    fn member(&self, at: usize, address: String) -> Result<Builder<Service>, Error> {
        let is_first = address == address_of(0).to_string();
        let contact =
            if is_first || self.below(2) == 0 { address_of(0).to_string() } else { other_address(0) };
        Ok(Service::at(address, "").cluster([contact]).storage(self.open_fixed_storage(at)?))
    }

    /// The first `hosts` list each other, and `further`.
    fn agree(&self, invariant: &'static str, hosts: usize, further: Option<String>) -> Check {
        let expected = BTreeSet::from_iter((0..hosts).map(|at| address_of(at).to_string()).chain(further));
        (0..hosts).try_for_each(|at| {
            let members = self.service(at).members();
            let is_right = members.iter().map(|member| &member.address).eq(&expected)
                && members.iter().all(|member| member.status == Status::Alive)
                && self.engine.lists.borrow().get(&at).is_some_and(|list| list.values().eq(&members));
            ensure(is_right, invariant, || format!("n{} has {members:?}", at + 1))
        })
    }

    async fn try_quiet_fleet(&self) -> Check {
        let before = self.engine.changes.get();
        self.tasks.sleep(5 * SECOND).await;
        self.agree("all members find each other", self.all().len(), None)?;
        ensure(self.engine.changes.get() == before, "a healthy fleet does not change", String::new)
    }
}

impl Engine for Observers {
    type Service = Service;
    const SURVIVES_LOSS: bool = true;

    async fn start(world: &World<Self>, at: usize) -> Result<Service, Error> {
        world.member(at, address_of(at).to_string())?.start().await
    }

    fn shutdown(service: &Service) -> Call<Result<(), Error>> {
        service.shutdown()
    }

    async fn client(world: &World<Self>, at: usize, service: Service) -> Check {
        let changes = service.changes();
        world.engine.lists.borrow_mut().remove(&at);
        while let Ok(member) = changes.next().await {
            world.engine.changes.update(|count| count + 1);
            let mut lists = world.engine.lists.borrow_mut();
            let list = lists.entry(at).or_default();
            list.insert(member.address.clone(), member);
            list.retain(|_, member| member.status != Status::Dead);
        }
        Ok(())
    }

    async fn check_progress(world: &Rc<World<Self>>) -> Check {
        world.eventually(60, async || world.try_quiet_fleet().await).await?;
        let (last, sockets) =
            (world.all().len() - 1, world.all().map(|at| world.host(at).sockets).sum::<usize>());
        ensure(sockets <= 2 * 8 * (last + 1), "a quiet member has few links", || {
            format!("{sockets} sockets")
        })?;
        if world.below(2) == 0 {
            world.wipe(last);
            let start = async { world.member(last, other_address(last))?.start().await };
            let successor = succeeds("a node starts", world.start_with(last, start))?;
            succeeds("a new member joins", successor.joined().await)?;
            let is_replaced =
                async || world.agree("no member answers for another", last, Some(other_address(last)));
            return world.eventually(60, is_replaced).await;
        }
        world.retire(last).await?;
        // A suspicion alone lasts for four seconds.
        world.eventually(3, async || world.agree("a member that leaves is dead at once", last, None)).await?;
        world.wipe(last);
        let start = async { world.member(last, address_of(last).to_string())?.name("other").start().await };
        let stranger = succeeds("a node starts", world.start_with(last, start))?;
        let error = stranger.joined().await.err().filter(|error| error.to_string().contains("belongs to"));
        ensure(error.is_some(), "a member of another fleet learns the cause", String::new)?;
        world.agree("fleets stay apart", last, None)
    }
}
