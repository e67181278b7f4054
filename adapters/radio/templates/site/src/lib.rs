//! The file with the cluster ID and the keys that all boards of a *site*, one installation, share.
//!
//! The build script of a template calls [`embed`], and a gateway calls [`Site::read`]. Keys come from the
//! operating system's generator. There is no default key.
//!
//! ```text
//! cluster 5821
//! key <64 hexadecimal digits>
//! next <64 hexadecimal digits>      or `previous`, and only while the key is being replaced
//! ```
//!
//! An [`Identity`] gives one nRF52840 its place in the site. [`check_state`] fails a build whose types would
//! misread the flash of the site's boards.

mod identity;
mod schemas;

pub use identity::Identity;
pub use schemas::{check_state, check_type};

use encoding_rs_io::DecodeReaderBytes;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::{env, process};

/// The name of the file, which the templates keep out of git.
pub const FILE_NAME: &str = "site.secret";

/// The bytes of a key.
pub type Key = [u8; 32];

/// The content of the file.
pub struct Site {
    /// The cluster ID. A generated ID takes two bytes of each frame. It need not be unique, because the key
    /// keeps other sites out.
    pub cluster: u64,
    /// The key with which boards send.
    pub key: Key,
    /// The progress of the key's rotation.
    pub rotation: Rotation,
}

/// The steps in which a key is replaced. Boards understand each other while they are at most one step apart.
pub enum Rotation {
    /// There is one key.
    Done,
    /// Boards accept the next key too.
    Next(Key),
    /// Boards still accept the previous key.
    Previous(Key),
}

impl Site {
    /// Makes a site, and writes it to a new file that only its owner can read.
    ///
    /// # Errors
    /// The file exists, or cannot be written.
    pub fn create(path: &Path) -> io::Result<Self> {
        // These are the numbers whose varint has two bytes.
        let cluster = (1 << 7) + getrandom::u64()? % ((1 << 14) - (1 << 7));
        let site = Self { cluster, key: random_key()?, rotation: Rotation::Done };
        site.write(path).map_err(|error| failure("create", path, &error))?;
        sync_name(path).map_err(|error| failure("create", path, &error))?;
        Ok(site)
    }

    /// Reads a file.
    ///
    /// # Errors
    /// The file is missing or damaged.
    pub fn read(path: &Path) -> io::Result<Self> {
        let mut text = String::new();
        let read = File::open(path).and_then(|file| DecodeReaderBytes::new(file).read_to_string(&mut text));
        let malformed =
            || io::Error::other("it is not `cluster NUMBER` and `key` with 64 hexadecimal digits");
        let site = read.and_then(|_| Self::parse(&text).ok_or_else(malformed));
        let advice =
            |error| format!("{error}: copy the `{FILE_NAME}` with which the other boards were built");
        site.map_err(|error| failure("read", path, &advice(error)))
    }

    /// Takes the next step of a [`Rotation`] in a file. Every board needs the result before the next step.
    ///
    /// # Errors
    /// The file cannot be read or replaced, and is then unchanged. Or its directory cannot be synced.
    pub fn rotate(path: &Path) -> io::Result<Self> {
        let mut site = Self::read(path)?;
        match site.rotation {
            Rotation::Done => site.rotation = Rotation::Next(random_key()?),
            Rotation::Next(next) => {
                site.rotation = Rotation::Previous(site.key);
                site.key = next;
            }
            Rotation::Previous(_) => site.rotation = Rotation::Done,
        }

        // Write a new file and rename it, so that a failure cannot destroy the key.
        let path = &path.canonicalize()?;
        let new = path.with_extension(format!("{}.secret", process::id()));
        let cannot_replace = |error: io::Error| failure("replace", path, &error);
        site.write(&new).map_err(cannot_replace)?;
        fs::rename(&new, path).map_err(cannot_replace)?;
        sync_name(path).map_err(|error| failure("sync the directory of", path, &error))?;
        Ok(site)
    }

    /// The second key that boards accept during a rotation.
    #[must_use]
    pub const fn second_key(&self) -> Option<Key> {
        match self.rotation {
            Rotation::Done => None,
            Rotation::Next(key) | Rotation::Previous(key) => Some(key),
        }
    }

    fn parse(text: &str) -> Option<Self> {
        let words: Vec<_> = text.split_whitespace().collect();
        let ["cluster", cluster, "key", key, rest @ ..] = words.as_slice() else { return None };
        let rotation = match rest {
            [] => Rotation::Done,
            ["next", key] => Rotation::Next(parse_key(key)?),
            ["previous", key] => Rotation::Previous(parse_key(key)?),
            _ => return None,
        };
        Some(Self { cluster: cluster.parse().ok()?, key: parse_key(key)?, rotation })
    }

    fn write(&self, path: &Path) -> io::Result<()> {
        let hex = |key: Key| key.map(|byte| format!("{byte:02x}")).concat();
        let rotation = match self.rotation {
            Rotation::Done => String::new(),
            Rotation::Next(key) => format!("next {}\n", hex(key)),
            Rotation::Previous(key) => format!("previous {}\n", hex(key)),
        };

        let mut options = File::options();
        #[cfg(unix)]
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
        let mut file = options.write(true).create_new(true).open(path)?;
        file.write_all(format!("cluster {}\nkey {}\n{rotation}", self.cluster, hex(self.key)).as_bytes())?;
        file.sync_all()
    }
}

