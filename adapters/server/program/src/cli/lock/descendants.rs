//! All processes that a command has started, even those in their own process groups and sessions.
//!
//! On Linux, a process whose parent ends becomes a child of its nearest ancestor that has called
//! [`Descendants::adopt`]. So every process that the command has started remains a descendant of that
//! ancestor. When the ancestor has no children, all these processes have ended. Other systems have no such
//! call; there, only the process group of the command can be tracked.

use super::signals::Received;
use crate::cli::escape::escape_bytes;
use rustix::process::{Pid, Signal, WaitOptions, WaitStatus, getpid, wait, waitpgid, waitpid};
use rustix::process::{kill_process, kill_process_group, test_kill_process_group};
use std::collections::{HashMap, HashSet};
use std::path::Path;
use std::time::Duration;
use std::{fs, io};
use tokio::time::sleep;

/// Time between two attempts to kill the remaining descendants.
const KILL_INTERVAL: Duration = Duration::from_millis(50);

/// Finds the processes of the command among the descendants of this process.
#[derive(Debug)]
pub(super) struct Descendants {
    /// The process group that the command shares with `quorate lock`, and maybe with a pipeline or a script.
    job: Option<Pid>,
    /// The targets that existed before the command.
    spared: HashSet<Target>,
}

/// The receiver of a signal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Target {
    /// A process group other than the job.
    Group(Pid),
    /// One process in the job.
    Process(Pid),
}

/// How far a search descends from this process.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Depth {
    Children,
    /// The children, and their descendants as far as they stay in the job.
    Job,
    AllDescendants,
}

/// A signal on its way to the processes of the command.
pub(super) struct Signalling {
    signal: Signal,
    /// The terminal has sent the signal to the job already.
    has_reached_job: bool,
    signalled: HashSet<Target>,
}

impl Signalling {
    pub(super) fn new(received: Received) -> Option<Self> {
        let signal = Signal::from_named_raw(received.number)?;
        Some(Self { signal, has_reached_job: received.is_from_keyboard, signalled: HashSet::new() })
    }
}

impl Descendants {
    /// Makes this process the parent of descendants whose own parent ends.
    ///
    /// This process can have children before the command starts, which are spared. For example, for `quorate
    /// lock ... 2> >(logger)` a shell starts `logger`, and then executes `quorate lock` in its own process.
    pub(super) fn adopt(job: Option<Pid>) -> Self {
        #[cfg(target_os = "linux")]
        let _ = rustix::process::set_child_subreaper(Some(getpid()));

        let mut descendants = Self { job, spared: HashSet::from_iter(own_group().map(Target::Group)) };
        let earlier = descendants.find(getpid(), Depth::Job);
        descendants.spared.extend(earlier);
        descendants
    }

    /// Sends a signal to the children of this process that do not have it yet, and to the descendants in
    /// their process groups.
    ///
    /// Deeper descendants in other groups receive the signal from their parents, as under `timeout`, or from
    /// a later call once they have become orphans. So no process receives the signal twice. `child` is the
    /// only child that this process has started.
    pub(super) fn signal(
        &self,
        child: Pid,
        Signalling { signal, has_reached_job, signalled }: &mut Signalling,
    ) {
        // Later calls must not hit the processes that a handler of the signal starts.
        let depth = if signalled.is_empty() { Depth::Job } else { Depth::Children };

        let mut targets = self.find(child, depth);
        targets.retain(|target| !signalled.contains(target));
        signalled.extend(&targets);

        if *has_reached_job {
            targets.retain(|target| matches!(target, Target::Group(_)));
        }
        send_to_all(&targets, *signal);
    }

    /// Kills all descendants that are not spared, and waits until they have ended.
    pub(super) async fn kill_all(&self, child: Pid) {
        loop {
            let targets = self.find(child, Depth::AllDescendants);
            if targets.is_empty() {
                return;
            }

            send_to_all(&targets, Signal::KILL);
            sleep(KILL_INTERVAL).await;
            for target in targets {
                target.reap();
            }
        }
    }

    /// The descendants down to `depth`. Omits the spared ones, and their descendants. Parents come first.
    fn find(&self, child: Pid, depth: Depth) -> Vec<Target> {
        if cfg!(not(target_os = "linux")) {
            let group = test_kill_process_group(child).is_ok().then_some(Target::Group(child));
            return group.into_iter().collect();
        }

        let mut children: HashMap<Pid, Vec<(Pid, Pid)>> = HashMap::new();
        for entry in fs::read_dir("/proc").into_iter().flatten().flatten() {
            if let Some([Some(process), Some(parent), Some(group)]) = read_process(&entry.path()) {
                children.entry(parent).or_default().push((process, group));
            }
        }

        let own_id = getpid();
        let mut targets = Vec::new();
        let mut parents = vec![own_id];
        while let Some(parent) = parents.pop() {
            for (process, group) in children.remove(&parent).into_iter().flatten() {
                let is_in_job = Some(group) == self.job;
                let target = if is_in_job { Target::Process(process) } else { Target::Group(group) };
                if self.spared.contains(&target) {
                    continue;
                }

                let descends = depth == Depth::AllDescendants || depth == Depth::Job && is_in_job;
                if descends {
                    parents.push(process);
                }
                if (descends || parent == own_id) && !targets.contains(&target) {
                    targets.push(target);
                }
            }
        }
        targets
    }
}

