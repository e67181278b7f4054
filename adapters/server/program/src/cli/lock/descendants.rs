//! All processes that a command has started, even those in their own process groups and sessions.
//!
//! On Linux, a process whose parent ends becomes a child of its nearest ancestor that has called
//! [`adopt_orphans`]. So every process that the command has started remains a descendant of that ancestor.
//! When the ancestor has no children, all these processes have ended. Other systems have no such call; there,
//! only the process group of the command can be tracked.

use rustix::process::{Pid, Signal, WaitOptions, getpgrp, getpid, wait, waitpgid};
use rustix::process::{kill_process_group, test_kill_process_group};
use std::collections::{HashMap, HashSet};
use std::fs;
use std::path::Path;
use std::time::Duration;
use tokio::time::sleep;

/// Time between two attempts to kill the remaining descendants.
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
/// This process can have children before the command starts. For example, for `quorate lock ... 2> >(logger)`
/// a shell starts `logger`, and then executes `quorate lock` in the shell's own process.
pub(super) fn adopt_orphans() -> HashSet<Pid> {
    #[cfg(target_os = "linux")]
    let _ = rustix::process::set_child_subreaper(Some(getpid()));
    let own_group = HashSet::from([getpgrp()]);
    &own_group | &groups(getpid(), Depth::Children, &own_group)
}

/// Sends a signal to each process group of this process's children that is not in `signalled` yet, and adds
/// the group to that set.
///
/// Deeper descendants in other groups receive the signal from their parents, as under `timeout`, or from a
/// later call once they have become orphans. So no process receives the signal twice. `child` is the only
/// child that this process has started.
pub(super) fn signal_children(child: Pid, signal: Signal, signalled: &mut HashSet<Pid>) {
    for group in groups(child, Depth::Children, signalled) {
        signalled.insert(group);
        send(group, signal);
        // A suspended process handles the signal only when it continues.
        send(group, Signal::CONT);
    }
}

fn send(group: Pid, signal: Signal) {
    // The call fails if all processes of the group have ended or belong to another user. Neither case needs
    // handling.
    let _ = kill_process_group(group, signal);
}

/// Kills all descendants of this process that are not in `spared_groups`, and waits until they have ended.
pub(super) async fn kill_all(child: Pid, spared_groups: &HashSet<Pid>) {
    loop {
        let groups = groups(child, Depth::AllDescendants, spared_groups);
        if groups.is_empty() {
            return;
        }

        for group in &groups {
            send(*group, Signal::KILL);
        }
        sleep(KILL_INTERVAL).await;
        // Reap the killed children, so that they do not remain as zombies.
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

/// Reads the IDs of a process, of its parent and of its process group from a directory of `/proc`. Returns
/// `None` if the process has ended, or if the directory does not describe a process.
fn read_process(directory: &Path) -> Option<[Pid; 3]> {
    let id = |text: &str| Pid::from_raw(text.parse().ok()?);
    let process = id(directory.file_name()?.to_str()?)?;
    let stat = fs::read(directory.join("stat")).ok()?;
    // The format is `ID (NAME) STATE PARENT GROUP ...`. The name can contain any character, so the parsing
    // starts at the last `)`.
    let name_end = stat.iter().rposition(|byte| *byte == b')')?;
    let mut fields = str::from_utf8(&stat[name_end..]).ok()?.split(' ').skip(2);
    Some([process, id(fields.next()?)?, id(fields.next()?)?])
}
