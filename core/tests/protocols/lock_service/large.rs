//! Tables with dozens of rows, in which the trees of the heap no longer search row by row.

use core::time::Duration;
use quorate::lock_service::{
    Adjustable, Command, LockOptions, LockTable, Name, Reply, SessionId, TableSpace, Token, Ttl, Wait,
};
use quorate::space::{Fixed, Heap};
use quorate::{Application, CommandIndex, EntryMeta, Rng, Timestamp};

type Table<S> = LockTable<S, 48, 24, 24, 64, LockOptions>;

fn random_command(rng: &mut Rng, client: u64, session: SessionId, name: Name) -> Command<64, LockOptions> {
    let seconds = |rng: &mut Rng| Duration::from_secs(1 + rng.below(20));
    let wait =
        [Wait::No, Wait::AtMost(seconds(rng)), Wait::Unlimited, Wait::Unlimited][rng.below(4) as usize];
    let options = LockOptions {
        max_holders: [1, 3, u32::MAX, u32::MAX][rng.below(4) as usize].try_into().expect("it is not zero"),
        delay: Ttl::new(seconds(rng)).filter(|_| rng.below(6) == 0),
        detect_deadlock: rng.below(2) == 0,
        ..LockOptions::default()
    };

    match rng.below(20) {
        0..5 => Command::Open { client, ttl: Ttl::new(seconds(rng)).expect("it is valid") },
        5..7 => Command::Renew { session },
        7 => Command::Close { session },
        8 => Command::Cancel { session, name },
        9 => Command::Acquire { session, name, wait },
        _ => Command::AcquireWith { options, session, name, wait },
    }
}

/// Returns the result, the notifications and the snapshot after each entry of a random log.
fn run<S: TableSpace>(seed: u64, reloads: bool) -> Vec<(String, Vec<u8>)> {
    let mut rng = Rng::new(seed);
    let mut table = Table::<S>::default();
    let mut sessions = [SessionId::new(0); 40];
    let mut time = Timestamp::default();

    let step = |index| {
        time = time.after(Duration::from_secs(if rng.below(40) == 0 { rng.below(4) } else { 0 }));
        let now = EntryMeta::new(CommandIndex::new(index), time);
        let client = rng.below(sessions.len() as u64);
        let name = Name::new([rng.below(1 << (seed % 6)) as u8]).expect("it is short");
        table.tick(now);

        let result = match (rng.below(100), table.owner(&name)) {
            (0, _) => table.break_lock(now, &name).to_string(),
            (1, _) => table.revoke(now, &name).to_string(),
            (2..12, Some(owner)) => {
                let token = Token::new(owner.token.get());
                format!("{:?}", table.apply(now, &Command::Release { session: owner.session, name, token }))
            }
            _ => {
                let reply =
                    table.apply(now, &random_command(&mut rng, client, sessions[client as usize], name));
                if let Reply::Opened { session } = reply {
                    sessions[client as usize] = session;
                }
                format!("{reply:?}")
            }
        };

        let notifications = Vec::from_iter(core::iter::from_fn(|| table.next_notification()));
        let mut snapshot = Vec::new();
        table.write_snapshot(&mut snapshot).expect("a vector takes all");
        if reloads && index % 50 == 0 {
            table.load_snapshot(&snapshot).expect("it is valid");
        }
        (format!("{result} {notifications:?}"), snapshot)
    };
    (1..600).map(step).collect()
}

#[test]
fn heap_and_inline_tables_behave_alike() {
    let mut results = String::new();
    for seed in 0..12 {
        let inline = run::<Fixed<1, 1>>(seed, false);
        assert!(run::<Adjustable>(seed, true) == inline, "seed {seed}");
        for (index, (heap, inline)) in run::<Heap<1, 1>>(seed, true).iter().zip(&inline).enumerate() {
            assert_eq!(heap, inline, "seed {seed}, entry {index}");
            results += &heap.0;
        }
    }

    for case in ["Deadlock", "Full(Locks)", "Full(Waiters)", "TimedOut", "Expired", "ahead: 12"] {
        assert!(results.contains(case), "{case} has never come up");
    }
}
