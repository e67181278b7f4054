//! An operator of whole nodes, who takes random [actions](Action) among the faults.
//!
//! The operator uses public calls, and believes their answers: after `Ok` or `ready`, the next step follows
//! at once. A call may be abandoned, and is repeated until it succeeds. One action follows the other, and the
//! last one has to end soon after the faults.
//!
//! A world owns a [`Deployment`], starts each node with its [`Settings`], and implements [`Deployed`].

#![allow(async_fn_in_trait, reason = "a simulation has one thread")]

mod runbook;

pub use runbook::Runbook;

use quorate_sim::nodes::{Program, SECOND};
use quorate_sim::{Check, Simulation};
use std::cell::{Cell, RefCell, RefMut};
use std::rc::Rc;

quorate_sim::paths! {
    /// The procedures of the runbook, and then the mistakes.
    pub enum Action {
        /// A node that is not in its own list joins.
        Add = "add-node",
        /// All spare hosts start at once, with a list that includes them.
        Grow = "grow",
        /// Members are removed one after the other. Each is switched off when it has left.
        Remove = "remove-node",
        /// A new node joins, and then a member is removed, which may be dead.
        Replace = "replace-node",
        /// A host of shards is drained, and stops by itself while further actions follow.
        Drain = "drain",
        /// One member loses its data. The operator waits until no status shows a change.
        ReplaceDisk = "replace-disk",
        /// Each member gets an empty disk as soon as the previous one is ready.
        ReplaceDisksInTurn = "replace-disks-in-turn",
        /// Each member restarts as soon as the previous one is ready.
        RestartInTurn = "restart-in-turn",
        /// The next release is rolled out, and then finished or taken back.
        Upgrade = "upgrade",
        /// A backup is written for a later restore.
        BackUp = "back-up",
        /// A new cluster starts from the last backup.
        Restore = "restore",
        /// A new cluster starts from the directories of some members.
        Recover = "recover",
        /// A command stops each node that applies it. A new cluster starts without that command.
        Panic = "command-that-panics",
        /// As `Remove`, but each node is switched off as soon as its removal has returned.
        RemoveAndShutDown = "remove-and-shut-down",
        /// Some members restart with a list that is longer, shorter or in another order.
        ChangeList = "change-list",
        /// Some members run a build with other types for a while.
        ChangeType = "change-type",
        /// Some members run a build with another `apply` and the same version for a while.
        ChangeApply = "change-apply",
        /// One member runs with an empty directory for a while.
        WrongPath = "wrong-path",
        /// All members run with empty directories for a while.
        StartWithoutVolumes = "start-without-volumes",
        /// The backup is restored on each member, and not on one.
        RestoreOnEachNode = "restore-on-each-node",
        /// Hosts run with their data from before a restore or a recovery for a while.
        OldHostsReturn = "old-hosts-return",
        /// An unrelated cluster has the address of a member for a while.
        ReuseAddress = "reuse-address",
    }
}

impl Action {
    /// The actions that [`Runbook`] takes in any world.
    const COMMON: &[Self] = &[
        Self::Add,
        Self::Grow,
        Self::Remove,
        Self::Replace,
        Self::ReplaceDisk,
        Self::ReplaceDisksInTurn,
        Self::RestartInTurn,
        Self::Upgrade,
        Self::ChangeList,
        Self::WrongPath,
        Self::StartWithoutVolumes,
    ];

    /// The name on the command line, and among the paths of a run.
    #[must_use]
    pub const fn name(self) -> &'static str {
        Self::NAMES[self as usize]
    }
}

/// The public calls of a service, as its operator uses them.
pub trait Deployed: Program {
    /// The fewest members with which the service works.
    const MIN_MEMBERS: usize = 1;
    /// The longest wait of the operator after the faults.
    const LIVENESS_MICROS: u64 = 60 * SECOND;

    /// The operator's record.
    fn deployment(&self) -> &Deployment;

    /// The readiness probe of a node. It may wait.
    async fn is_ready(node: &Self::Node) -> bool;

    /// Returns true if the status of a node has the host as a member, also as one that joins or leaves.
    fn lists(node: &Self::Node, at: usize) -> bool;

    /// The status of a node, for the report of a violation.
    fn describe(node: &Self::Node) -> String;

    /// Checks that all statuses show the members of the deployment, and no change in progress.
    ///
    /// # Errors
    /// A status shows anything else.
    fn check_settled(&self) -> Check;

    /// Asks one host to remove another. Returns true if the call has succeeded.
    async fn remove(&self, asked: usize, at: usize) -> bool;

    /// Asks a host to activate its release. Returns true if the call has succeeded.
    async fn finish_upgrade(&self, asked: usize) -> bool;

    /// Tells the checks that the data of a host are about to be replaced.
    fn on_data_change(&self, _at: usize) {}

    /// Takes an action. A world overrides this for the actions that need its own calls.
    async fn take(self: &Rc<Self>, action: Action) -> Check {
        self.take_common(action).await
    }
}

/// The operator's record of the hosts.
#[derive(Debug)]
pub struct Deployment {
    actions: Vec<Action>,
    founders: usize,
    hosts: Vec<RefCell<Settings>>,
    is_upgraded: Cell<bool>,
    is_done: Cell<bool>,
}

/// The settings with which a host starts its program.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The place of the host in the deployment.
    pub standing: Standing,
    /// The hosts in its list of nodes.
    pub list: Vec<usize>,
    /// The host runs the release after the first one.
    pub has_next_release: bool,
    /// The host whose member this one is to replace.
    pub replaces: Option<usize>,
}

/// The place that the operator has given to a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// The host is switched off.
    Spare,
    /// The host belongs to the cluster, or joins it.
    Member,
    /// The host runs, and its removal has begun.
    Leaving,
}

impl Deployment {
    /// The first `founders` of the hosts are the members, and list each other.
    #[must_use]
    pub fn new(founders: usize, hosts: usize, actions: Vec<Action>) -> Self {
        let settings = |at| Settings {
            standing: if at < founders { Standing::Member } else { Standing::Spare },
            list: (0..founders).collect(),
            has_next_release: false,
            replaces: None,
        };
        let hosts = (0..hosts).map(|at| settings(at).into()).collect();
        Self { actions, founders, hosts, is_upgraded: Cell::new(false), is_done: Cell::new(false) }
    }

    /// Selects the actions of a run among the common ones and a machine's `own`. A run with process faults
    /// draws half of them, so that rare sequences of a few actions occur too (swarm testing).
    pub fn draw_actions(simulation: &mut Simulation, own: &[Action]) -> Vec<Action> {
        let has_faults = !simulation.faults().processes.is_empty();
        let mut actions = [Action::COMMON, own].concat();
        actions.retain(|action| {
            let is_drawn = simulation.rng().below(2) == 0 && has_faults;
            is_drawn || simulation.faults().actions.contains(&action.name())
        });
        actions
    }

    /// The hosts with this standing.
    #[must_use]
    pub fn hosts(&self, standing: Standing) -> Vec<usize> {
        (0..self.hosts.len()).filter(|at| self.settings(*at).standing == standing).collect()
    }

    /// Borrows the settings of a host.
    #[must_use]
    pub fn settings(&self, at: usize) -> RefMut<'_, Settings> {
        self.hosts[at].borrow_mut()
    }
}
