//! `quorate metrics`: lists the metrics of a node.

use crate::cli::arguments::{MetricsArgs, Output};
use quorate_server::METRICS;
use serde_json::json;

/// Prints the name, type, label and meaning of each metric.
pub(crate) fn list_metrics(arguments: &MetricsArgs) {
    match arguments.output {
        Some(Output::Json) => {
            let metric = |metric: &quorate_driver::prometheus::Metric<_>| {
                let kind = metric.kind();
                json!({ "name": metric.name, "type": kind, "label": metric.label, "help": metric.help })
            };
            println!("{}", json!(METRICS.iter().map(metric).collect::<Vec<_>>()));
        }
        None => {
            for metric in METRICS {
                println!("{:<39} {:<9}  {}\n    {}", metric.name, metric.kind(), metric.label, metric.help);
            }
        }
    }
}
