//! Notices that a path no longer leads to the directory or the file that was opened there.
//!
//! A process can still write to its open files after they were deleted or moved. Its next start would not
//! find those writes.

use std::fs::{self, File};
use std::io;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use crate::error::Error;
use crate::system::{self, file_id, open_directory};

/// An open directory, and the absolute path at which it has to stay. Clones share one descriptor.
#[doc(hidden)]
#[derive(Clone, Debug)]
pub struct Anchor {
    path: PathBuf,
    handle: Arc<File>,
    comparison: Comparison,
}

/// How a path is compared with an open file.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Comparison {
    Identity,
    /// The file system gives a path and its descriptor different IDs, or none.
    Existence,
}

impl Anchor {
    /// Opens a directory that exists.
    ///
    /// # Errors
    /// A call to the operating system failed.
    pub fn new(directory: &Path) -> io::Result<Self> {
        let path = absolute(directory);
        let handle = open_directory(&path)?;
        Ok(Self { comparison: Comparison::of(&path, &handle), path, handle: Arc::new(handle) })
    }

    /// The absolute path at which the directory was opened.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns true while the path leads to nothing, or to another directory.
    pub fn is_lost(&self) -> bool {
        self.comparison.is_lost(&self.path, &self.handle)
    }

    /// Makes the names in the directory durable, wherever the directory is.
    ///
    /// # Errors
    /// A call to the operating system failed.
    pub fn sync(&self) -> io::Result<()> {
        self.handle.sync_all()
    }

    /// A path to this directory, and never to one that has replaced it. A sync that is in progress during a
    /// move can so complete, if the system has such a path.
    pub(crate) fn current_path(&self) -> io::Result<PathBuf> {
        if !self.is_lost() {
            return Ok(self.path.clone());
        }
        let lost = || io::Error::new(io::ErrorKind::NotFound, Error::Lost { directory: self.path.clone() });
        system::path_of(&self.handle).ok_or_else(lost)
    }
}

impl Comparison {
    /// Chooses the comparison for a file that was just opened at `path`.
    pub(crate) fn of(path: &Path, file: &File) -> Self {
        let [at_path, open] = [fs::metadata(path), file.metadata()].map(|found| file_id(&found.ok()?));
        if open.is_some() && at_path == open { Self::Identity } else { Self::Existence }
    }

    /// Returns true if `path` certainly does not lead to `file`. An error of a permission or a device proves
    /// nothing.
    pub(crate) fn is_lost(self, path: &Path, file: &File) -> bool {
        match (fs::metadata(path), self) {
            (Err(error), _) => matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory),
            // Both IDs are read each time, because NFS may change the number of its device.
            (Ok(at_path), Self::Identity) => {
                file.metadata().is_ok_and(|open| file_id(&open) != file_id(&at_path))
            }
            (Ok(_), Self::Existence) => false,
        }
    }
}

/// Makes a path independent of the working directory. Links are not resolved, so that a link which gets
/// another target counts as a replaced directory.
#[doc(hidden)]
pub fn absolute(path: &Path) -> PathBuf {
    let mut rest = path.components();
    if matches!(rest.clone().next(), Some(Component::CurDir | Component::ParentDir))
        && let Ok(mut base) = std::env::current_dir()
    {
        // A path through the working directory would break when that is deleted.
        while let Some(first @ (Component::CurDir | Component::ParentDir)) = rest.clone().next() {
            if first == Component::ParentDir {
                base.pop();
            }
            rest.next();
        }
        return base.components().chain(rest).collect();
    }
    std::path::absolute(path).unwrap_or_else(|_| path.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn absolute_path_does_not_pass_through_the_working_directory() {
        let here = std::env::current_dir().expect("it exists");
        let parent = here.parent().expect("a package is not the root");
        assert_eq!(absolute(Path::new("./../data/1")), parent.join("data/1"));
        assert_eq!(absolute(Path::new("data")), here.join("data"));
        assert_eq!(absolute(&here), here);
    }
}
