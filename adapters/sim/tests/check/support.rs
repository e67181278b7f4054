//! The ways in which tests get a report, and read it.

use quorate_sim::Failure;
use std::process::Command;

pub fn panic_of(run: impl FnOnce() + std::panic::UnwindSafe) -> String {
    let panic = std::panic::catch_unwind(run).expect_err("it panics");
    panic.downcast_ref::<String>().expect("with a text").clone()
}

/// Stands for a fuzzer in its first second: gives a target 3,000 short random inputs, until one fails.
pub fn fuzz_at_random(mut target: impl FnMut(&[u8]) -> Option<Failure>) -> Option<Failure> {
    let mut rng = quorate::Rng::new(1);
    (0..3_000).find_map(|_| target(&Vec::from_iter((0..rng.below(24)).map(|_| rng.next() as u8))))
}

/// Calls a function in a new process with these variables, once in a test. Returns whether it passes, and all
/// that it prints, with single spaces between the words.
pub fn output_of(variables: &[(&str, &str)], run: impl FnOnce()) -> (bool, String) {
    if std::env::var_os("IS_CHILD").is_some() {
        run();
        std::process::exit(0);
    }
    let mut test = Command::new(std::env::current_exe().expect("this program"));
    test.arg(std::thread::current().name().expect("a test"));
    test.args(["--exact", "--include-ignored", "--nocapture", "--quiet"]);
    let output = test.env("IS_CHILD", "1").envs(variables.iter().copied()).output().expect("it starts");
    let text = String::from_utf8([output.stdout, output.stderr].concat()).expect("text");
    println!("{text}");
    assert!(text.lines().all(|line| line.len() <= 80 || line.contains("test ")), "a line is too long");
    (output.status.success(), Vec::from_iter(text.split_whitespace()).join(" "))
}

/// Asserts that a file has the body of the test in a report, apart from its layout. So the compiler has seen
/// it.
#[track_caller]
pub fn assert_has_printed_test(file: &str, report: &str) {
    let (_, body) = report.split_once("fn regression() ").expect("the report has a test");
    let dense = |code: &str| code.replace('\r', "").replace("\\\n", "").replace([' ', '\n', ','], "");
    assert!(dense(file).contains(&dense(body)), "paste this test:\n{report}");
}
