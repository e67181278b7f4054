//! Lists of commands from a seed.

use super::commands::{Shrink, Step, set_clocks};
use super::erased::Command;
use super::reuse::{Draft, Mix};
use quickcheck::Gen;
use quorate::Rng;

/// The commands of one seed.
const POOL: usize = 48;
/// The commands of each size from which ranges are learnt. They suffice for a variant that one in 500 has.
const SAMPLES: usize = 4_000;
/// The commands of a [`mix`].
const MIXED: usize = 300;

pub(super) type Generate = dyn Fn(&mut Gen) -> Command + Send + Sync;

/// Two random keys are hardly ever equal. So most commands are shrunk at random, which makes their keys small
/// and equal.
pub(super) fn pool(seed: u64, generate: &Generate, shrink: Shrink) -> Vec<Command> {
    let mut rng = Rng::new(seed);
    let mut generator = generator(seed);
    let command = |_| {
        let mut command = generate(&mut generator);
        for _ in 0..[0, 2, 12, 80][rng.below(4) as usize] {
            let simpler: Vec<_> = shrink(&command).take(6).collect();
            let at = rng.below(simpler.len() as u64) as usize;
            command = simpler.into_iter().nth(at).unwrap_or(command);
        }
        command
    };
    (0..POOL).map(command).collect()
}

/// Many short lists, because some mistakes need the first state, and a few longer ones. Each has only some
/// commands of the pool (swarm testing).
pub(super) fn lists(seed: u64, generate: &Generate, shrink: Shrink) -> impl Iterator<Item = Vec<Step>> {
    let (pool, mut rng) = (pool(seed, generate, shrink), Rng::new(!seed));
    std::iter::repeat_n(4, 40).chain([8, 8, 8, 8, 16, 16, 40, 120]).map(move |len| {
        let (first, kinds) =
            (rng.below(POOL as u64), [2, 5, POOL as u64, POOL as u64][rng.below(4) as usize]);
        let gaps = [1, 16][rng.below(2) as usize];
        let step = |_| {
            let command = pool[(first + rng.below(kinds)) as usize % POOL].clone();
            Step::new(rng.below(gaps) as u8, command)
        };
        (0..len).map(step).collect()
    })
}

/// Commands that show the range of each field. They are the same for all seeds.
pub(super) fn samples(generate: &Generate) -> impl Iterator<Item = Command> {
    (0..3).map(generator).flat_map(move |mut generator| (0..SAMPLES).map(move |_| generate(&mut generator)))
}

/// The commands from which the edited lists of a seed are drawn.
pub(super) fn mix(seed: u64, generate: &Generate) -> Mix {
    let mut generator = generator(seed);
    Mix::of((0..MIXED).map(|_| generate(&mut generator)))
}

/// A list whose commands are yet to be edited.
pub(super) fn drafts(mix: &Mix, len: usize, rng: &mut Rng) -> Vec<Draft> {
    let mut drafts = mix.drafts(len, rng);
    set_clocks(drafts.iter_mut().map(|draft| &mut draft.step), rng);
    drafts
}

fn generator(seed: u64) -> Gen {
    Gen::from_size_and_seed([3, 8, 30][(seed % 3) as usize], seed)
}
