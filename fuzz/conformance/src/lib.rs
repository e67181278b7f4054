//! Runs the programs of the README as doctests. The other tests of this package are in `tests`.

#[cfg(doctest)]
#[doc = include_str!("../../../README.md")]
struct Readme;
