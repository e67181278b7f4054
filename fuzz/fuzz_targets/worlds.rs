#![no_main]

const TARGET: quorate_fuzz_harness::Target = quorate_fuzz_harness::target("worlds");

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| TARGET.run(bytes));
