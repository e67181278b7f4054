//! `quorate metrics`: lists the metrics of a node.

use crate::cli::arguments::MetricsArgs;
use crate::cli::output::Format;
use quorate_node::http::PORT_METRICS;
use quorate_node::prometheus::{Metric, NODE_METRICS};
use quorate_server::SERVER_METRICS;
use serde_json::{Value, json};

/// Prints the name, type, label and meaning of each metric.
pub(crate) fn list_metrics(arguments: &MetricsArgs) {
    let metrics = rows(NODE_METRICS).chain(rows(PORT_METRICS)).chain(rows(SERVER_METRICS));
    match arguments.output.format {
        Format::Json => {
            let objects = metrics.map(|[name, kind, label, help]| {
json!({ "name": name, "type": kind, "label": label, "help": help })
});
            println!("{}", Value::from_iter(objects));
        }
        Format::Table => {
            for [name, kind, label, help] in metrics {
                println!("{name:<39} {kind:<9}  {label}\n    {help}");
            }
        }
    }
}

fn rows<T>(metrics: &[Metric<T>]) -> impl Iterator<Item = [&str; 4]> {
    metrics.iter().map(|metric| [metric.name, metric.kind(), metric.label, metric.help])
}
