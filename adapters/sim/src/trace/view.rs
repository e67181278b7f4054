//! What a report shows of a node.

use super::Value;
use std::fmt::Debug;

/// A label and fields, from [`Workload::view`](crate::Workload::view).
///
/// ```
/// let view = quorate_sim::NodeView::labelled("Leader t2").field("commit", &7);
/// assert_eq!(view.fields(), [("commit".into(), "7".into())]);
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeView {
    pub(super) label: String,
    pub(super) fields: Vec<(String, String)>,
}

impl NodeView {
    /// Labels the lane of the node. The first word selects the colour.
    pub fn labelled(label: impl Into<String>) -> Self {
        Self { label: label.into(), fields: Vec::new() }
    }

    /// Replaces the label.
    #[must_use]
    pub fn with_label(self, label: impl Into<String>) -> Self {
        Self { label: label.into(), ..self }
    }

    /// Adds one row to the table of states. A list of log positions is drawn as cells, coloured by term.
    #[must_use]
    pub fn field(mut self, name: impl Into<String>, value: &impl Debug) -> Self {
        self.fields.push((name.into(), Value::parse(&format!("{value:?}")).short()));
        self
    }

    /// Adds a row for each part of a value, named `path.part`. If there are fields without a dot, the page
    /// shows these rows only on request.
    #[must_use]
    pub fn parts(mut self, path: &str, value: &impl Debug) -> Self {
        Value::parse(&format!("{value:?}")).sorted().flatten(path, &mut self.fields);
        self
    }

    /// The text on the lane of the node. It is empty by default.
    #[must_use]
    pub fn label(&self) -> &str {
        &self.label
    }

    /// The rows so far, as names and texts.
    #[must_use]
    pub fn fields(&self) -> &[(String, String)] {
        &self.fields
    }
}
