//! Chooses the numbers and texts of one command.

use super::super::fields::{Field, Scalar};
use super::habits::Habits;
use super::memory::{Filter, Memory, Sighting};
use super::values::{self, Unit};
use super::{Bias, Plan};
use quorate::{EntryMeta, Rng};

/// A drawn command refers to one of this many latest steps.
const REACHES: [usize; 4] = [2, 4, 16, usize::MAX];

/// A way to get the value of a field.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Way {
    Generated,
    Least,
    Small,
    Boundary,
    /// The greatest number that the place has accepted, or one beyond it.
    Greatest,
    /// A time near that of the entry.
    Time(Unit),
    /// The value of an earlier field of the same command.
    Sibling,
    /// The twin of an earlier value.
    Twin,
    Earlier(Origin),
}

/// The earlier values that a field may take.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    /// Any value that fits the type.
    Anywhere,
    /// A value with the same primitive type.
    SameKind,
    /// Such a value from the reply or the events of a change.
    Issued,
    /// A value from this place, or whose field or newtype has the same name.
    SameName,
    Place(u64),
}

/// The fields that a command should get.
pub(super) struct Choice<'m> {
    pub(super) fields: Vec<Field>,
    /// The way in which each field was chosen.
    pub(super) ways: Vec<Way>,
    /// The first step that the command refers to. Its other fields prefer that step.
    focus: Option<&'m Sighting>,
}

/// Makes one try.
pub(super) struct Chooser<'m, 'h> {
    memory: &'m Memory,
    habits: &'h Habits,
    entry: EntryMeta,
    seed: u64,
    /// Of eight fields, this many follow a habit.
    habit_eighths: u64,
    reach: usize,
    bias: Bias,
    choice: Choice<'m>,
    /// The rest of a whole value that is being copied.
    rest: &'m [Field],
}

impl<'m, 'h> Chooser<'m, 'h> {
    /// The first tries explore, and later ones do more and more what has worked before.
    pub(super) fn new(
        memory: &'m Memory,
        habits: &'h Habits,
        entry: EntryMeta,
        plan: Plan,
        try_number: u64,
    ) -> Self {
        let mut rng = Rng::new(Rng::new(plan.seed()).next() ^ try_number);
        let (reaches, bias) = match plan {
            Plan::Drawn { bias, .. } => (&REACHES[..], bias),
            Plan::Unedited | Plan::Spelled(_) => (&[usize::MAX][..], Bias::None),
        };
        Self {
            memory,
            habits,
            entry,
            seed: rng.next(),
            habit_eighths: (2 + 2 * try_number).min(6),
            reach: *values::one_of(reaches, &mut rng),
            bias,
            choice: Choice { fields: Vec::new(), ways: Vec::new(), focus: None },
            rest: &[],
        }
    }

