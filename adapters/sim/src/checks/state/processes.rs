//! Finds state that lives in a static or in the host: one new process applies commands, and another one
//! resumes from its snapshot, as if on another [`Host`].
//!
//! Copies in one process cannot show that. They share a table that is filled once, and agree. Safe Rust
//! cannot fork either. So the test starts itself again with a job. Its earlier checks return their known
//! results, and this one does the job and ends the process.

use super::commands::{self, Step};
use super::copies::{Copies, Flaw, Instance, Mode, Observation, Sampling, first_difference};
use super::hosts::{self, HOSTS, Host, Library, Reads};
use super::{Failure, Technique, failed};
use crate::base::directory::Scratch;
use crate::base::laws;
use crate::base::panics;
use crate::base::text::paragraph;
use crate::base::watchdog::Watchdog;
use crate::{BrokenInvariant, Check};
use quorate::{CommandIndex, EntryMeta, codec};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::cell::{Cell, RefCell};
use std::io::{self, Write};
use std::path::Path;
use std::process::{self, Command, Stdio};
use std::sync::{Mutex, OnceLock};
use std::time::{Duration, Instant};
use std::{env, fs, thread};

/// A new process may take as long as this many endless calls. It runs all code before the check too.
const PROCESS_TIMEOUT_FACTOR: u32 = 100;
/// After its answer, a process has this time for the destructors of the test.
const CLEANUP: Duration = Duration::from_secs(3);

/// The variable with the directory of a job.
const JOB: &str = "QUORATE_JOB";

/// A [`Failure`] that serde can decode.
type Stored = (String, Vec<String>, Vec<u8>, String, String);

thread_local!(static RESULTS: RefCell<Vec<Option<Stored>>> = const { RefCell::new(Vec::new()) });

/// What a check knows about its new processes.
#[derive(Default)]
pub(super) struct Processes {
    route: Option<Route>,
    /// The reason why threads stand in for new processes.
    pub(super) lack: OnceLock<String>,
    library: OnceLock<Option<Library>>,
    reads: Mutex<Option<Reads>>,
    /// The simplest host that shows a flaw. Shrinking tries no other.
    culprit: OnceLock<Host>,
    /// A host on which the application has hung, or has ended its process.
    fatal_host: OnceLock<Host>,
}

impl Processes {
    /// `None` unless a process has loaded the library.
    pub(super) fn reads(&self) -> Option<Reads> {
        self.reads.lock().expect("no holder panics").clone()
    }
}

/// A list, and its [`Task::split`].
type SplitList<'s> = (&'s [Step], Option<usize>);

/// The way of a new process to a check.
#[derive(Clone, Serialize, Deserialize)]
struct Route {
    /// The test harness names the thread of each test after it.
    thread: Option<String>,
    application: String,
    earlier_results: Vec<Option<Stored>>,
}

/// A list of commands on its way through both processes.
#[derive(Clone, Serialize, Deserialize)]
struct Task {
    commands: Vec<u8>,
    /// The number of commands before the snapshot. Without one, the second process starts from the beginning,
    /// so that a first state which depends on the host differs.
    split: Option<usize>,
    /// The first process writes it.
    snapshot: Option<Vec<u8>>,
    seen: Vec<Observation>,
}

/// Returns true if a check has started this process.
pub(crate) fn has_job() -> bool {
    env::var_os(JOB).is_some()
}

/// Runs a check, unless this process is here for a job.
pub(super) fn run_or_serve(
    mut copies: Copies,
    run: impl FnOnce(Copies) -> Option<Failure>,
) -> Option<Failure> {
    let here = Route {
        thread: thread::current().name().map(Into::into),
        application: (copies.application.type_name)().into(),
        earlier_results: RESULTS.with_borrow(Clone::clone),
    };
    let result = if let Some(directory) = env::var_os(JOB) {
        serve(&copies, &here, Path::new(&directory))
    } else {
        copies.processes.route = copies.uses(Technique::NewProcesses).then_some(here);
        run(copies)
    };
    let stored = result.clone().map(|it| (it.invariant.into(), it.commands, it.input, it.page, it.text));
    RESULTS.with_borrow_mut(|results| results.push(stored));
    result
}

