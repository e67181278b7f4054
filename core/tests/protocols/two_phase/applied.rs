//! `AppliedTransactions` in an application whose file and node can crash at any point.

use crate::blocking_cluster::{Cluster, IDS};
use quorate::two_phase::participant::{Event, OwnedEvent, Reason, Request};
use quorate::two_phase::{AppliedTransactions, ByRole, Config, Revision, Transaction, TwoPhase};
use quorate::{TxId, codec, fixed_space};
use serde::{Deserialize, Serialize};

type Space = fixed_space! { nodes: 3, requests: 4 };

/// The positions of the nodes.
const COORDINATOR: usize = 0;
const BANK: usize = 1;
const THIRD: usize = 2;

#[derive(Default, Serialize, Deserialize)]
struct Account {
    balance: u64,
    applied: AppliedTransactions<Space>,
}

#[derive(Default)]
struct Bank {
    account: Account,
    file: Vec<u8>,
    is_disk_stalled: bool,
    /// The bank makes no requests.
    is_silent: bool,
    /// The numbers of `Prepare`s and of aborts that were admitted.
    prepares: usize,
    aborts: usize,
}

impl Bank {
    /// Votes no for an amount of zero.
    fn on_event(&mut self, event: Event<'_, u64>) {
        match self.account.applied.admit(event) {
            Some(OwnedEvent::Prepare { tx, write_set, .. }) => {
                self.prepares += 1;
                self.account.applied.vote(tx, write_set > 0);
            }
            Some(OwnedEvent::Decision { commit: true, write_set, .. }) => self.account.balance += write_set,
            Some(OwnedEvent::Decision { commit: false, .. }) => self.aborts += 1,
            Some(
                OwnedEvent::ReacquireLocks { .. } | OwnedEvent::Recovered | OwnedEvent::HeuristicMixed { .. },
            )
            | None => {}
        }
    }

    fn save(&mut self) {
        self.file.clear();
        codec::encode(&self.account, &mut self.file).expect("a vector grows");
    }
}

struct Site {
    cluster: Cluster<TwoPhase<u64, Space>>,
    banks: [Bank; 3],
}

impl Site {
    fn new() -> Self {
        let mut site = Self { cluster: Cluster::new(Config::new), banks: Default::default() };
        site.banks[BANK].save();
        site
    }

    /// Adds an amount on these nodes.
    fn begin(&mut self, nodes: &[usize], amount: u64) -> TxId {
        let transaction =
            Transaction::of(nodes.iter().map(|node| (IDS[*node], amount))).expect("they differ");
        let now = self.cluster.now;
        self.cluster.nodes[COORDINATOR].machine_mut(now).begin(now, transaction).expect("it has capacity")
    }

    fn tick(&mut self) {
        self.cluster.tick(|index, event| {
            if let ByRole::Participant(event) = event {
                self.banks[index].on_event(event);
            }
        });

        for (node, bank) in self.cluster.nodes.iter_mut().zip(&mut self.banks) {
            if let Some(revision) = bank.account.applied.unsaved().filter(|_| !bank.is_disk_stalled) {
                bank.save();
                bank.account.applied.on_saved(revision);
            }
            if !bank.is_silent {
                bank.account.applied.poll(self.cluster.now, node);
            }
        }
    }

    /// Runs for two seconds.
    fn run(&mut self) {
        for _ in 0..400 {
            self.tick();
        }
    }

    /// Runs until the bank has applied a commit. Its node has not stored the acknowledgement.
    fn run_until_commit(&mut self) {
        for _ in 0..100 {
            self.tick();
            if self.balance() > 0 {
                return;
            }
        }
        panic!("no transaction commits");
    }

    fn restart_node(&mut self) {
        self.cluster.crashed = Some(BANK);
        self.cluster.restart();
    }

    /// Restarts the bank from its file, with this many further IDs of the third node.
    fn restart_bank(&mut self, further_ids: u64) {
        let bank = &mut self.banks[BANK];
        let (balance, stored): (u64, Vec<TxId>) =
            codec::decode_exact(&bank.file).expect("it is a list of IDs");
        let further = (0..further_ids).map(|number| TxId { coordinator: IDS[THIRD], number });

        bank.file.clear();
        codec::encode(&(balance, Vec::from_iter(further.chain(stored))), &mut bank.file).expect("it grows");
        bank.account = codec::decode_exact(&bank.file).expect("it fits");
        self.restart_node();
    }

    const fn balance(&self) -> u64 {
        self.banks[BANK].account.balance
    }

    fn remembered(&self) -> Vec<TxId> {
        self.banks[BANK].account.applied.iter().collect()
    }
}

#[test]
fn stored_commit_is_applied_once_after_a_crash_before_its_acknowledgement() {
    for nodes in [&[BANK][..], &[BANK, THIRD]] {
        let mut site = Site::new();
        site.begin(nodes, 5);
        site.run_until_commit();

        site.restart_bank(0);
        // The coordinator repeats its message before the acknowledgement.
        site.banks[BANK].is_silent = true;
        site.run();
        site.banks[BANK].is_silent = false;
        site.run();
        assert_eq!((site.balance(), site.banks[BANK].prepares, site.remembered()), (5, 1, vec![]));
    }
}

