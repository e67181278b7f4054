//! Runs quickcheck with a fixed seed, so that a test has the same result each time.
//!
//! The environment variable `PROPERTY_SEED` selects other cases. `.ci/deep` sets it to a new number.

use quickcheck::{Gen, QuickCheck, Testable};

/// The default of quickcheck for the length of collections.
const DEFAULT_SIZE: u64 = 100;

/// Checks a property with the default settings of quickcheck.
pub fn quickcheck(property: impl Testable) {
    runner().quickcheck(property);
}

/// A runner whose settings a test can change. Like quickcheck's own, it reads `QUICKCHECK_GENERATOR_SIZE`.
#[must_use]
pub fn runner() -> QuickCheck {
    runner_with_size(variable("QUICKCHECK_GENERATOR_SIZE").unwrap_or(DEFAULT_SIZE) as usize)
}

/// A runner that draws collections of up to `size` items.
#[must_use]
pub fn runner_with_size(size: usize) -> QuickCheck {
    let seed = variable("PROPERTY_SEED").unwrap_or(0);
    QuickCheck::new().rng(Gen::from_size_and_seed(size, seed))
}

fn variable(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name} is '{text}': set it to a number, or unset it")))
}

/// Declares a test for each property, like the macro of quickcheck.
#[macro_export]
macro_rules! quickcheck {
    ($($(#[$meta:meta])* fn $name:ident($($argument:ident: $type:ty),*) -> $result:ty $body:block)*) => {$(
        #[test]
        $(#[$meta])*
        fn $name() {
            fn property($($argument: $type),*) -> $result $body
            $crate::properties::quickcheck(property as fn($($type),*) -> $result);
        }
    )*};
}
