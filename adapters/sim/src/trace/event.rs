//! The events of a trace, as values, as JSON and as text.

use serde::{Deserialize, Serialize};
use std::fmt;
use std::io::{self, BufRead, Write};

/// The version of the JSON form of [`TraceEvent`].
pub const TRACE_VERSION: u32 = 1;

/// One thing that happened. `Display` makes a line of it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TraceEvent {
    /// The step of the run. A step may have several events.
    pub step: u64,
    /// The simulated time in microseconds.
    pub micros: u64,
    /// The node, from 1, or 0 for the whole world.
    pub node: u8,
    /// In JSON, the variant is the field `kind`, and its fields stand beside the others.
    #[serde(flatten)]
    pub what: Happening,
}

/// The kinds of events. A `text` is a shortened `Debug` text, and a `name` is its innermost variant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "lowercase")]
#[allow(missing_docs, reason = "the variants describe their fields")]
#[non_exhaustive]
pub enum Happening {
    /// The node starts from its disk.
    Start,
    /// It crashes, and loses this many records.
    Crash { lost: usize },
    /// Its process stops for a while.
    Pause,
    /// Its process continues.
    Resume,
    /// Its timer expires.
    Wake,
    /// It gets the request with this number, and accepts it or gives the reason for a `refusal`.
    Request { number: u64, name: String, text: String, refusal: Option<String> },
    /// It sends the frame with this number. The `fate` is `delivered`, `held`, `lost`, `cut`, `duplicated`,
    /// `damaged` or `misdelivered`.
    Send { frame: u32, to: u8, name: String, text: String, fate: String },
    /// It handles a frame.
    Receive { frame: u32 },
    /// A frame for it is discarded.
    Drop { frame: u32, reason: String },
    /// It writes a record.
    Save { text: String },
    /// This many of its records become durable.
    Durable { count: usize },
    /// It tells its application something. `ends` is the number of the request whose ticket it names.
    Event { name: String, text: String, ends: Option<u64> },
    /// These links are cut from now on, each as sender and receiver.
    Links { cut: Vec<(u8, u8)> },
    /// A fault begins, or a script acts.
    Fault { text: String },
    /// The label of the node, and its fields that have changed. A field without a text is gone.
    State { label: String, fields: Vec<(String, Option<String>)> },
    /// A client, or another [actor](crate::Workload::actors), has a new label.
    Actor { name: String, label: String },
    /// An invariant is violated, and the run ends.
    Violation { invariant: String, text: String },
}

impl fmt::Display for TraceEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {:>3}.{:06} ", self.step, self.micros / 1_000_000, self.micros % 1_000_000)?;
        if self.node > 0 {
            write!(f, "n{} ", self.node)?;
        }
        match &self.what {
            Happening::Start => write!(f, "starts"),
            Happening::Crash { lost } => write!(f, "crashes and loses {lost} records"),
            Happening::Pause => write!(f, "is paused"),
            Happening::Resume => write!(f, "resumes"),
            Happening::Wake => write!(f, "wakes"),
            Happening::Request { text, refusal: None, .. } => write!(f, "accepts {text}"),
            Happening::Request { text, refusal: Some(reason), .. } => write!(f, "refuses {text}: {reason}"),
            Happening::Send { frame, to, text, fate, .. } => write!(f, "-> n{to} #{frame} {fate}: {text}"),
            Happening::Receive { frame } => write!(f, "receives #{frame}"),
            Happening::Drop { frame, reason } => write!(f, "does not get #{frame}: {reason}"),
            Happening::Save { text } => write!(f, "saves {text}"),
            Happening::Durable { count } => write!(f, "has synced {count} records"),
            Happening::Event { text, .. } => write!(f, "notifies: {text}"),
            Happening::Links { cut } => write!(f, "cut links: {cut:?}"),
            Happening::Fault { text } => write!(f, "fault: {text}"),
            Happening::State { label, fields } => {
                write!(f, "state {label}")?;
                fields
                    .iter()
                    .try_for_each(|(name, text)| write!(f, "; {name} = {}", text.as_deref().unwrap_or("-")))
            }
            Happening::Actor { name, label } => write!(f, "{name}: {label}"),
            Happening::Violation { invariant, text } => write!(f, "violates \"{invariant}\": {text}"),
        }
    }
}

#[derive(Serialize, Deserialize)]
struct Header {
    version: u32,
}

/// Writes one JSON object a line: the version, and then each event.
///
/// # Errors
/// Those of the writer.
pub fn write_trace(events: &[TraceEvent], mut to: impl Write) -> io::Result<()> {
    writeln!(to, "{}", serde_json::to_string(&Header { version: TRACE_VERSION })?)?;
    events.iter().try_for_each(|event| writeln!(to, "{}", serde_json::to_string(event)?))?;
    to.flush()
}

/// Reads what [`write_trace`] has written.
///
/// # Errors
/// The trace has another version, or a line is damaged.
pub fn read_trace(from: impl BufRead) -> io::Result<Vec<TraceEvent>> {
    let mut lines = from.lines();
    let header = serde_json::from_str::<Header>(&lines.next().transpose()?.unwrap_or_default());
    let problem = match header {
        Ok(Header { version: TRACE_VERSION }) => None,
        Ok(Header { version }) => {
            Some(format!("it has version {version}, and this program reads {TRACE_VERSION}"))
        }
        Err(_) => Some("it is no trace in JSON".into()),
    };
    if let Some(problem) = problem {
        return Err(io::Error::other(format!("{problem}: run its seed again with --trace FILE.jsonl")));
    }
    let read = |(line, number): (io::Result<String>, u64)| {
        serde_json::from_str(&line?)
            .map_err(|error| io::Error::other(format!("line {number} is damaged: {error}")))
    };
    lines.zip(2..).map(read).collect()
}
