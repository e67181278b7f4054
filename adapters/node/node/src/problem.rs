//! The problems of a node. The log, the health, the status page and the metrics derive from one list of them.
//!
//! A [`Kind`] has a code, a severity and an explanation. A node has one list, [`Problems`], in its
//! [`Metrics`](crate::Metrics). A service keeps a clone of that list, and reports in two ways:
//!
//! - **A problem that lasts.** Each [`Part`] passes *all* its present problems to [`Problems::set`], as often
//!   as it likes. The list logs and counts the new ones, and logs those that have ended. Meanwhile they lower
//!   the health, through [`Verdict::with`](crate::admin::Verdict::with).
//! - **An incident**, such as a failed login. [`incident!`] logs and counts it at once. It leaves the health
//!   as it is. Code that serves the whole process counts in [`Problems::of_process`]. Code that runs without
//!   a node uses [`log_problem!`], which only logs.
//!
//! The node itself reports the problems of its cluster. Peers learn of any other one only if the service
//! reads it with [`Problems::of`], and passes it to `Cluster::set_application_problem`.
//!
//! ```
//! use quorate_node::problem::{Kind, Part, Problem, Problems, incident};
//!
//! let problems = Problems::default();
//! let hang = Problem::unavailable(Kind::ApplicationDefect, "the application hangs");
//! problems.set(Part::Application, [hang.clone()]);
//! problems.set(Part::Application, [hang]);
//! problems.set(Part::Application, []);
//! incident!(problems, Kind::LostData, entry = 7, "this node has lost data");
//!
//! assert!(problems.present().is_empty());
//! assert_eq!(problems.count(Kind::ApplicationDefect), 1);
//! ```

mod cluster;
mod kinds;

pub(crate) use cluster::{of_cluster, unjoined, unreachable};
pub use kinds::{Explanation, Kind};
pub use tracing;

pub use crate::{incident, log_problem};

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, LazyLock, Mutex};

use serde::{Deserialize, Serialize};
use tracing::{Level, error, info, warn};

use crate::sync::lock;

/// Logs a problem with the code and the severity of its [`Kind`], which has to be a constant. The other
/// arguments are those of `tracing::warn!`.
#[doc(hidden)]
#[macro_export]
macro_rules! log_problem {
    ($kind:expr, $($line:tt)+) => {
        $crate::problem::tracing::event!($kind.level(), code = $kind.code(), $($line)+)
    };
}

/// Counts an incident in a list of [`Problems`], and logs it as [`log_problem!`] does.
#[doc(hidden)]
#[macro_export]
macro_rules! incident {
    ($problems:expr, $kind:expr, $($line:tt)+) => {{
        $problems.count_incident($kind);
        $crate::log_problem!($kind, $($line)+)
    }};
}

/// The health of a node, from best to worst.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Health {
    /// The node serves, and knows of no problem in its cluster.
    #[default]
    Healthy,
    /// The node serves, but something needs attention, such as a dead peer or a full keyspace.
    Degraded,
    /// The node cannot serve. Other nodes may.
    Unavailable,
}

/// A condition that lowers the health of a node while it lasts. It displays as a text for operators.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// `None` for a [transient](Self::transient) condition.
    pub kind: Option<Kind>,
    /// The health that the node has at best.
    pub health: Health,
    text: String,
    detail: Option<String>,
}

impl Problem {
    /// A problem with which the node stays ready.
    pub fn degraded(kind: Kind, text: impl fmt::Display) -> Self {
        Self { kind: Some(kind), health: Health::Degraded, text: text.to_string(), detail: None }
    }

    /// A problem that keeps the node from serving.
    pub fn unavailable(kind: Kind, text: impl fmt::Display) -> Self {
        Self { health: Health::Unavailable, ..Self::degraded(kind, text) }
    }

    /// A condition that keeps the node from serving, but ends without an operator, such as its start. It has
    /// no code, and is neither logged nor counted.
    pub fn transient(text: impl fmt::Display) -> Self {
        Self { kind: None, health: Health::Unavailable, text: text.to_string(), detail: None }
    }

    /// Appends a detail that may change while the problem lasts, such as the latest error of a retry. A new
    /// detail is not logged again.
    #[must_use]
    pub fn with_detail(self, detail: impl fmt::Display) -> Self {
        Self { detail: Some(detail.to_string()), ..self }
    }

    fn is_among(&self, others: &[Self]) -> bool {
        others.iter().any(|other| other.kind == self.kind && other.text == self.text)
    }
}

