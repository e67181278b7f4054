//! The commands that make pages and pictures.

use crate::files;
use clap::Args;
use quorate_sim::read_trace;
use quorate_sim::report::{Page, Run};
use std::fs::{self, File};
use std::io::{self, BufReader, IsTerminal};
use std::path::{Path, PathBuf};
use std::process::Command;

const WASM: &str = "wasm32-unknown-unknown";

/// Makes the page of a trace.
#[derive(Debug, Args)]
pub(crate) struct View {
    /// A file that `--trace FILE.jsonl` has written.
    trace: PathBuf,
    /// The page to write.
    #[arg(long, value_parser = files::page, value_name = "FILE", default_value = "report.html")]
    report: PathBuf,
}

/// Builds the playground, one HTML file with the real core in WebAssembly, and opens it.
#[derive(Debug, Args)]
pub(crate) struct Playground {
    /// The page to write [default: target/playground.html].
    #[arg(long, value_parser = files::page, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Prints what the playground computes for the part of a link after `#`, as JSON, and builds nothing.
    #[arg(long, value_name = "LINK", conflicts_with = "output")]
    play: Option<String>,
}

impl View {
    pub(crate) fn run(&self) -> io::Result<()> {
        let events = File::open(&self.trace).and_then(|file| read_trace(BufReader::new(file)));
        let title = self.trace.file_stem().unwrap_or_default().to_string_lossy();
        write(&self.report, Page::of(title, Run::of(events.map_err(about(&self.trace))?)).html())
    }
}

impl Playground {
    pub(crate) fn run(&self) -> io::Result<()> {
        if let Some(link) = &self.play {
            crate::say(quorate_playground::answer(link));
            return Ok(());
        }
        let target = repository().join("target");
        // Without rustup, cargo says what is missing.
        let _ = Command::new("rustup").args(["--quiet", "target", "add", WASM]).status();
        let mut cargo = Command::new(std::env::var_os("CARGO").unwrap_or("cargo".into()));
        cargo
            .args(["build", "--release", "--locked", "--target", WASM, "--target-dir"])
            .arg(target.join("wasm"));
        // The page is published, and the places of its panics would show the folders of whoever built it.
        for folder in std::env::home_dir().as_deref().into_iter().chain([repository()]) {
            let flag = format!("--remap-path-prefix={}=.", folder.display());
            cargo.args(["--config", &format!("target.{WASM}.rustflags=[{flag:?}]")]);
        }
        if !cargo
            .current_dir(repository().join("fuzz/playground/wasm"))
            .status()
            .map_err(about("cargo".as_ref()))?
            .success()
        {
            return Err(io::Error::other(format!(
                "the module does not build: is the target {WASM} installed?"
            )));
        }
        let module = fs::read(target.join(format!("wasm/{WASM}/release/quorate_playground_wasm.wasm")))?;
        let path = self.output.clone().unwrap_or_else(|| target.join("playground.html"));
        write(&path, quorate_playground::page(&module))?;
        if io::stdout().is_terminal() && open::that_detached(&path).is_err() {
            eprintln!("open it in a browser");
        }
        Ok(())
    }
}

pub(crate) fn draw_pictures() -> io::Result<()> {
    let folder = repository().join("docs/pictures");
    fs::create_dir_all(&folder)?;
    quorate_playground::pictures()
        .into_iter()
        .try_for_each(|(name, svg)| write(&folder.join(format!("{name}.svg")), svg))
}

/// Writes a file, and says so.
pub(crate) fn write(path: &Path, text: String) -> io::Result<()> {
    fs::write(path, &text).and_then(|()| sync(path)).map_err(about(path))?;
    eprintln!("wrote {} ({} kB)", path.display(), text.len().div_ceil(1000));
    Ok(())
}

/// Makes a file and its name durable. A pipe has neither, and only Unix can open a directory in this way.
fn sync(path: &Path) -> io::Result<()> {
    if !path.is_file() {
        return Ok(());
    }

    File::options().write(true).open(path)?.sync_all()?;
    match path.canonicalize()?.parent() {
        Some(directory) if cfg!(unix) => File::open(directory)?.sync_all(),
        Some(_) | None => Ok(()),
    }
}

/// Adds a path to an error.
pub(crate) fn about(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

/// The checkout that this program was built from.
fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).expect("it is in fuzz/sim-cli")
}