/// Returns only for a check that comes before the one of the job.
fn serve(copies: &Copies, here: &Route, directory: &Path) -> Option<Failure> {
    thread_local!(static HAS_ARRIVED: Cell<bool> = const { Cell::new(false) });
    let (route, tasks, has_other_directory): (Route, Vec<Task>, bool) =
        read(&directory.join("job")).expect("only a check sets QUORATE_JOB");
    if route.thread != here.thread {
        return None;
    } else if let Some(result) = route.earlier_results.get(here.earlier_results.len()) {
        let (invariant, commands, input, page, text) = result.clone()?;
        return Some(Failure { invariant: invariant.leak(), commands, input, page, text });
    } else if !HAS_ARRIVED.replace(true) && route.application == here.application {
        write(&directory.join("arrived"), &());
        let answer = hosts::visit(has_other_directory.then_some(directory), || copies.in_new_thread(tasks));
        write(&directory.join("answer"), &answer);
    }
    if cfg!(panic = "abort") {
        process::exit(0);
    }
    std::panic::resume_unwind(Box::new(Exit))
}

/// Unwinds the test, so that its destructors run. Whoever catches and drops it ends the process.
struct Exit;

impl Drop for Exit {
    fn drop(&mut self) {
        process::exit(0);
    }
}

impl Copies {
    /// Tries many lists in two processes. A list that also fails alone makes the better report.
    /// Returns the position of a list, and its flaw.
    pub(super) fn examine_processes(&self, lists: &[Vec<Step>]) -> Option<(usize, Flaw)> {
        let halves = lists
            .iter()
            .enumerate()
            .map(|(at, steps)| (&steps[..], (at % 5 != 1).then_some(steps.len() / 2)));
        let mut flaws = self.resume_elsewhere(&Vec::from_iter(halves));
        if let Some(flaw) = self.fatal_flaw() {
            return Some((0, flaw));
        }

        flaws.sort_by_key(|(_, flaw)| flaw.steps.len());

        let alone =
            flaws.iter().take(12).find_map(|(at, flaw)| Some((*at, self.examine_process(&flaw.steps)?)));
        alone.or_else(|| {
            let (at, flaw) = flaws.into_iter().next()?;
            Some((at, flaw.among_other_lists()))
        })
    }

    /// A dead process names no list, and each further try could take a timeout. So this flaw has no commands.
    fn fatal_flaw(&self) -> Option<Flaw> {
        let differences = self.processes.fatal_host.get()?.describe(self.processes.reads().as_ref());
        let detail = format!("n2 is a new process, and has hung or aborted.{differences}");
        Some(
            Flaw::new(
                BrokenInvariant::new(laws::ANY_HOST, detail),
                Vec::new(),
                vec![vec![Observation::default()]; 2],
            )
            .among_other_lists(),
        )
    }

    /// Changes the process in the middle of the commands, before the last one, or before the first state.
    pub(super) fn examine_process(&self, steps: &[Step]) -> Option<Flaw> {
        let mut splits = vec![Some(steps.len() / 2), Some(steps.len().saturating_sub(1)), None];
        splits.dedup();
        splits
            .into_iter()
            .find_map(|split| self.resume_elsewhere(&[(steps, split)]).pop())
            .map(|(_, flaw)| flaw)
    }

