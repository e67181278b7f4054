//! What happened in a run: a hash to compare runs, and typed events for text, pages and pictures.

mod digest;
mod event;
mod recorder;
mod value;
mod view;

pub use digest::{Trace, hash_snapshot};
pub use event::{Happening, TRACE_VERSION, TraceEvent, read_trace, write_trace};
pub use recorder::Recorder;
pub use value::Value;
pub use view::NodeView;
