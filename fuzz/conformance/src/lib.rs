//! Runs the program of the README as a doctest. The other tests of this package are in `tests`.

#[cfg(doctest)]
#[doc = include_str!("../../../README.md")]
struct Readme;
