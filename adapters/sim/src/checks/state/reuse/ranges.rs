//! Edits the commands of a generator for quickcheck, within the ranges that it is seen to use.

use super::super::erased::{ALL_FIELDS, Application, Command};
use super::super::fields::{self, Field, Scalar};
use std::collections::HashMap;

/// A field with fewer different values is not edited. Its values collide anyway, and others may be invalid.
const MANY_VALUES: usize = 12;

/// The values that a generator gives to one place.
struct Domain {
    /// Up to [`MANY_VALUES`] different ones.
    values: Vec<Scalar>,
    least: i128,
    greatest: i128,
}

/// For each place, the range of its integers, or of the lengths of its texts.
pub(in super::super) struct Ranges(HashMap<u64, Domain>);

impl Ranges {
    pub(in super::super) fn of(samples: impl Iterator<Item = Command>) -> Self {
        let mut domains = HashMap::new();
        for Field { place, value, .. } in samples.flat_map(|command| command.split()) {
            let Some(size) = size(&value) else { continue };
            let Domain { values, least, greatest } =
                domains.entry(place).or_insert(Domain { values: Vec::new(), least: size, greatest: size });
            *least = size.min(*least);
            *greatest = size.max(*greatest);
            values.extend((values.len() < MANY_VALUES && !values.contains(&value)).then_some(value));
        }
        Self(domains)
    }

    /// An [`Edit`](super::Edit). The command stays as it is if its type refuses the new values, or if they
    /// change its shape, as equal items of a set do.
    pub(in super::super) fn edit(
        &self,
        application: &Application,
        command: &Command,
        wanted: &[Field],
    ) -> Command {
        let mut fields = command.fields().to_vec();
        for (field, wanted) in fields.iter_mut().zip(wanted).filter(|(_, wanted)| self.allows(wanted)) {
            field.value.clone_from(&wanted.value);
        }
        let edited = fields::join(&fields).and_then(|bytes| application.decode_command(ALL_FIELDS, &bytes));
        let places = fields.iter().map(|field| field.place);
        let edited = edited.filter(|edited| edited.fields().iter().map(|field| field.place).eq(places));
        edited.unwrap_or_else(|| command.clone())
    }

    fn allows(&self, Field { place, value, .. }: &Field) -> bool {
        let fits = |(domain, size): (&Domain, _)| {
            domain.values.len() == MANY_VALUES && (domain.least..=domain.greatest).contains(&size)
        };
        matches!(value, Scalar::Float(_)) || self.0.get(place).zip(size(value)).is_some_and(fits)
    }
}

fn size(value: &Scalar) -> Option<i128> {
    match value {
        Scalar::Integer(number) => Some(*number),
        Scalar::Text(text) => Some(text.len() as i128),
        Scalar::Shape(_) | Scalar::Float(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::super::super::fields::split;
    use super::*;
    use std::collections::BTreeSet;

    #[derive(Debug, Default, serde::Serialize, serde::Deserialize)]
    struct Grants;

    impl quorate::State for Grants {
        type Command = (BTreeSet<u32>, u32);
        type Reply = ();

        fn apply(&mut self, _: quorate::EntryMeta, _: &Self::Command) {}
    }

    #[test]
    fn edit_keeps_the_number_of_items_in_a_set() {
        let grant = |user: u32| Command::new((BTreeSet::from([user, user + 1]), 2_u32));
        let ranges = Ranges::of((0..100).map(grant));

        let edited = ranges.edit(Application::of::<Grants>(), &grant(7), &split_as_grant([9, 9]));

        assert_eq!(edited.fields(), grant(7).fields());
    }

    fn split_as_grant(users: [i128; 2]) -> Vec<Field> {
        let mut fields = split(&(BTreeSet::from([0_u32, 1]), 2_u32));
        for (field, user) in fields[1..].iter_mut().zip(users) {
            field.value = Scalar::Integer(user);
        }
        fields
    }

    #[test]
    fn each_variant_keeps_its_own_range() {
        let samples = (0..100_u32).flat_map(|number| [Ok(number), Err(1_000 + number)]);
        let ranges = Ranges::of(samples.map(Command::new));

        let commands = [Ok(50_u32), Err(1_050_u32), Ok(1_050), Err(50)];
        assert_eq!(commands.map(|command| ranges.allows(&split(&command)[1])), [true, true, false, false]);
    }
}
