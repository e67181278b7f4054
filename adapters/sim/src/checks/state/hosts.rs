//! Lets a new process run as if on another host.
//!
//! No process can be started with another date, or with values for variables whose names are unknown. So on
//! Linux, the process preloads `host.c`. That library answers `getenv` and `clock_gettime` while the
//! application runs, and not during the earlier code of the test.

use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use std::{env, fs};
use tempfile::TempDir;

/// These differ without the library too. Changing further ones could mislead the earlier code of the test.
pub(super) const COMMON_VARIABLES: [&str; 5] = ["USER", "USERNAME", "HOSTNAME", "COMPUTERNAME", "LANG"];

/// Each host has another weekday, month and hour. Only an application that reads a variable or the date
/// meets more than the first.
pub(super) const HOSTS: [Host; 6] = [
    Host::new("1", 400, 7),
    Host::new("0", 828, 12),
    Host::new("", -1_901, 3),
    Host::new("true", 1_306, 16),
    Host::new("false", 1_769, 20),
    Host::new("1000000", 7_636, 9),
];

/// The ways in which a process differs from this one. The default differs in none.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Host {
    /// The value of each variable. An empty one means unset.
    value: Option<&'static str>,
    shift_seconds: i64,
    has_other_zone: bool,
    pub(super) has_other_directory: bool,
}

impl Host {
    const fn new(value: &'static str, days: i64, hours: i64) -> Self {
        let shift_seconds = (days * 24 + hours) * 3_600 + hours * 127;
        Self { value: Some(value), shift_seconds, has_other_zone: true, has_other_directory: true }
    }

    /// A host without a difference, and then one for each single difference.
    pub(super) fn simpler(self) -> [Self; 5] {
        let same = Self::default();
        [
            same,
            Self { value: self.value, ..same },
            Self { shift_seconds: self.shift_seconds, ..same },
            Self { has_other_zone: self.has_other_zone, ..same },
            Self { has_other_directory: self.has_other_directory, ..same },
        ]
    }

    pub(super) fn prepare(self, program: &mut Command, library: Option<&Library>) {
        if let Some(value) = self.value {
            program.envs(COMMON_VARIABLES.map(|name| (name, value)));
            program.env("QUORATE_HOST_VALUE", value);
        }
        if self.has_other_zone {
            program.env("TZ", "FAR-13:17");
        }

        if let Some(Library(directory)) = library {
            let mut preloaded = env::var_os("LD_PRELOAD").unwrap_or_default();
            preloaded.push(" ");
            preloaded.push(directory.path().join("host.so"));
            program.env("LD_PRELOAD", preloaded);
            program.env("QUORATE_HOST_SECONDS", self.shift_seconds.to_string());
        }
    }

    /// A line of a report for each difference.
    pub(super) fn describe(self, reads: Option<&Reads>) -> String {
        let names = reads.and_then(Reads::names).unwrap_or_else(|| COMMON_VARIABLES.join(", "));
        let differences = [
            self.value.map(|value| match value {
                "" => format!("an environment without {names}"),
                _ => format!("an environment with {names} set to {value:?}"),
            }),
            (self.shift_seconds != 0)
                .then(|| format!("another date ({:+} days)", self.shift_seconds / 86_400)),
            self.has_other_zone.then(|| "another time zone".into()),
            self.has_other_directory.then(|| "another working directory".into()),
        ];
        differences.into_iter().flatten().map(|difference| format!("\n  n2 has {difference}.")).collect()
    }
}

/// The compiled `host.c`.
pub(super) struct Library(TempDir);

impl Library {
    /// Rust links with `cc` on Linux, so a host that builds tests has it.
    pub(super) fn build() -> Option<Self> {
        if !cfg!(all(target_os = "linux", target_env = "gnu", target_pointer_width = "64")) {
            return None;
        }

        let directory = TempDir::with_prefix("quorate-").ok()?;
        fs::write(directory.path().join("host.c"), include_str!("host.c")).ok()?;

        let arguments = ["-shared", "-fPIC", "-pthread", "-o", "host.so", "host.c"];
        let output = Command::new("cc").args(arguments).current_dir(&directory).output().ok()?;
        output.status.success().then_some(Self(directory))
    }
}

/// What an application has asked its host for.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Reads {
    variables: BTreeSet<String>,
    pub(super) has_date: bool,
}

impl Reads {
    pub(super) fn merge(&mut self, other: Self) {
        self.variables.extend(other.variables);
        self.has_date |= other.has_date;
    }

    /// The names of the variables, if there are any.
    pub(super) fn names(&self) -> Option<String> {
        self.variables.iter().cloned().reduce(|names, name| format!("{names}, {name}"))
    }
}

/// Runs the application in a process that a [`Host`] has prepared. Its reads are unknown without the library.
pub(super) fn visit<T>(directory: Option<&Path>, run: impl FnOnce() -> T) -> (T, Option<Reads>) {
    let home = env::current_dir().expect("the test has a working directory");
    env::set_current_dir(directory.unwrap_or(&home)).expect("the directory of the job exists");
    let _ = env::var_os("QUORATE_HOST_START");

    let result = run();

    let reads = env::var_os("QUORATE_HOST_STOP").map(|words| {
        let mut variables = BTreeSet::from_iter(words.to_string_lossy().split_whitespace().map(String::from));
        let has_date = variables.remove("=");
        Reads { variables, has_date }
    });
    // The destructors of the test may use relative paths.
    env::set_current_dir(home).expect("the working directory still exists");
    (result, reads)
}
