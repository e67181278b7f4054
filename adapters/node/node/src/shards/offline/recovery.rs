//! Prepares a host to replace the shards, and the shard map, that have lost their majorities.

use std::collections::BTreeSet;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use quorate::placement::shards::Assignment;
use quorate::{ClusterId, Position};

use super::{BackedUpShard, cluster_in, name_of, read_assignment, read_shards, restore_shard};
use crate::backup::{BackupHeader, BlockReader, Survivors, explain};
use crate::error::Error;
use crate::replica::{CommandLog, CommandRef, fill_empty_directory, offline};
use crate::shards::layout::{self, ASSIGNMENT_DIRECTORY, Layout, Stored};
use crate::start::shard_names::shard_name;

/// The data that an operator has found lost for good. A loss parses from `HOST:PORT`, `shard-N` or
/// `assignment`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Loss {
    /// All data of the host at this address.
    Host(String),
    /// The majority of the shard with this number.
    Shard(usize),
    /// The majority of the shard map.
    Assignment,
}

/// The data with which a shard continues.
#[derive(Debug)]
pub enum Source {
    /// The shard is not replaced, because the named losses leave it a majority.
    Majority,
    /// The surviving replicas. The shard may lose the commands after the last entry of their log.
    Survivors {
        /// The end of the most up-to-date log.
        last: Position,
        /// The survivors are a majority, so they have all acknowledged commands unless they are old copies.
        are_majority: bool,
    },
    /// The backup. The shard loses the commands after this Unix time.
    Backup(Duration),
    /// The host at this address has a surviving replica, and needs a recovery of its own.
    Elsewhere(String),
    /// No replica has survived, and there is no backup of the shard.
    Nothing,
}

/// The recovery of one host, before anything is written.
#[derive(Debug)]
pub struct Recovery {
    /// The hosts that count as lost.
    pub lost: BTreeSet<String>,
    /// The shard map has lost its majority, so the host starts a new one.
    pub replaces_assignment: bool,
    /// The source of each shard, in the order of their numbers.
    pub sources: Vec<Source>,
    /// The directory of the host itself.
    layout: Layout,
    /// That directory, and those of further survivors.
    directories: Vec<PathBuf>,
    assignment: Assignment,
    /// Keeps the hosts from starting.
    of_assignment: Survivors<CommandLog>,
}

impl Recovery {
    /// Reads the directories of stopped hosts. The first one is the host to recover, and the others
    /// only lend their replicas. Without `losses`, all further hosts count as lost. `backup` is the result
    /// of [`check_backup`](super::check_backup), or empty.
    ///
    /// # Errors
    /// A directory is in use, is damaged or belongs to another cluster, or a loss names no other host and
    /// no shard.
    pub fn read(
        application: &str,
        directories: &[PathBuf],
        losses: &[Loss],
        backup: &[Option<BackedUpShard>],
    ) -> Result<Self, Error> {
        let of_assignments = Vec::from_iter(directories.iter().map(|path| path.join(ASSIGNMENT_DIRECTORY)));
        if let Some(missing) = of_assignments.iter().find(|path| !path.exists()) {
            let missing = missing.display();
            return Err(Error::setup(format!(
                "{missing} is missing: if you have moved it away, put it back"
            )));
        }

        let assignment: Assignment = offline::read_state(application, &of_assignments)?;
        // A recovered shard map would bootstrap again what it does not know.
        if !assignment.is_placed() || assignment.shards.iter().any(|shard| shard.cluster.is_none()) {
            return Err(Error::setup(
                "this host has not seen the bootstrap of all shards: recover another, or restore a backup",
            ));
        }

        let survivors = directories.iter().map(|directory| address_of(directory, &assignment));
        let survivors = survivors.collect::<Result<Vec<_>, _>>()?;
        let lost = lost_hosts(&assignment, &survivors, losses)?;
        let layout = Layout {
            name: name_of(application).unwrap_or_default().into(),
            count: assignment.shards.len(),
            address: survivors[0].clone(),
            directory: directories[0].clone(),
            listed: Vec::new(),
        };

        let mut recovery = Self {
            replaces_assignment: losses.contains(&Loss::Assignment)
                || 2 * lost.len() >= assignment.hosts.len(),
            of_assignment: offline::read_survivors(application, &of_assignments)?,
            directories: directories.into(),
            sources: Vec::new(),
            lost,
            layout,
            assignment,
        };
        for number in 0..recovery.layout.count {
            let backed_up = backup.get(number).and_then(Option::as_ref);
            let source = recovery.choose_source(number, losses, &survivors, backed_up);
            recovery.sources.push(source.map_err(|error| error.context(format!("shard {number}")))?);
        }
        Ok(recovery)
    }

    /// The address of the host.
    #[must_use]
    pub fn address(&self) -> &str {
        &self.layout.address
    }

