//! Replays inputs with any compiler: `quorate-fuzz TARGET FILE_OR_FOLDER...`

fn main() {
    let mut arguments = std::env::args().skip(1);
    let name = arguments.next().expect("usage: quorate-fuzz TARGET FILE_OR_FOLDER...");
    println!("{name}: {} inputs passed", quorate_fuzz::replay(&quorate_fuzz::target(&name), arguments));
}
