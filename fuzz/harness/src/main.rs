//! Replays inputs with any compiler: `quorate-fuzz-harness TARGET FILE_FOLDER_OR_ARCHIVE...`

fn main() {
    let mut arguments = std::env::args().skip(1);
    let name = arguments.next().expect("usage: quorate-fuzz-harness TARGET FILE_FOLDER_OR_ARCHIVE...");
    println!(
        "{name}: {} inputs passed",
        quorate_fuzz_harness::replay(quorate_fuzz_harness::target(&name), arguments)
    );
}
