#![no_main]

const TARGET: quorate_fuzz::Target = quorate_fuzz::target("members");

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| TARGET.run(bytes));
