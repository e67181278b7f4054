#![no_main]
use quorate_mistakes::{Fuzz, TRIAL};

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| TRIAL.run(Fuzz(bytes)));
