//! Writes the frozen data of a release, and checks those of all releases.
//!
//! Each kind of node has a module with two functions. `write` runs nodes, and packs their files into an
//! archive, together with the results that they have acknowledged. `check` starts nodes on a copy of such an
//! archive, and compares. `docs/internals/guides/releasing.md` says how a release adds its archives.
//!
//! The archives store the names, layouts and behaviour of the applications in this crate, and the addresses
//! of their nodes. So none of these may change.

mod board;
mod history;
mod lock_table;
mod locks;
mod marked_fields;
mod own_loop;
mod recovery;
mod registers;
mod replica;
mod sagas;
mod shards;
mod site;
mod transactions;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;
use quorate_tokio::redb::Redb;

use history::{InMemory, InRedb};
use marked_fields::{JobsInMemory, JobsInRedb};
use replica::Upgrade;
use site::Site;

/// The result of a call that ends the writer or a test if it fails.
pub type Result<T = (), E = quorate_tokio::StateError> = std::result::Result<T, E>;

/// The timeout of requests. It is generous, because the host may be busy.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The longest lease. The time of a cluster stops with its nodes, so no such lease expires in an archive.
const DAY: Duration = Duration::from_secs(24 * 3600);

type Procedure = fn(&Site) -> LocalBoxFuture<'_, Result>;

/// A kind of node, with one archive in each release.
pub struct Kind {
    name: &'static str,
    /// The third byte of the loopback address of its nodes.
    network: u8,
    write: Procedure,
    check: Procedure,
}

/// All kinds of node.
pub const KINDS: [Kind; 13] = [
    Kind {
        name: "memory",
        network: 1,
        write: |site| replica::write::<InMemory>(site, Upgrade::Unfinished).boxed_local(),
        check: |site| replica::check::<InMemory>(site).boxed_local(),
    },
    Kind {
        name: "upgraded",
        network: 2,
        write: |site| replica::write::<InMemory>(site, Upgrade::Finished).boxed_local(),
        check: |site| replica::check::<InMemory>(site).boxed_local(),
    },
    Kind {
        name: "redb",
        network: 3,
        write: |site| replica::write::<Redb<InRedb>>(site, Upgrade::Unfinished).boxed_local(),
        check: |site| replica::check::<Redb<InRedb>>(site).boxed_local(),
    },
    Kind {
        name: "recovery",
        network: 4,
        write: |site| recovery::write(site).boxed_local(),
        check: |site| recovery::check(site).boxed_local(),
    },
    Kind {
        name: "lock-table",
        network: 5,
        write: |site| lock_table::write(site).boxed_local(),
        check: |site| lock_table::check(site).boxed_local(),
    },
    Kind {
        name: "transactions",
        network: 6,
        write: |site| transactions::write(site).boxed_local(),
        check: |site| transactions::check(site).boxed_local(),
    },
    Kind {
        name: "sagas",
        network: 7,
        write: |site| sagas::write(site).boxed_local(),
        check: |site| sagas::check(site).boxed_local(),
    },
    Kind {
        name: "shards",
        network: 8,
        write: |site| shards::write(site).boxed_local(),
        check: |site| shards::check(site).boxed_local(),
    },
    Kind {
        name: "registers",
        network: 9,
        write: |site| registers::write(site).boxed_local(),
        check: |site| registers::check(site).boxed_local(),
    },
    Kind {
        name: "own-loop",
        network: 10,
        write: |site| async { own_loop::write(site) }.boxed_local(),
        check: |site| async { own_loop::check(site) }.boxed_local(),
    },
    Kind {
        name: "board",
        network: 11,
        write: |site| async { board::write(site) }.boxed_local(),
        check: |site| async { board::check(site) }.boxed_local(),
    },
    Kind {
        name: "fields-in-memory",
        network: 12,
        write: |site| marked_fields::write::<JobsInMemory>(site).boxed_local(),
        check: |site| marked_fields::check::<JobsInMemory>(site).boxed_local(),
    },
    Kind {
        name: "fields-in-redb",
        network: 13,
        write: |site| marked_fields::write::<Redb<JobsInRedb>>(site).boxed_local(),
        check: |site| marked_fields::check::<Redb<JobsInRedb>>(site).boxed_local(),
    },
];

impl Kind {
    /// The name of its archives.
    #[must_use]
    pub const fn name(&self) -> &'static str {
        self.name
    }

    /// Writes its archive into the folder of a release.
    ///
    /// # Errors
    /// A node or a program has failed.
    pub fn write(&self, release: &Path) -> Result {
        run(self.write, &Site::new(self.network, self.archive(release))?)
    }

    /// Checks its archive in the folder of a release.
    ///
    /// # Errors
    /// A node refuses the data, or a request.
    ///
    /// # Panics
    /// A result differs from the one that the release has acknowledged.
    pub fn check(&self, release: &Path) -> Result {
        let site = Site::new(self.network, self.archive(release))?;
        site.unpack()?;
        run(self.check, &site)
    }

    /// The path of its archive. A release has none if it is older than this kind of node.
    #[must_use]
    pub fn archive(&self, release: &Path) -> PathBuf {
        release.join(format!("data/{}.tar.gz", self.name))
    }
}

/// The folder that has a folder for each release.
#[must_use]
pub fn frozen() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("frozen")
}

/// The folders of all releases.
///
/// # Errors
/// They cannot be listed.
pub fn releases() -> Result<Vec<PathBuf>> {
    fs::read_dir(frozen())?.map(|entry| Ok(entry?.path())).collect()
}

/// All nodes share the calling thread, so that they stand still while [`Site::pack`] copies their files.
fn run(procedure: Procedure, site: &Site) -> Result {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async { tokio::time::timeout(5 * TIMEOUT, procedure(site)).await })?
}

#[cfg(doctest)]
mod programs {
    #[doc = include_str!("../frozen/18fc4d25/programs/rust.md")]
    struct Whole18fc4d25;

    #[doc = include_str!("../frozen/18fc4d25/programs/joined.md")]
    struct Joined18fc4d25;
}