    /// Returns true if this host would replace neither the shard map nor any shard.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        !self.replaces_assignment && !self.sources.iter().any(Source::is_replacement)
    }

    /// Writes the host into an empty `directory`. Its next start replays the logs of the survivors without
    /// the `skipped` commands, and asks the shard map to replace each lost shard.
    ///
    /// # Errors
    /// Nothing is to be recovered, a shard needs the backup, no recovered shard has one of the skipped
    /// commands, or the directory is not empty or cannot be written. Nothing is left behind.
    pub fn prepare(self, directory: &Path, skipped: &[CommandRef]) -> Result<(), Error> {
        self.write(directory, skipped, |_, _| Ok(()))
    }

    /// As [`prepare`](Self::prepare), with the backup that [`read`](Self::read) has seen. `blocks` are those
    /// after the first header of `file`, and `now` is the Unix time.
    ///
    /// # Errors
    /// As [`prepare`](Self::prepare), or the backup is damaged, or the clock is behind it.
    pub fn prepare_with_backup(
        self,
        directory: &Path,
        skipped: &[CommandRef],
        file: &Path,
        first: &BackupHeader,
        mut blocks: BlockReader<impl Read>,
        now: Duration,
    ) -> Result<(), Error> {
        let explain = |error| explain(file, error);
        let (backed_up, _) = read_assignment(&mut blocks).map_err(explain)?;

        self.write(directory, skipped, |new, sources| {
            read_shards(first, &backed_up, blocks, explain, |number, header, blocks| {
                match sources.get(number) {
                    Some(Source::Backup(_)) => restore_shard(new, number, file, &header, blocks, now),
                    Some(_) | None => offline::check_backup(&header, blocks).map(drop).map_err(explain),
                }
            })
        })
    }

    fn write(
        self,
        directory: &Path,
        skipped: &[CommandRef],
        restore_shards: impl FnOnce(&Layout, &[Source]) -> Result<(), Error>,
    ) -> Result<(), Error> {
        if self.is_empty() {
            return Err(Error::setup("this host has nothing to recover"));
        }
        let skipped = self.divide(skipped)?;

        let application = layout::assignment_name(&self.layout.name);
        fill_empty_directory(directory, &application, |directory| {
            let new = Layout { directory: directory.into(), ..self.layout.clone() };
            restore_shards(&new, &self.sources)?;
            for (number, source) in self.sources.iter().enumerate() {
                self.write_shard(&new, number, source, &skipped[number])?;
            }

            // A damaged copy of the shard map is left out, because the host writes it again.
            if let Ok(Some(Stored { cluster, index, assignment, .. })) = self.layout.load() {
                new.store(cluster, index, assignment)?;
            }
            if self.replaces_assignment {
                offline::plan_recovery(&application, self.of_assignment, &[], &new.assignment_directory())?;
            } else {
                offline::copy(&self.layout.assignment_directory(), &new.assignment_directory())?;
            }
            Ok(())
        })
    }

    /// The commands that each shard skips.
    fn divide(&self, skipped: &[CommandRef]) -> Result<Vec<Vec<CommandRef>>, Error> {
        let mut by_shard = vec![Vec::new(); self.sources.len()];
        for (number, source) in self.sources.iter().enumerate() {
            if !skipped.is_empty()
                && matches!(source, Source::Survivors { .. })
                && let Some(replicas) = self.read_replicas(number)?
            {
                by_shard[number] = offline::find_commands(replicas, skipped)?;
            }
        }

        match skipped.iter().find(|command| by_shard.iter().all(|found| !found.contains(command))) {
            Some(command) => Err(Error::setup(format!(
                "no recovered shard has the command {command} after its snapshot: see `quorate inspect`"
            ))),
            None => Ok(by_shard),
        }
    }

    /// Takes the more recent of the surviving replicas and the backup. A replica that cannot be read is an
    /// error, and no reason to use older data.
    fn choose_source(
        &self,
        number: usize,
        losses: &[Loss],
        survivors: &[String],
        backed_up: Option<&BackedUpShard>,
    ) -> Result<Source, Error> {
        let shard = &self.assignment.shards[number];
        let voters = shard.voters();
        let left = Vec::from_iter(voters.iter().copied().filter(|voter| !self.lost.contains(*voter)));
        let is_named = losses.contains(&Loss::Shard(number));
        if !is_named && 2 * left.len() > voters.len() {
            return Ok(Source::Majority);
        }

        // A replica that was still being copied here may have much less than that voter.
        if !is_named
            && let [voter, ..] = left[..]
            && survivors.iter().all(|survivor| !left.contains(&survivor.as_str()))
        {
            return Ok(Source::Elsewhere(voter.into()));
        }
        if let Some(replicas) = self.read_replicas(number)? {
            // The backup may be that of a copy for staging, whose log has nothing to do with this one.
            let last = replicas.last_entry();
            let is_later =
                |header: &&BackupHeader| Some(header.cluster) == shard.cluster && header.last > last;
            return Ok(match backed_up.map(|backed_up| &backed_up.header).filter(is_later) {
                Some(header) => Source::of_backup(header),
                None => Source::Survivors { last, are_majority: replicas.are_majority() },
            });
        }

        // Only a host that should have had a replica takes the backup for a shard that is named as lost.
        if let [voter, ..] = left[..]
            && !left.contains(&self.address())
        {
            return Ok(Source::Elsewhere(voter.into()));
        }

        let Some(BackedUpShard { header, .. }) = backed_up else { return Ok(Source::Nothing) };
        if Some(header.cluster.family()) != shard.cluster.map(ClusterId::family) {
            return Err(Error::setup("the backup belongs to another cluster: use a backup of this one"));
        }
        Ok(Source::of_backup(header))
    }

    /// Reads the replicas of a shard on the survivors. `None` if none of them has data that still count.
    fn read_replicas(&self, number: usize) -> Result<Option<Survivors<CommandLog>>, Error> {
        let shard = &self.assignment.shards[number];
        let mut replicas = Vec::new();
        for host in &self.directories {
            let directory = host.join(layout::shard_directory_name(number));
            // The replay of an earlier recovery may have failed.
            replicas.extend(offline::planned_survivors(&directory)?);

            if cluster_in(&directory)?.is_some_and(|cluster| !shard.superseded.contains(&cluster)) {
                replicas.push(directory);
            }
        }
        if replicas.is_empty() {
            return Ok(None);
        }

        let replicas = offline::read_survivors(&self.shard_name(number), &replicas).map_err(|error| {
            Error::setup(format!(
                "{error} (this concerns only `{}`: move it away to recover the other shards, and this one \
                 from --backup)",
                layout::shard_directory_name(number)
            ))
        })?;
        Ok((replicas.last_entry() != Position::default()).then_some(replicas))
    }

    fn write_shard(
        &self,
        new: &Layout,
        number: usize,
        source: &Source,
        skipped: &[CommandRef],
    ) -> Result<(), Error> {
        let shard = &self.assignment.shards[number];
        let directory = new.shard_directory(number);
        if !source.is_replacement() {
            return offline::copy(&self.layout.shard_directory(number), &directory);
        }

        if matches!(source, Source::Survivors { .. })
            && let Some(replicas) = self.read_replicas(number)?
        {
            offline::plan_recovery(&self.shard_name(number), replicas, skipped, &directory)?;
        } else if cluster_in(&directory)?.is_none() {
            return Err(Error::setup(format!("shard {number} needs the backup")));
        }
        layout::write_replaces(&directory, shard.cluster.unwrap_or_default())
    }

    fn shard_name(&self, number: usize) -> String {
        shard_name(&self.layout.name, number, self.layout.count)
    }
}