/// Sends a signal to `targets`, in which parents come first, as if it reached them all at once.
///
/// No target may see the end of another: a shell would run its next step, and the reader of a pipe would take
/// its input for complete. So all are stopped meanwhile.
fn send_to_all(targets: &[Target], signal: Signal) {
    if targets.len() > 1 {
        for target in targets {
            target.send(Signal::STOP);
        }
    }
    for target in targets {
        target.send(signal);
    }

    // This also wakes a target that Ctrl-Z has suspended. A parent such as `su` suspends itself if it finds
    // its child stopped, so children continue first.
    for target in targets.iter().rev() {
        target.send(Signal::CONT);
    }
}

impl Target {
    fn send(self, signal: Signal) {
        // The call fails if the processes have ended or belong to another user. Neither case needs handling.
        let _ = match self {
            Self::Group(group) => kill_process_group(group, signal),
            Self::Process(process) => kill_process(process, signal),
        };
    }

    /// Reaps the killed children, so that they do not remain as zombies.
    fn reap(self) {
        match self {
            Self::Group(group) => while let Ok(Some(_)) = waitpgid(group, WaitOptions::NOHANG) {},
            Self::Process(process) => drop(waitpid(Some(process), WaitOptions::NOHANG)),
        }
    }
}

/// Calls `on_change` with each child that has ended or stopped. Returns false if no descendant is left.
pub(super) fn reap(mut on_change: impl FnMut(Pid, WaitStatus)) -> bool {
    loop {
        match wait(WaitOptions::NOHANG | WaitOptions::UNTRACED) {
            Ok(Some((process, change))) => on_change(process, change),
            Ok(None) => return true,
            Err(_) => return false,
        }
    }
}

/// The ID and the name of each child of a process.
pub(super) fn describe_children(parent: Pid) -> Vec<String> {
    let describe = |entry: fs::DirEntry| {
        let [process, its_parent, _] = read_process(&entry.path())?;
        let process = process.filter(|_| its_parent == Some(parent))?;
        let name = fs::read(entry.path().join("comm")).ok()?;
        Some(format!("{} ({})", process.as_raw_nonzero(), escape_bytes(name.trim_ascii_end())))
    };
    fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(describe).collect()
}

/// The exit status of a process that has ended: 128 + N for signal N, as in a shell.
pub(super) fn exit_status(end: WaitStatus) -> u8 {
    let code = end.exit_status().or_else(|| Some(128 + end.terminating_signal()?));
    code.and_then(|code| u8::try_from(code).ok()).unwrap_or(1)
}

/// Fails if `/proc` does not show the processes under the IDs that signals take. The command could then not
/// be stopped.
pub(super) fn check_proc() -> io::Result<()> {
    let own_id = read_process(Path::new("/proc/self")).and_then(|[process, ..]| process);
    if cfg!(target_os = "linux") && own_id != Some(getpid()) {
        return Err(io::Error::other(
            "/proc is missing or belongs to another PID namespace, so a command that loses its lock could \
             not be stopped; mount it, as `unshare --mount-proc` does",
        ));
    }
    Ok(())
}

/// The process group of this process. `None` on other systems than Linux, and if the group's leader is
/// outside the PID namespace, as under `nsenter`.
pub(super) fn own_group() -> Option<Pid> {
    let [_, _, group] = read_process(Path::new("/proc/self"))?;
    group
}

/// Reads the IDs of a process, of its parent and of its process group from a directory of `/proc`. An ID
/// outside the PID namespace is `None`. Returns `None` if the directory describes no process that exists.
fn read_process(directory: &Path) -> Option<[Option<Pid>; 3]> {
    let stat = fs::read(directory.join("stat")).ok()?;
    let stat = String::from_utf8_lossy(&stat);

    // The format is `ID (NAME) STATE PARENT GROUP ...`. The name can contain any character.
    let (process, _) = stat.split_once(' ')?;
    let (_, after_name) = stat.rsplit_once(") ")?;
    let mut fields = after_name.split(' ').skip(1);
    let ids = [process, fields.next()?, fields.next()?];
    Some(ids.map(|text| Pid::from_raw(text.parse().ok()?)))
}
