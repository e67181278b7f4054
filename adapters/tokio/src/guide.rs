//! The guide to this crate. Begin with [the tutorial](tutorial), and continue with [`replicas`].
//!
//! # In the repository
//!
//! The guide also refers to these pages, which are in the folder `docs` of the repository:
//!
//! | subject | page |
//! |---|---|
//! | the examples | `examples.md` |
//! | a comparison with other libraries | `comparison.md` |
//! | operating a service from a shell | `runbook.md` |
//! | checking a state, and an upgrade | `testing/tutorial.md`, `testing/guides/upgrades.md` |
//! | fencing tokens in a storage | `server/guides/fencing.md` |
//! | metrics, and the codes of problems | `server/reference` |
//! | the files of a node | `internals/reference/storage-formats.md` |

// `../guide` is a symbolic link to `docs/library`, whose pages `cargo package` copies into the crate.
//
// Each page defines its links at its end, as paths to other pages. `guide_links.txt` defines the same labels
// as items of the API reference. That file comes first, and Markdown uses the first definition of a label.
// Doctests omit the file, so that a failure names the page and the correct line.

// The tutorial has no doctests. Its program is the example `tutorial`, which is compiled and run separately.
#[cfg(not(doctest))]
#[cfg_attr(not(doctest), doc = include_str!("guide_links.txt"))]
#[doc = include_str!("../guide/tutorial.md")]
pub mod tutorial {}

#[cfg_attr(not(doctest), doc = include_str!("guide_links.txt"))]
#[doc = include_str!("../guide/guides/replicas.md")]
pub mod replicas {}

#[cfg_attr(not(doctest), doc = include_str!("guide_links.txt"))]
#[doc = include_str!("../guide/guides/reads.md")]
pub mod reads {}

#[cfg_attr(not(doctest), doc = include_str!("guide_links.txt"))]
#[doc = include_str!("../guide/guides/membership.md")]
pub mod membership {}

#[cfg_attr(not(doctest), doc = include_str!("guide_links.txt"))]
#[doc = include_str!("../guide/guides/clients.md")]
pub mod clients {}

#[cfg_attr(not(doctest), doc = include_str!("guide_links.txt"))]
#[doc = include_str!("../guide/guides/watches.md")]
pub mod watches {}

#[cfg_attr(not(doctest), doc = include_str!("guide_links.txt"))]
#[doc = include_str!("../guide/guides/locks.md")]
pub mod locks {}

#[cfg_attr(not(doctest), doc = include_str!("guide_links.txt"))]
#[doc = include_str!("../guide/guides/state-on-disk.md")]
pub mod state_on_disk {}

#[cfg_attr(not(doctest), doc = include_str!("guide_links.txt"))]
#[doc = include_str!("../guide/guides/shards.md")]
pub mod shards {}

#[cfg_attr(not(doctest), doc = include_str!("guide_links.txt"))]
#[doc = include_str!("../guide/guides/tls.md")]
pub mod tls {}

#[cfg_attr(not(doctest), doc = include_str!("guide_links.txt"))]
#[doc = include_str!("../guide/guides/transports.md")]
pub mod transports {}

#[cfg_attr(not(doctest), doc = include_str!("guide_links.txt"))]
#[doc = include_str!("../guide/guides/monitoring.md")]
pub mod monitoring {}

#[cfg_attr(not(doctest), doc = include_str!("guide_links.txt"))]
#[doc = include_str!("../guide/guides/upgrades.md")]
pub mod upgrades {}

#[cfg_attr(not(doctest), doc = include_str!("guide_links.txt"))]
#[doc = include_str!("../guide/guides/backups.md")]
pub mod backups {}

#[cfg_attr(not(doctest), doc = include_str!("guide_links.txt"))]
#[doc = include_str!("../guide/guides/replay.md")]
pub mod replay {}

#[cfg_attr(not(doctest), doc = include_str!("guide_links.txt"))]
#[doc = include_str!("../guide/guides/two-phase-commit.md")]
pub mod two_phase_commit {}

#[cfg_attr(not(doctest), doc = include_str!("guide_links.txt"))]
#[doc = include_str!("../guide/guides/other-engines.md")]
pub mod other_engines {}

#[cfg_attr(not(doctest), doc = include_str!("guide_links.txt"))]
#[doc = include_str!("../guide/guides/from-openraft.md")]
pub mod from_openraft {}

#[cfg_attr(not(doctest), doc = include_str!("guide_links.txt"))]
#[doc = include_str!("../guide/reference/settings.md")]
pub mod settings {}

#[cfg_attr(not(doctest), doc = include_str!("guide_links.txt"))]
#[doc = include_str!("../guide/reference/limits.md")]
pub mod limits {}

#[cfg_attr(not(doctest), doc = include_str!("guide_links.txt"))]
#[doc = include_str!("../guide/reference/serialization.md")]
pub mod serialization {}

#[cfg_attr(not(doctest), doc = include_str!("guide_links.txt"))]
#[doc = include_str!("../guide/reference/drivers-and-storage.md")]
pub mod drivers_and_storage {}
