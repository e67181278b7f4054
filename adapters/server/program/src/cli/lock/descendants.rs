//! All processes that a command has started, even those in their own process groups and sessions.
//!
//! On Linux, a process whose parent ends becomes a child of its nearest ancestor that has called
//! [`adopt_orphans`]. So everything that the command has started descends from that ancestor, and has ended
//! when the ancestor has no children. Other systems have no such call; there, only the process group of the
//! child is known.

use rustix::process::{Pid, Signal, WaitOptions, getpgrp, getpid, wait, waitpgid};
use rustix::process::{kill_process_group, test_kill_process_group};
use std::collections::{HashMap, HashSet};
use std::fs;
use std::path::Path;
use std::time::Duration;
use tokio::time::sleep;

/// Time between two attempts to kill what is left.
const KILL_INTERVAL: Duration = Duration::from_millis(50);

/// How far a search for process groups descends from this process.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Depth {
    Children,
    AllDescendants,
}

/// Makes this process the parent of descendants whose own parent ends. Returns the process groups that exist
/// before the command: those of this process and of its children.
///
/// Such children exist if, for example, a shell starts the `logger` of `quorate lock ... 2> >(logger)` and
/// then executes `quorate lock` in its own process.
pub(super) fn adopt_orphans() -> HashSet<Pid> {
    #[cfg(target_os = "linux")]
    let _ = rustix::process::set_child_subreaper(Some(getpid()));
    let own = HashSet::from([getpgrp()]);
    &own | &groups(getpid(), Depth::Children, &own)
}

/// Sends a signal to each process group of this process's children that is not in `signalled` yet, and adds
/// the group to that set.
///
/// Processes in other groups get the signal from their parents, as with `timeout`, or from a later call once
/// they have become orphans. So no process gets the signal twice. `child` is the only child that this process
/// has started.
pub(super) fn signal_children(child: Pid, signal: Signal, signalled: &mut HashSet<Pid>) {
    for group in groups(child, Depth::Children, signalled) {
        signalled.insert(group);
        send(group, signal);
        // A suspended process handles the signal only when it continues.
        send(group, Signal::CONT);
    }
}

fn send(group: Pid, signal: Signal) {
    // Fails if all its processes have ended, or belong to another user.
    let _ = kill_process_group(group, signal);
}

/// Kills all descendants of this process except for those in the groups `earlier`, and waits until none is
/// left.
pub(super) async fn kill_all(child: Pid, earlier: &HashSet<Pid>) {
    loop {
        let groups = groups(child, Depth::AllDescendants, earlier);
        if groups.is_empty() {
            return;
        }

        for group in &groups {
            send(*group, Signal::KILL);
        }
        sleep(KILL_INTERVAL).await;
        for group in groups {
            while let Ok(Some(_)) = waitpgid(group, WaitOptions::NOHANG) {}
        }
    }
}

/// Calls `on_end` with each child that has ended and its exit status: 128 + N for signal N, as in a shell.
/// Returns false if no descendant is left.
pub(super) fn reap(mut on_end: impl FnMut(Pid, u8)) -> bool {
    loop {
        match wait(WaitOptions::NOHANG) {
            Ok(Some((process, status))) => {
                let code = status.exit_status().or_else(|| Some(128 + status.terminating_signal()?));
                on_end(process, code.and_then(|code| u8::try_from(code).ok()).unwrap_or(1));
            }
            Ok(None) => return true,
            Err(_) => return false,
        }
    }
}

/// The process groups of this process's descendants, down to `depth`. Omits the groups in `except`, and the
/// descendants of their processes.
fn groups(child: Pid, depth: Depth, except: &HashSet<Pid>) -> HashSet<Pid> {
    if cfg!(not(target_os = "linux")) {
        return [child].into_iter().filter(|group| test_kill_process_group(*group).is_ok()).collect();
    }

    let mut children: HashMap<Pid, Vec<(Pid, Pid)>> = HashMap::new();
    for entry in fs::read_dir("/proc").into_iter().flatten().flatten() {
        if let Some([process, parent, group]) = read_process(&entry.path()) {
            children.entry(parent).or_default().push((process, group));
        }
    }

    let mut groups = HashSet::new();
    let mut parents = vec![getpid()];
    while let Some(parent) = parents.pop() {
        for (process, group) in children.remove(&parent).into_iter().flatten() {
            if except.contains(&group) {
                continue;
            }
            groups.insert(group);
            if depth == Depth::AllDescendants {
                parents.push(process);
            }
        }
    }
    groups
}

/// The IDs of a process, its parent and its group. Returns `None` if it has ended, and for other directories
/// of `/proc`.
fn read_process(directory: &Path) -> Option<[Pid; 3]> {
    let id = |text: &str| Pid::from_raw(text.parse().ok()?);
    let process = id(directory.file_name()?.to_str()?)?;
    let stat = fs::read(directory.join("stat")).ok()?;
    // ID (NAME) STATE PARENT GROUP ...: the name can contain anything.
    let name_end = stat.iter().rposition(|byte| *byte == b')')?;
    let mut fields = str::from_utf8(&stat[name_end..]).ok()?.split(' ').skip(2);
    Some([process, id(fields.next()?)?, id(fields.next()?)?])
}
