//! Lists that are long enough for a counter to wrap, or for a collection to reach its capacity.
//!
//! The cost of a command may grow with the state, so no fixed length suits all applications. Each round has
//! longer lists than the last one, and runs those seeds that fit into its budget of work. Work is computed
//! from the sizes of states and replies, and not from a clock, so all hosts run the same lists.

use super::commands::{Step, set_clocks};
use super::copies::{Copies, DEFAULT_SEEDS, Flaw, Observation, Sampling};
use super::erased::Command;
use super::fields::Scalar;
use super::lists::{self, Generate};
use super::search::Tried;
use crate::report::selected;
use quickcheck::Gen;
use quorate::Rng;
use std::cmp::Reverse;
use std::collections::BTreeMap;

struct Round {
    len: usize,
    /// The work for the default number of seeds.
    budget: u64,
    /// A survey runs the seeds in their order, and notes how their states grow. Other rounds begin with the
    /// most active seeds of the last survey.
    is_survey: bool,
}

/// The last round lets a counter of 16 bits wrap, if the state stays small.
const ROUNDS: [Round; 4] = [
    Round { len: 320, budget: u64::MAX, is_survey: true },
    Round { len: 1_280, budget: 800_000_000, is_survey: true },
    Round { len: 5_120, budget: 1_000_000_000, is_survey: false },
    Round { len: 81_920, budget: 1_500_000_000, is_survey: false },
];

/// Lists up to this length also run in new processes.
const MAX_LEN_IN_PROCESSES: usize = 320;

/// A check with fewer seeds has the budget of this many, so that it still has a list of thousands.
const MIN_BUDGET_SEEDS: u64 = 5;

/// The unit of work is a byte of the state that a command may read. These weights are rough.
const COMMAND_WORK: u64 = 8_000;
const COMMAND_ON_DISK_WORK: u64 = 150_000;
const REPLY_BYTE_WORK: u64 = 100;
const COMPARED_BYTE_WORK: u64 = 800;
/// The assumed growth, with each command, of a model or of the fields that `compare` leaves out.
const HIDDEN_BYTES: u64 = 8;

/// All lists draw from the same generated commands, because a generator often costs more than the state.
const MAX_GENERATED: usize = 40_000;

/// A seed, and what its last two surveys have shown.
#[derive(Clone, Copy, Default)]
struct Candidate {
    seed: u64,
    sizes: Sizes,
    earlier: Sizes,
    /// The size of the largest state, and the number of changes between replies. Both rise with a counter
    /// or a collection.
    activity: u64,
}

/// The length of a list, and of its `Debug` texts.
#[derive(Clone, Copy, Default)]
struct Sizes {
    commands: u64,
    largest_state: u64,
    mean_reply: u64,
}

impl Sizes {
    fn of(seen: &[Observation]) -> Self {
        let states = seen.iter().filter_map(|seen| seen.state.as_ref());
        let reply_bytes: usize = seen.iter().map(|seen| seen.reply.len()).sum();
        Self {
            commands: seen.len() as u64 - 1,
            largest_state: states.map(String::len).max().unwrap_or(0) as u64,
            mean_reply: (reply_bytes / seen.len()) as u64,
        }
    }

    /// The sizes after more commands, if they grow as they have since the `earlier` ones.
    fn extrapolate(self, earlier: Self, commands: u64) -> Self {
        let factor = (commands - self.commands) / (self.commands - earlier.commands).max(1);
        let next = |size: u64, earlier| size + factor * size.saturating_sub(earlier);
        Self {
            commands,
            largest_state: next(self.largest_state, earlier.largest_state),
            mean_reply: next(self.mean_reply, earlier.mean_reply),
        }
    }
}

/// Commands by their variant.
type Variants = BTreeMap<Option<u64>, Vec<Command>>;

