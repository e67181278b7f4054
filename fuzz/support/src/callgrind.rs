//! Counts the instructions of a benchmark with valgrind.

/// Instructions per operation, or `None` without valgrind.
///
/// Starts this program with `run`, the arguments, and a number of operations. The difference between `count`
/// operations and twice as many excludes the cost of starting up.
pub fn instructions_each(arguments: &[&str], count: u64) -> Option<u64> {
    let total = |count: u64| {
        let valgrind = std::process::Command::new("valgrind")
            .args(["--tool=callgrind", "--callgrind-out-file=/dev/null"])
            .arg(std::env::current_exe().ok()?)
            .args([&["run"], arguments, &[&count.to_string()]].concat())
            .output()
            .ok()?;
        let stderr = String::from_utf8_lossy(&valgrind.stderr);
        stderr.split("Collected :").nth(1)?.split_whitespace().next()?.parse::<u64>().ok()
    };
    Some((total(2 * count)? - total(count)?) / count)
}