    /// Chooses all numbers and texts.
    pub(super) fn choose(mut self, generated: &[Field]) -> Choice<'m> {
        for field in generated {
            self.push(field, None);
        }
        self.choice
    }

    /// Chooses one or two fields of an earlier choice again, and prefers the place of the `culprit`.
    pub(super) fn vary(mut self, base: &Choice<'m>, culprit: Option<u64>) -> Choice<'m> {
        let mut rng = Rng::new(!self.seed);
        let culprit = culprit.filter(|_| rng.below(3) > 0);
        let rank = |field: &Field| (!field.is_shape(), Some(field.place) == culprit, rng.next());
        let mut ranked = Vec::from_iter(base.fields.iter().map(rank).zip(0..));
        ranked.sort_unstable();
        let open = Vec::from_iter(ranked.iter().rev().take(1 + rng.below(3) as usize / 2).map(|(_, at)| *at));

        self.choice.focus = base.focus.filter(|_| rng.below(2) == 0);
        for (at, field) in base.fields.iter().enumerate() {
            self.push(field, (!open.contains(&at)).then_some(base.ways[at]));
        }
        self.choice
    }

    /// Adds a field with a new value, or with its own if it keeps the way in which that was chosen.
    fn push(&mut self, field: &Field, kept: Option<Way>) {
        // Each item of a list has a step of its own.
        if !field.continues_value && self.choice.fields.iter().any(|other| other.place == field.place) {
            self.choice.focus = None;
        }

        let (way, value) = if field.is_shape() {
            (Way::Generated, field.value.clone())
        } else if let Some(next) = self.next_of_whole(field) {
            (Way::Earlier(Origin::Place(next.place)), next.value.clone())
        } else if let Some(way) = kept {
            (way, field.value.clone())
        } else {
            let own_seed = Rng::new(field.value.hash() ^ self.choice.fields.len() as u64).next();
            self.value_of(field, &mut Rng::new(self.seed ^ own_seed))
        };
        self.choice.fields.push(Field { value, ..*field });
        self.choice.ways.push(way);
    }

    /// The next part of the whole value that is being copied, if the field belongs to that value.
    fn next_of_whole(&mut self, field: &Field) -> Option<&'m Field> {
        let (next, rest) = std::mem::take(&mut self.rest).split_first()?;
        let is_next = field.continues_value && next.continues_value && Origin::SameKind.offers(next, field);
        self.rest = if is_next { rest } else { &[] };
        is_next.then_some(next)
    }

    fn value_of(&mut self, field: &Field, rng: &mut Rng) -> (Way, Scalar) {
        // A way may have no value for this field, above all at the start of a list.
        let attempt = |_| {
            let way = self.way_of(field, rng);
            self.follow(way, field, rng).filter(|(_, value)| field.admits(value))
        };
        (0..4).find_map(attempt).unwrap_or_else(|| (Way::Generated, field.value.clone()))
    }

    fn way_of(&self, field: &Field, rng: &mut Rng) -> Way {
        let (sixths, preferred): (_, &[Way]) = match self.bias {
            Bias::None => (0, &[]),
            Bias::Least => (3, &[Way::Least]),
            Bias::Extremes => (2, &[Way::Greatest, Way::Greatest, Way::Boundary]),
            Bias::Collisions => (2, &[Way::Twin, Way::Twin, Way::Sibling]),
        };
        if rng.below(6) < sixths {
            return *values::one_of(preferred, rng);
        }

        let follows_habit = rng.below(8) < self.habit_eighths;
        if follows_habit && let Some(ways) = self.habits.ways(field.place) {
            return *values::one_of(ways, rng);
        }
        // An end often follows its start.
        if let Some(&time @ Way::Time(_)) = self.choice.ways.last()
            && rng.below(2) == 0
        {
            return time;
        }

        match rng.below(32) {
            0..7 => Way::Earlier(Origin::SameName),
            7..14 => Way::Earlier(Origin::Issued),
            14..17 => Way::Earlier(Origin::SameKind),
            17 => Way::Earlier(Origin::Anywhere),
            18..23 => Way::Small,
            23..26 => Way::Boundary,
            26..29 => Way::Time(Unit::any(rng)),
            29 => Way::Sibling,
            30 => Way::Twin,
            _ => Way::Generated,
        }
    }

    /// Returns the value, and the way by which a later command gets one like it.
    fn follow(&mut self, way: Way, field: &Field, rng: &mut Rng) -> Option<(Way, Scalar)> {
        let value = match way {
            Way::Generated => field.value.clone(),
            Way::Least => values::least(field, rng),
            Way::Small => values::small(field, rng),
            Way::Boundary => values::boundary(field, rng),
            Way::Greatest => {
                let factor = *values::one_of(&[1, 1, 2, 10], rng);
                Scalar::Integer(self.habits.greatest(field.place)?.checked_mul(factor)?)
            }
            Way::Time(unit) => unit.near(self.entry, rng),
            Way::Sibling => {
                let siblings =
                    self.choice.fields.iter().filter(|other| Origin::SameKind.offers(other, field));
                siblings.max_by_key(|_| rng.next())?.value.clone()
            }
            Way::Twin => values::twin(&self.earlier(Origin::SameKind, field, rng)?[0].value, rng),
            Way::Earlier(origin) => {
                let (first, rest) = self.earlier(origin, field, rng)?.split_first()?;
                self.rest = if rng.below(4) == 0 { &[] } else { rest };
                return Some((Way::Earlier(Origin::Place(first.place)), first.value.clone()));
            }
        };
        Some((way, value))
    }

    /// An earlier value for a field, with the values after it in its step.
    fn earlier(&mut self, origin: Origin, field: &Field, rng: &mut Rng) -> Option<&'m [Field]> {
        let suits = |other: &Field| origin.offers(other, field);
        let filter = Filter { needs_issued: origin == Origin::Issued, suits };
        let [keeps_focus, step_seed, value_seed] = [rng.below(4), rng.next(), rng.next()];
        let focused =
            self.choice.focus.filter(|_| keeps_focus > 0).and_then(|focus| focus.pick(value_seed, filter));
        if focused.is_some() {
            return focused;
        }

        let sighting = self.memory.pick(step_seed, self.reach, filter)?;
        self.choice.focus.get_or_insert(sighting);
        sighting.pick(value_seed, filter)
    }
}

impl Origin {
    fn offers(self, earlier: &Field, field: &Field) -> bool {
        let is_source = match self {
            Self::Anywhere => true,
            Self::SameKind | Self::Issued => earlier.kind.may_be(field.kind),
            Self::SameName => {
                earlier.place == field.place || !field.name.is_empty() && earlier.name == field.name
            }
            Self::Place(place) => earlier.place == place,
        };
        is_source && field.admits(&earlier.value)
    }
}
