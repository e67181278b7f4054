//! The terminal: tables, progress, text that is redrawn in place, and single keys as input.

use crate::cli::escape::escape;
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressFinish, ProgressStyle};
use rustix::process::getpgrp;
use rustix::termios::{
    LocalModes, OptionalActions, SpecialCodeIndex, Termios, tcgetattr, tcgetpgrp, tcgetwinsize, tcsetattr,
};
use std::io::{self, IsTerminal, Read, Write};
use tokio::sync::mpsc;

/// Maximum number of key presses that wait to be handled. The terminal buffers further key presses.
const MAX_PENDING_KEYS: usize = 16;
/// The byte that Ctrl-C produces. While [`Keyboard`] exists, the terminal delivers this byte instead of a
/// signal.
const CTRL_C: u8 = 3;
/// Terminal height if the terminal does not report one.
const DEFAULT_HEIGHT: usize = 24;
/// The width of tables and paragraphs.
const COLUMNS: usize = 80;

/// Escapes rows, and formats them under their headings. A line that exceeds 80 columns is cut.
pub(crate) fn table<const N: usize>(
    headings: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
) -> String {
    let cut = |line: &str| {
        if line.chars().count() > COLUMNS { format!("{line:.*}…", COLUMNS - 1) } else { line.to_owned() }
    };
    Vec::from_iter(whole_table(headings, rows).lines().map(cut)).join("\n")
}

/// Like [`table`], but cuts nothing, for names that a person passes to another command.
pub(crate) fn whole_table<const N: usize>(
    headings: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
) -> String {
    let rows = rows.into_iter().map(|row| row.map(escape));
    let rows = Vec::from_iter([headings.map(String::from)].into_iter().chain(rows));
    let widths: [usize; N] = std::array::from_fn(|column| {
        rows.iter().map(|row| row[column].chars().count()).max().unwrap_or_default().min(COLUMNS)
    });

    let line = |row: &[String; N]| {
        let line: String = row.iter().zip(widths).map(|(cell, width)| format!("{cell:<width$}  ")).collect();
        line.trim_end().to_owned()
    };
    Vec::from_iter(rows.iter().map(line)).join("\n")
}

/// Escapes a paragraph, and breaks it into lines of at most 80 columns.
pub(crate) fn wrap(text: &str) -> String {
    let mut lines = Vec::<String>::new();
    for word in escape(text).split_whitespace() {
        match lines.last_mut() {
            Some(line) if line.len() + 1 + word.len() <= COLUMNS => line.extend([" ", word]),
            Some(_) | None => lines.push(word.into()),
        }
    }
    lines.join("\n")
}

/// Shows on a terminal that work of unknown length is in progress, until the result is dropped.
pub(crate) fn spinner(work: &'static str) -> ProgressBar {
    let spinner = ProgressBar::new_spinner().with_message(work).with_finish(ProgressFinish::AndClear);
    spinner.enable_steady_tick(std::time::Duration::from_millis(100));
    spinner
}

/// A style of text, with its code in ECMA-48.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Colour {
    Faint = 2,
    Red = 31,
    Green = 32,
    Yellow = 33,
}

/// Wraps a text in the escape codes of a colour, unless the user has set `NO_COLOR`.
pub(crate) fn paint(colour: Colour, text: &str) -> String {
    let is_plain = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
    if is_plain || text.is_empty() { text.to_owned() } else { format!("\x1b[{}m{text}\x1b[0m", colour as u8) }
}

/// Text that stays at the bottom of the terminal. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct LiveText(ProgressBar);

impl LiveText {
    /// Returns `None` if standard output is not a terminal.
    pub(crate) fn open() -> Option<Self> {
        if !io::stdout().is_terminal() {
            return None;
        }

        let style =
            ProgressStyle::with_template("{msg}").unwrap_or_else(|_| ProgressStyle::default_spinner());
        let text = ProgressBar::with_draw_target(None, ProgressDrawTarget::stdout());
        Some(Self(text.with_style(style)))
    }

    pub(crate) fn show(&self, lines: &[String]) {
        self.0.set_message(lines.join("\n"));
    }

    /// Number of lines that fit on the terminal.
    pub(crate) fn height() -> usize {
        tcgetwinsize(io::stdout()).ok().map_or(DEFAULT_HEIGHT, |size| match size.ws_row {
            0 => DEFAULT_HEIGHT,
            rows => usize::from(rows),
        })
    }
}

/// Writes log lines to standard error, above the live text if there is one.
#[derive(Debug)]
pub(crate) struct LogWriter(pub(crate) Option<LiveText>);

impl Write for LogWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match &self.0 {
            Some(text) => text.0.suspend(|| io::stderr().write(bytes)),
            None => io::stderr().write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stderr().flush()
    }
}

/// A key press to which `quorate dev` reacts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Key {
    /// `1` to `9`.
    Node(u64),
    /// `q` or Ctrl-C.
    Quit,
}

impl Key {
    fn parse(byte: u8) -> Option<Self> {
        match byte {
            b'1'..=b'9' => Some(Self::Node(u64::from(byte - b'0'))),
            b'q' | b'Q' | CTRL_C => Some(Self::Quit),
            _ => None,
        }
    }
}

/// Standard input without line editing and echo. Dropping it restores the terminal, even during a panic.
pub(crate) struct Keyboard {
    original: Termios,
    keys: mpsc::Receiver<Key>,
}

impl Keyboard {
    /// Returns `None` if standard input is not a terminal, or belongs to another job of the shell.
    pub(crate) fn open() -> Option<Self> {
        // A background job that changed the terminal would be stopped by the system.
        if tcgetpgrp(io::stdin()).ok() != Some(getpgrp()) {
            return None;
        }

        let original = tcgetattr(io::stdin()).ok()?;
        let mut unbuffered = original.clone();
        // Without `ISIG`, no key ends or suspends the process before the terminal is restored.
        unbuffered.local_modes.remove(LocalModes::ICANON | LocalModes::ECHO | LocalModes::ISIG);
        unbuffered.special_codes[SpecialCodeIndex::VMIN] = 1;
        unbuffered.special_codes[SpecialCodeIndex::VTIME] = 0;
        tcsetattr(io::stdin(), OptionalActions::Now, &unbuffered).ok()?;

        let (pressed, keys) = mpsc::channel(MAX_PENDING_KEYS);
        // Read on a separate thread, because a pending read would keep the runtime from shutting down.
        std::thread::spawn(move || {
            let bytes = io::stdin().lock().bytes().map_while(Result::ok);
            for key in bytes.filter_map(Key::parse) {
                if pressed.blocking_send(key).is_err() {
                    return;
                }
            }
        });
        Some(Self { original, keys })
    }

    /// Waits for the next key. Never returns after the end of the input.
    pub(crate) async fn next(&mut self) -> Key {
        match self.keys.recv().await {
            Some(key) => key,
            None => std::future::pending().await,
        }
    }
}

impl Drop for Keyboard {
    fn drop(&mut self) {
        // A terminal that was closed needs no restoring.
        let _ = tcsetattr(io::stdin(), OptionalActions::Now, &self.original);
    }
}