    /// Returns the flaws on the first host that has any, with the positions of their lists.
    fn resume_elsewhere(&self, lists: &[SplitList<'_>]) -> Vec<(usize, Flaw)> {
        let task = |&(steps, split)| Task {
            commands: commands::encode(steps),
            split,
            snapshot: None,
            seen: Vec::new(),
        };
        let first = self.elsewhere(lists.iter().map(task).collect(), Host::default());
        let flaws_on =
            |host| Some((host, self.resume_on(host, lists, &first))).filter(|(_, it)| !it.is_empty());

        let culprit = self.processes.culprit.get().copied();
        if culprit.is_some() || !self.uses(Technique::OtherHosts) {
            return self.resume_on(culprit.unwrap_or_default(), lists, &first);
        }

        for host in HOSTS {
            if let Some(found) = flaws_on(host) {
                let (culprit, flaws) = host.simpler().into_iter().find_map(flaws_on).unwrap_or(found);
                self.processes.culprit.get_or_init(|| culprit);
                return flaws;
            }
            if self.processes.reads().unwrap_or_default() == Reads::default() {
                break;
            }
        }
        Vec::new()
    }

    fn resume_on(&self, host: Host, lists: &[SplitList<'_>], first: &[Task]) -> Vec<(usize, Flaw)> {
        // Another order fills a static in another way.
        let second = self.elsewhere(first.iter().rev().cloned().collect(), host);
        let invariant = if host == Host::default() { laws::NO_STATICS } else { laws::ANY_HOST };
        let differences = host.describe(self.processes.reads().as_ref());

        let flaw = |(at, other): (usize, Task)| {
            let (steps, split) = lists[at];
            let (_, difference) = first_difference(&first[at].seen, &other.seen)?;
            let snapshot = split.map(|split| format!(", with the snapshot of n1 after command {split}"));
            let detail =
                format!("{difference}\n  n2 is a new process{}.{differences}", snapshot.unwrap_or_default());

            let mut copies = vec![first[at].seen.clone(), other.seen];
            // The first process may have failed before its last command.
            copies[0].resize(steps.len() + 1, Observation::default());
            Some((at, Flaw::new(BrokenInvariant::new(invariant, detail), steps.to_vec(), copies)))
        };
        second.into_iter().rev().enumerate().filter_map(flaw).collect()
    }

    /// Without a process, a new thread at least has new thread-locals.
    fn elsewhere(&self, tasks: Vec<Task>, host: Host) -> Vec<Task> {
        if self.processes.lack.get().is_none() {
            let reason = match self.in_new_process(&tasks, host) {
                Ok(tasks) => return tasks,
                Err(error) => self.processes.lack.get_or_init(|| error.to_string()),
            };
            if self.uses(Technique::NewProcesses) && self.processes.fatal_host.get().is_none() {
                // The test harness hides the `eprint` of a test that passes.
                let text = format!("the check of `{}` cannot see statics: {reason}", self.application.name());
                let _ = io::stderr().write_all(paragraph("warning", &text).as_bytes());
            }
        }
        self.in_new_thread(tasks)
    }

    fn in_new_process(&self, tasks: &[Task], host: Host) -> Result<Vec<Task>, Box<dyn std::error::Error>> {
        let route = self.processes.route.as_ref().ok_or("they need `NewProcesses`")?;
        let (directory, mut program) = (Scratch::new(), Command::new(env::current_exe()?));
        write(&directory.path().join("job"), &(route, tasks, host.has_other_directory))
            .ok_or("the temporary directory takes no file")?;
        match route.thread.as_deref().ok_or("run the check on the thread of its test")? {
            "main" => program.args(env::args_os().skip(1)),
            test => program.args([test, "--exact", "--include-ignored"]),
        };
        program.env(JOB, directory.path()).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        if host != Host::default() {
            host.prepare(&mut program, self.processes.library.get_or_init(Library::build).as_ref());
        }

        let mut child = program.spawn().map_err(|error| format!("no process starts: {error}"))?;
        let file = directory.path().join("answer");
        let answer = || read::<(Vec<Task>, Option<Reads>)>(&file);
        let mut has_ended = || !matches!(child.try_wait(), Ok(None));
        let limit = self.call_timeout.saturating_mul(PROCESS_TIMEOUT_FACTOR);
        let is_in_time = self.wait_until(limit, || has_ended() || file.exists());
        self.wait_until(CLEANUP, has_ended);
        drop(child.kill());
        let status = child.wait()?;

        if host != Host::default() && directory.path().join("arrived").exists() && !file.exists() {
            self.processes.fatal_host.get_or_init(|| host);
        }

        let (tasks, reads) = answer().ok_or_else(|| match (is_in_time, status.success()) {
            (false, _) => format!("a new process has not answered within {limit:?}: raise `call_timeout`"),
            (true, false) => format!("a new process has failed with {status}"),
            (true, true) => {
                "a new process has not reached the check: run it on the thread of its test".into()
            }
        })?;
        if let Some(reads) = reads {
            self.processes.reads.lock().expect("no holder panics").get_or_insert_default().merge(reads);
        }
        Ok(tasks)
    }

    /// Returns false if the time is up.
    fn wait_until(&self, limit: Duration, mut is_done: impl FnMut() -> bool) -> bool {
        let started = Instant::now();
        while !is_done() {
            if started.elapsed() >= limit {
                return false;
            }
            self.note_call();
            thread::sleep(Duration::from_millis(2));
        }
        true
    }

    fn in_new_thread(&self, mut tasks: Vec<Task>) -> Vec<Task> {
        let sampling = if tasks.len() == 1 { Sampling::Dense } else { Sampling::Sparse };
        let work = || {
            let _watchdog = has_job().then(|| Watchdog::start(self.call_timeout, String::new()));
            for task in &mut tasks {
                if let Err(BrokenInvariant { detail, .. }) = panics::catch(|| self.perform(task, sampling)) {
                    task.seen
                        .push(Observation { reply: format!("Failed({detail:?})"), ..Observation::default() });
                }
            }
        };
        thread::scope(|scope| {
            thread::Builder::new()
                .stack_size(super::runs::STACK_BYTES)
                .spawn_scoped(scope, work)
                .expect("a thread starts");
        });
        tasks
    }

    fn perform(&self, Task { commands, split, snapshot, seen }: &mut Task, sampling: Sampling) -> Check {
        let steps = commands::decode(self.application, commands)
            .ok_or_else(|| BrokenInvariant::new(laws::READABLE_COMMAND, "a command cannot be decoded"))?;
        self.begin(&steps);

        let first = split.filter(|_| snapshot.is_some()).unwrap_or(0);
        let Observation { mut reply, time, wall_time, .. } = seen.drain(first..).next().unwrap_or_default();
        let version = self.application.version;
        let (mut copy, mut entry) = match snapshot {
            Some(bytes) => {
                let copy = Instance::restore(self.application, version, bytes).map_err(failed("restore"))?;
                (copy, EntryMeta { index: CommandIndex::new(first as u64), time, wall_time, version })
            }
            None => (Instance::open(self.application)?, commands::origin(version)),
        };

        for at in first..=steps.len() {
            if at > first {
                self.note_call();
                entry = steps[at - 1].entry(entry, &*copy.state);
                (_, reply) = copy.apply(entry, &steps[at - 1].command, Mode::Original)?;
            }
            copy.commit(entry.index)?;
            let state = sampling.includes(at, steps.len()).then(|| (self.describe)(&*copy.state));
            seen.push(Observation { reply: reply.clone(), state, ..Observation::at(entry) });
            if Some(at) == *split && snapshot.is_none() {
                let mut bytes = Vec::new();
                copy.state
                    .snapshot(self.application.version)
                    .and_then(|write| write(&mut bytes))
                    .map_err(failed("snapshot"))?;
                *snapshot = Some(bytes);
            }
        }
        Ok(())
    }
}

fn read<T: DeserializeOwned>(file: &Path) -> Option<T> {
    codec::decode_exact(&fs::read(file).ok()?).ok()
}

fn write(file: &Path, value: &impl Serialize) -> Option<()> {
    let mut bytes = Vec::new();
    codec::encode(value, &mut bytes).ok()?;

    // The file appears only when it is complete.
    let partial = file.with_extension("partial");
    fs::write(&partial, bytes).ok()?;
    fs::rename(partial, file).ok()
}