#[test]
fn commit_that_was_not_stored_is_applied_again_after_a_crash() {
    let mut site = Site::new();
    site.banks[BANK].is_disk_stalled = true;
    site.begin(&[BANK, THIRD], 5);
    site.run();

    site.restart_bank(0);
    assert_eq!(site.balance(), 0);
    site.run();
    assert_eq!(site.balance(), 5);
}

#[test]
fn restart_of_the_node_alone_repeats_the_acknowledgement() {
    let mut site = Site::new();
    let tx = site.begin(&[BANK], 5);
    site.run_until_commit();

    site.restart_node();
    site.banks[BANK].account.applied.poll(site.cluster.now, &mut site.cluster.nodes[BANK]);
    site.cluster.crashed = Some(COORDINATOR);
    site.run();
    assert_eq!(site.remembered(), [tx]);

    site.cluster.crashed = None;
    site.run();
    assert_eq!((site.balance(), site.remembered()), (5, vec![]));
}

#[test]
fn transaction_is_remembered_until_the_node_has_ended_it() {
    let mut site = Site::new();
    let tx = site.begin(&[BANK], 5);
    site.run_until_commit();

    site.cluster.crashed = Some(COORDINATOR);
    site.run();
    assert_eq!(site.remembered(), [tx]);

    site.cluster.restart();
    site.run();
    assert_eq!(site.remembered(), []);
}

#[test]
fn refused_acknowledgement_is_repeated() {
    let mut site = Site::new();
    let tx = site.begin(&[BANK], 5);
    site.run_until_commit();

    // The outcomes of a coordinator that is down take all places for acknowledgements.
    site.restart_bank(2);
    site.cluster.crashed = Some(THIRD);
    site.run();
    assert!(site.remembered().contains(&tx));

    site.cluster.restart();
    site.run();
    assert_eq!((site.balance(), site.remembered()), (5, vec![]));
}

#[test]
fn vote_waits_until_earlier_commits_are_stored() {
    let mut site = Site::new();
    site.banks[BANK].is_disk_stalled = true;
    site.begin(&[BANK], 5);
    site.run_until_commit();

    site.begin(&[BANK], 7);
    site.run();
    assert_eq!(site.balance(), 5);

    site.banks[BANK].is_disk_stalled = false;
    site.run();
    assert_eq!(site.balance(), 12);
}

#[test]
fn yes_vote_waits_until_the_stored_data_have_space() {
    let mut site = Site::new();
    site.restart_bank(8);
    site.cluster.crashed = Some(THIRD);
    site.banks[BANK].is_disk_stalled = true;
    site.begin(&[BANK], 5);
    site.run();

    site.cluster.restart();
    site.run();
    site.banks[BANK].account.applied.on_saved(Revision::default());
    site.run();
    assert_eq!((site.balance(), site.remembered()), (0, vec![]));

    site.banks[BANK].is_disk_stalled = false;
    site.run();
    assert_eq!(site.balance(), 5);
}

#[test]
fn no_decision_follows_a_no_that_came_too_late() {
    let mut site = Site::new();
    site.banks[BANK].is_silent = true;
    site.begin(&[BANK, THIRD], 0);
    site.run();

    let bank = &site.banks[BANK];
    assert_eq!((bank.prepares, bank.aborts), (1, 0));
    assert_eq!(site.cluster.nodes[BANK].machine().participant().transactions().count(), 0);
}

#[test]
fn forgetting_needs_no_write_of_its_own() {
    let mut site = Site::new();
    site.begin(&[BANK, THIRD], 5);
    site.run_until_commit();

    site.banks[BANK].is_disk_stalled = true;
    site.run();
    assert_eq!((site.remembered(), site.banks[BANK].account.applied.unsaved()), (vec![], None));
}

#[test]
fn encoding_is_a_bounded_list_of_ids() {
    let decode = |bytes: &[u8]| codec::decode_exact::<AppliedTransactions<Space>>(bytes);
    let applied = decode(&[2, 1, 7, 3, 9]).expect("it has two IDs");
    let ids = [TxId { coordinator: IDS[0], number: 7 }, TxId { coordinator: IDS[2], number: 9 }];
    assert!(applied.iter().eq(ids));

    assert!(decode(&[&[12][..], &[1; 24]].concat()).is_ok());
    assert!(decode(&[&[13][..], &[1; 26]].concat()).is_err());
}

#[test]
fn refusal_is_an_error_that_names_its_reason() {
    let mut site = Site::new();
    let vote = ByRole::Participant(Request::VotePrepared(TxId { coordinator: IDS[0], number: 7 }));
    let refusal = site.cluster.nodes[BANK].request(site.cluster.now, vote).expect_err("nothing has begun");

    let error: Box<dyn std::error::Error + Send + Sync> = refusal.into();
    assert_eq!(error.to_string(), Reason::UnknownTransaction.to_string());
}