impl Copies {
    /// Returns the first flaw, with its seed.
    pub(super) fn examine_long_lists(&self, generate: &Generate, tried: &mut Tried) -> Option<(u64, Flaw)> {
        let mut candidates =
            Vec::from_iter(selected(0..self.seeds).map(|seed| Candidate { seed, ..Candidate::default() }));
        let mut generator = Gen::from_size_and_seed(8, 0);
        let mut generated = Variants::new();

        for Round { len, budget, is_survey } in ROUNDS {
            let mut budget = (budget / DEFAULT_SEEDS).saturating_mul(self.seeds.max(MIN_BUDGET_SEEDS));
            let mut surveyed = Vec::new();
            let mut for_processes = Vec::new();
            if !is_survey {
                candidates.sort_by_key(|candidate| Reverse(candidate.activity));
            }

            // A seed that is repeated alone has the whole budget, so it gets at least as far.
            for &Candidate { seed, sizes: last, earlier, .. } in &candidates {
                if self.work(last.extrapolate(earlier, len as u64)) > budget {
                    continue;
                }
                tried.show_progress(format_args!("lists of {len}"));

                let missing = (4 * len).min(MAX_GENERATED) - generated.values().map(Vec::len).sum::<usize>();
                self.sort_into(&mut generated, (0..missing).map(|_| generate(&mut generator)));
                let mut pool = Variants::new();
                self.sort_into(&mut pool, lists::pool(seed, generate, self.shrink));

                let steps = list(seed, len, &generated, &pool);
                let seen = match self.examine(&steps, Sampling::Sparse) {
                    Ok(seen) => seen,
                    Err(flaw) => return Some((seed, flaw)),
                };
                tried.add(&steps);

                let sizes = Sizes::of(&seen);
                budget = budget.saturating_sub(self.work(sizes));

                let changes = seen.windows(2).filter(|pair| pair[0].reply != pair[1].reply).count();
                let activity = changes as u64 + sizes.largest_state;
                surveyed.push(Candidate { seed, sizes, earlier: last, activity });
                if len <= MAX_LEN_IN_PROCESSES {
                    for_processes.push(steps);
                }
            }

            if !for_processes.is_empty()
                && let Some((at, flaw)) = self.examine_processes(&for_processes)
            {
                return Some((surveyed[at].seed, flaw));
            }

            if is_survey {
                candidates = surveyed;
            }
        }
        None
    }

    /// The work of a list, if the state grows evenly and each command reads all of it.
    fn work(&self, sizes: Sizes) -> u64 {
        let has_hidden_data =
            self.settings.iter().any(|setting| ["model", "compare"].contains(&setting.name));
        let state_bytes =
            sizes.largest_state + if has_hidden_data { HIDDEN_BYTES * sizes.commands } else { 0 };
        let command = if self.application.is_durable { COMMAND_ON_DISK_WORK } else { COMMAND_WORK };

        sizes.commands * (command + REPLY_BYTE_WORK * sizes.mean_reply + state_bytes / 2)
            + COMPARED_BYTE_WORK * sizes.largest_state
    }

    fn sort_into(&self, variants: &mut Variants, commands: impl IntoIterator<Item = Command>) {
        for command in commands {
            self.note_call();
            let variant = command.fields().iter().find_map(|field| match field.value {
                Scalar::Shape(number) => Some(number),
                Scalar::Integer(_) | Scalar::Float(_) | Scalar::Text(_) => None,
            });
            variants.entry(variant).or_default().push(command);
        }
    }
}

/// Generated commands bring new keys, and those of the pool meet the same keys again. Half of the lists
/// prefer one variant. A quarter has all variants equally often, for rare combinations. The others change
/// their mix halfway, so that they can empty what they have filled.
fn list(seed: u64, len: usize, generated: &Variants, pool: &Variants) -> Vec<Step> {
    let mut rng = Rng::new(seed);
    let gaps = [1, 1, 1, 16][rng.below(4) as usize];
    let has_leader = seed.is_multiple_of(2);
    let leader = has_leader.then_some((seed / 2) as usize % generated.len());
    let is_first_lead = has_leader && seed / 2 < generated.len() as u64;
    let pool_percent = if is_first_lead { 0 } else { [0, 50, 50, 100][rng.below(4) as usize] };

    let mut sources = Vec::from_iter(generated.iter().map(|(variant, commands)| {
        (commands.iter().cycle().skip(seed as usize % commands.len()), pool.get(variant))
    }));
    let mut lots = match seed % 4 {
        1 => Vec::from_iter(0..sources.len()),
        _ => mix(sources.len(), leader, &mut rng),
    };

    let mut steps = Vec::with_capacity(len);
    for at in 0..len {
        if seed % 4 == 3 && at == len / 2 {
            // The mix must not depend on the length, or a survey would not predict the work.
            lots = mix(sources.len(), None, &mut Rng::new(!seed));
        }

        let (fresh, pooled) = &mut sources[lots[rng.below(lots.len() as u64) as usize]];
        let is_pooled = rng.below(100) < pool_percent;
        let command = match pooled {
            Some(pooled) if is_pooled => &pooled[rng.below(pooled.len() as u64) as usize],
            Some(_) | None => fresh.next().expect("a cycle does not end"),
        };
        steps.push(Step::new(rng.below(gaps) as u8, command.clone()));
    }

    // The date must not depend on the length either.
    set_clocks(&mut steps, &mut Rng::new(seed.rotate_left(32)));
    steps
}

/// Returns lots with the positions of variants. Some variants get none, because one that removes would keep
/// the state small. A leader gets nine in ten.
fn mix(variants: usize, leader: Option<usize>, rng: &mut Rng) -> Vec<usize> {
    let mut lots = vec![leader.unwrap_or_else(|| rng.below(variants as u64) as usize)];
    for variant in 0..variants {
        lots.extend(std::iter::repeat_n(variant, [0, 0, 1, 4, 4][rng.below(5) as usize]));
    }

    if let Some(leader) = leader {
        lots.resize(10 * lots.len(), leader);
    }
    lots
}
