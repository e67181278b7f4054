#![no_main]
use quorate_mistakes::TRIAL;
use quorate_mistakes::plain::Plain;

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| TRIAL.run(Plain(bytes)));