/// A part of a node that reports its own problems. A verdict lists the problems in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Part {
    /// The status of the cluster.
    Cluster,
    /// The data directory.
    Storage,
    /// The writer of snapshots.
    Snapshots,
    /// The state of a replica, or the data of the lock server.
    Application,
    /// A service that runs on a replica, such as `Transactions`.
    Service,
    /// The list of users of the lock server.
    Users,
    /// The password of the lock server's default user.
    Password,
}

/// The present problems of a node, and the number of those that it has logged. Clones share the list.
#[derive(Clone, Debug, Default)]
pub struct Problems(Arc<Mutex<List>>);

#[derive(Debug, Default)]
struct List {
    parts: BTreeMap<Part, Vec<Problem>>,
    counts: BTreeMap<Kind, u64>,
}

impl Problems {
    /// The list for incidents of the whole process. The metrics of each of its nodes include their counts.
    #[must_use]
    pub fn of_process() -> &'static Self {
        static PROBLEMS: LazyLock<Problems> = LazyLock::new(Problems::default);
        &PROBLEMS
    }

    /// Replaces the problems of a part. A problem that several parts report is logged and counted once.
    pub fn set(&self, part: Part, problems: impl IntoIterator<Item = Problem>) {
        let problems = Vec::from_iter(problems);
        let mut list = lock(&self.0);
        if *list.parts.entry(part).or_default() == problems {
            return;
        }

        let before = list.present();
        list.parts.insert(part, problems);
        let after = list.present();
        // The logger of the program may block, or read the metrics.
        drop(list);

        let new = Vec::from_iter(after.iter().filter(|problem| !problem.is_among(&before)));
        for problem in before.iter().filter(|problem| !problem.is_among(&after)) {
            // A problem that has only changed its text, such as a wait for other nodes, has not ended.
            if let Some(kind) = problem.kind
                && new.iter().all(|new| new.kind != problem.kind)
            {
                info!(ended = kind.code(), "a problem has ended: {problem}");
            }
        }
        for problem in new {
            let Some(kind) = problem.kind else { continue };
            self.count_incident(kind);
            if kind.level() == Level::ERROR {
                error!(code = kind.code(), "{problem}");
            } else {
                warn!(code = kind.code(), "{problem}");
            }
        }
    }

    /// Counts a log line. Call this through [`incident!`].
    pub fn count_incident(&self, kind: Kind) {
        *lock(&self.0).counts.entry(kind).or_default() += 1;
    }

    /// The number of problems and incidents of a kind that the node has logged since its start.
    #[must_use]
    pub fn count(&self, kind: Kind) -> u64 {
        lock(&self.0).counts.get(&kind).copied().unwrap_or(0)
    }

    /// The present problems of all parts that have a code, each once.
    #[must_use]
    pub fn present(&self) -> Vec<Problem> {
        lock(&self.0).present()
    }

    /// The present problems of some parts, including transient conditions.
    pub fn of(&self, is_wanted: impl Fn(Part) -> bool) -> Vec<Problem> {
        let list = lock(&self.0);
        let parts = list.parts.iter().filter(|(part, _)| is_wanted(**part));
        parts.flat_map(|(_, problems)| problems).cloned().collect()
    }
}

impl List {
    fn present(&self) -> Vec<Problem> {
        let mut present = Vec::new();
        for problem in self.parts.values().flatten() {
            if problem.kind.is_some() && !problem.is_among(&present) {
                present.push(problem.clone());
            }
        }
        present
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)?;
        self.detail.as_ref().map_or(Ok(()), |detail| write!(f, ": {detail}"))
    }
}

impl fmt::Display for Health {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Healthy => "healthy",
            Self::Degraded => "degraded",
            Self::Unavailable => "unavailable",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn problem_is_counted_once_until_it_has_ended() {
        let problems = Problems::default();
        let failure = |attempt| Problem::unavailable(Kind::ResourceFailure, "it fails").with_detail(attempt);

        problems.set(Part::Service, [failure(1), Problem::transient("it starts")]);
        problems.set(Part::Service, [failure(2)]);
        problems.set(Part::Application, [failure(2)]);
        problems.set(Part::Service, []);
        assert_eq!(problems.present(), [failure(2)]);
        assert_eq!(problems.count(Kind::ResourceFailure), 1);

        problems.set(Part::Application, []);
        assert_eq!(problems.present(), []);
        problems.set(Part::Service, [failure(3)]);
        assert_eq!(problems.count(Kind::ResourceFailure), 2);
    }
}
