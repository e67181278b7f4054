//! Writes the frozen data of a new release, with the program `quorate` that lies beside this one.

use std::path::Path;
use std::{fs, thread};

use quorate_releases::{KINDS, Kind, Result, frozen};

fn main() -> Result {
    let [name] = &Vec::from_iter(std::env::args().skip(1))[..] else {
        return Err("usage: freeze-data RELEASE".into());
    };
    let release = frozen().join(name);
    if release.try_exists()? {
        let release = release.display();
        return Err(format!("{release} exists, and frozen data never change: name a new release").into());
    }

    fs::create_dir_all(release.join("data"))?;
    // The nodes mostly wait.
    let failed = thread::scope(|scope| {
        let writers = KINDS.each_ref().map(|kind| (kind.name(), scope.spawn(|| freeze(kind, &release))));
        Vec::from_iter(writers.into_iter().filter_map(|(name, writer)| writer.join().err().and(Some(name))))
    });
    if !failed.is_empty() {
        return Err(
            format!("{failed:?} have failed: delete {}, and run this again", release.display()).into()
        );
    }
    Ok(())
}

fn freeze(kind: &Kind, release: &Path) {
    let name = kind.name();
    kind.write(release).unwrap_or_else(|error| panic!("cannot write {name}: {error}"));
    kind.check(release).unwrap_or_else(|error| panic!("cannot check {name}: {error}"));
    println!("{}", kind.archive(release).display());
}