impl Source {
    const fn of_backup(header: &BackupHeader) -> Self {
        Self::Backup(Duration::from_secs(header.created))
    }

    /// Returns true if this host prepares a new cluster for the shard.
    #[must_use]
    pub const fn is_replacement(&self) -> bool {
        matches!(self, Self::Survivors { .. } | Self::Backup(_))
    }
}

/// The address of the host with this directory, from its own file or else from its ID in the shard map.
fn address_of(directory: &Path, assignment: &Assignment) -> Result<String, Error> {
    if let Ok(Some(stored)) = Stored::read(directory) {
        return Ok(stored.address);
    }

    let id = layout::identity_in(&directory.join(ASSIGNMENT_DIRECTORY))?.map(|identity| identity.id);
    let row = assignment.hosts.iter().find(|(_, host)| Some(host.condition.id) == id);
    let unknown = || Error::setup(format!("{} has never joined: recover another host", directory.display()));
    row.map(|(address, _)| address.clone()).ok_or_else(unknown)
}

/// The hosts among `losses`, or all but the survivors if nothing is named.
fn lost_hosts(
    assignment: &Assignment,
    survivors: &[String],
    losses: &[Loss],
) -> Result<BTreeSet<String>, Error> {
    let others =
        BTreeSet::from_iter(assignment.hosts.keys().filter(|host| !survivors.contains(host)).cloned());
    if losses.is_empty() {
        return Ok(others);
    }

    let mut lost = BTreeSet::new();
    for loss in losses {
        match loss {
            Loss::Host(address) if others.contains(address) => {
                lost.insert(address.clone());
            }
            Loss::Host(address) => {
                let others = Vec::from_iter(others).join(", ");
                return Err(Error::setup(format!(
                    "{address} is none of the other hosts, which are {others}"
                )));
            }
            Loss::Shard(number) if *number >= assignment.shards.len() => {
                let last = assignment.shards.len() - 1;
                return Err(Error::setup(format!(
                    "there is no shard {number}: the last one is shard-{last}"
                )));
            }
            Loss::Shard(_) | Loss::Assignment => {}
        }
    }
    Ok(lost)
}

impl FromStr for Loss {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        if let Some(number) = text.strip_prefix("shard-").and_then(|number| number.parse().ok()) {
            Ok(Self::Shard(number))
        } else if text == ASSIGNMENT_DIRECTORY {
            Ok(Self::Assignment)
        } else if crate::input::is_socket_spelling(text) {
            Ok(Self::Host(text.into()))
        } else if text.contains(':') {
            crate::input::check_address(text)?;
            Ok(Self::Host(text.into()))
        } else {
            Err(Error::setup("name a host as HOST:PORT, a shard as shard-N, or the `assignment`"))
        }
    }
}
