//! Tests of replicas and services on threads.

mod hangs;
mod replica;
mod services;
mod threads;
mod transactions;

use std::process::Command;

/// Repeats the calling test in a process without the threads of other tests, and runs `test` there.
fn in_own_process(test: fn()) {
    const IS_CHILD: &str = "QUORATE_TEST_IS_CHILD";
    if std::env::var_os(IS_CHILD).is_some() {
        return test();
    }

    let mut child = Command::new(std::env::current_exe().expect("this program"));
    child
        .args(["--include-ignored", "--exact", std::thread::current().name().expect("a test")])
        .env(IS_CHILD, "1");
    let output = child.output().expect("it starts");
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && text.contains("1 passed"), "{text}");
}