/// Makes the name of a file durable. Only Unix can sync a directory that `File::open` has opened.
fn sync_name(file: &Path) -> io::Result<()> {
    match file.canonicalize()?.parent() {
        Some(directory) if cfg!(unix) => File::open(directory)?.sync_all(),
        Some(_) | None => Ok(()),
    }
}

/// In a build script, writes the constants `CLUSTER`, `KEY` and `SECOND_KEY` to `site.rs` in `OUT_DIR`.
///
/// They come from the file that `QUORATE_SITE` names. Without that variable they come from `site.secret`
/// beside `Cargo.toml`, which the first build makes. Any error fails the build.
pub fn embed() {
    if let Err(error) = try_embed() {
        println!("cargo::error={error}");
    }
}

fn try_embed() -> io::Result<()> {
    let named = env::var_os("QUORATE_SITE").map(PathBuf::from);
    let path = named.as_deref().unwrap_or(Path::new(FILE_NAME));

    // Cargo would miss a file that is replaced by an older one. So name a path that does not exist, which
    // makes Cargo run the script in each build.
    println!("cargo::rerun-if-changed=always");

    // Only the default file is created. Otherwise a typo in the variable would create another site.
    if named.is_none() && !path.try_exists()? {
        Site::create(path)?;
        println!(
            "cargo::warning=made `{FILE_NAME}` with a new key: keep a copy, since all boards \
             of this site need it"
        );
    }

    let site = Site::read(path)?;
    let constants = format!(
        "pub const CLUSTER: u64 = {};\n\
         pub const KEY: [u8; 32] = {:?};\n\
         pub const SECOND_KEY: Option<[u8; 32]> = {:?};\n",
        site.cluster,
        site.key,
        site.second_key()
    );
    let folder = env::var_os("OUT_DIR").ok_or_else(|| io::Error::other("call `embed` in a build script"))?;
    fs::write(Path::new(&folder).join("site.rs"), constants)
}

fn random_key() -> io::Result<Key> {
    let mut key = Key::default();
    getrandom::fill(&mut key)?;
    Ok(key)
}

fn parse_key(text: &str) -> Option<Key> {
    let bytes = (0..text.len()).step_by(2).map(|at| u8::from_str_radix(text.get(at..at + 2)?, 16).ok());
    bytes.collect::<Option<Vec<_>>>()?.try_into().ok()
}

fn failure(verb: &str, path: &Path, error: &dyn std::fmt::Display) -> io::Error {
    io::Error::other(format!("cannot {verb} {}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sites_differ_and_are_never_overwritten() -> io::Result<()> {
        let folder = tempfile::tempdir()?;
        let [one, two] = ["one", "two"].map(|name| folder.path().join(name));
        let first = Site::create(&one)?;
        assert_ne!(Site::create(&two)?.key, first.key);
        assert!(Site::create(&one).is_err());
        assert_eq!(Site::read(&one).map(|site| (site.cluster, site.key))?, (first.cluster, first.key));
        #[cfg(unix)]
        assert_eq!(std::os::unix::fs::MetadataExt::mode(&one.metadata()?) & 0o077, 0);
        Ok(())
    }

    #[test]
    fn neighbouring_steps_of_a_rotation_accept_each_other() -> io::Result<()> {
        let accepts = |site: &Site, key| site.key == key || site.second_key() == Some(key);
        let folder = tempfile::tempdir()?;
        let path = folder.path().join(FILE_NAME);
        let first = Site::create(&path)?;
        for step in 1..=3 {
            let before = Site::read(&path)?;
            Site::rotate(&path)?;
            let after = Site::read(&path)?;

            assert!(accepts(&before, after.key) && accepts(&after, before.key), "step {step}");
            assert_eq!((after.cluster, accepts(&after, first.key)), (first.cluster, step < 3));
        }
        Ok(())
    }

    #[test]
    fn file_that_windows_has_saved_has_the_same_key() -> io::Result<()> {
        let file = tempfile::NamedTempFile::new()?;
        let text = format!("\u{feff}cluster 200\r\nkey {}\r\n", "a5".repeat(32));
        for bytes in [text.encode_utf16().flat_map(u16::to_le_bytes).collect(), text.into_bytes()] {
            fs::write(&file, bytes)?;
            assert_eq!(Site::read(file.path())?.key, [0xA5; 32]);
        }
        Ok(())
    }

    #[test]
    fn truncated_file_is_refused() {
        let text = format!("cluster 200 key {}", "a5".repeat(32));
        assert_eq!(Site::parse(&text).map(|site| site.key), Some([0xA5; 32]));
        assert!((0..text.len()).all(|len| Site::parse(&text[..len]).is_none()));
        assert!(Site::parse(&format!("{text} next")).is_none());
    }
}
