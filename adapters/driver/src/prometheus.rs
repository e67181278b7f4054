//! Describes metrics for `prometheus-client`, and defines the ones that every node has.

use std::fmt;

use prometheus_client::encoding::{DescriptorEncoder, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::MetricType::{Counter, Gauge, Histogram};

use crate::monitoring::{Counters, Durations};

/// A metric whose values are read from an observation of the type `T`.
#[derive(Debug)]
pub struct Metric<T> {
    /// Name in Prometheus.
    pub name: &'static str,
    /// Name of the label, or empty if the metric has none.
    pub label: &'static str,
    /// The text of its `# HELP` line.
    pub help: &'static str,
    kind: MetricType,
    read: fn(&T) -> Samples,
}

/// The samples of a metric, each paired with the value of the label.
pub type Samples = Vec<(String, Sample)>;

/// A value of a metric.
#[derive(Clone, Copy, Debug)]
#[allow(clippy::large_enum_variant, reason = "there are few, and only during a scrape")]
pub enum Sample {
    /// The value of a counter or a gauge.
    Number(f64),
    /// The buckets of a histogram.
    Durations(Durations),
}

/// An observation of the figures that every node has.
#[derive(Clone, Debug, Default)]
pub struct NodeFigures {
    /// For each group: its ID, whether this node leads it, and the number of committed entries that are not
    /// applied yet.
    pub groups: Vec<(u64, bool, u64)>,
    /// Changes of the leaders of all groups.
    pub leader_changes: u64,
    /// The result of [`Handle::counters`](crate::Handle::counters).
    pub counters: Counters,
    /// The durations of commands.
    pub commits: Durations,
    /// The durations of syncs.
    pub syncs: Durations,
    /// The size and the free space of the disk in bytes, and whether it is almost full.
    pub disk: Option<(u64, u64, bool)>,
    /// Unix time in seconds at which the certificate expires.
    pub certificate_expires_at: Option<u64>,
}

#[allow(missing_docs, reason = "each has its help")]
impl<T: AsRef<NodeFigures>> Metric<T> {
    pub const LEADER: Self = Self::new(
        "quorate_group_leader",
        "group",
        Gauge,
        "1 if this node leads the group, 0 if not.",
        |all| groups(all.as_ref(), |(_, leads, _)| leads.into()),
    );
    pub const LEADER_CHANGES: Self = Self::new(
        "quorate_leader_changes_total",
        "",
        Counter,
        "Changes of the leaders of all groups, as this node has seen them.",
        |all| one(all.as_ref().leader_changes),
    );
    pub const APPLY_LAG: Self = Self::new(
        "quorate_apply_lag_entries",
        "group",
        Gauge,
        "Committed log entries that this node has not applied yet.",
        |all| groups(all.as_ref(), |(.., lag)| lag),
    );
    pub const COMMIT: Self = Self::new(
        "quorate_commit_seconds",
        "",
        Histogram,
        "Time from the submission of a command or transaction until it is durable on a majority and \
         applied.",
        |all| histogram(all.as_ref().commits),
    );
    pub const DISK_SYNC: Self = Self::new(
        "quorate_disk_sync_seconds",
        "",
        Histogram,
        "Time of a sync, which also writes the records.",
        |all| histogram(all.as_ref().syncs),
    );
    pub const DISK_WRITTEN: Self = Self::new(
        "quorate_disk_written_bytes_total",
        "",
        Counter,
        "Bytes of durable log records, without snapshots.",
        |all| one(all.as_ref().counters.record_bytes),
    );
    pub const DISK_FREE: Self = Self::new(
        "quorate_disk_free_bytes",
        "",
        Gauge,
        "Free space on the disk of the data directory.",
        |all| optional(all.as_ref().disk.map(|(_, free, _)| free)),
    );
    pub const DISK_SIZE: Self =
        Self::new("quorate_disk_size_bytes", "", Gauge, "Size of this disk.", |all| {
            optional(all.as_ref().disk.map(|(size, ..)| size))
        });
    pub const DISK_ALMOST_FULL: Self = Self::new(
        "quorate_disk_almost_full",
        "",
        Gauge,
        "1 if the next snapshots may not fit on this disk, 0 if they do.",
        |all| optional(all.as_ref().disk.map(|(.., is_full)| is_full.into())),
    );
    pub const SENT: Self =
        Self::new("quorate_peer_sent_bytes_total", "", Counter, "Bytes sent to other nodes.", |all| {
            one(all.as_ref().counters.bytes_out)
        });
    pub const RECEIVED: Self = Self::new(
        "quorate_peer_received_bytes_total",
        "",
        Counter,
        "Bytes received from other nodes.",
        |all| one(all.as_ref().counters.bytes_in),
    );
    pub const CERTIFICATE_EXPIRY: Self = Self::new(
        "quorate_certificate_expiry_timestamp_seconds",
        "",
        Gauge,
        "Unix time from which the certificate of this node is not valid any more.",
        |all| optional(all.as_ref().certificate_expires_at),
    );
}

impl<T> Metric<T> {
    /// Describes a metric. `read` takes its values from an observation, at each scrape.
    pub const fn new(
        name: &'static str,
        label: &'static str,
        kind: MetricType,
        help: &'static str,
        read: fn(&T) -> Samples,
    ) -> Self {
        Self { name, label, help, kind, read }
    }

    /// `counter`, `gauge` or `histogram`.
    #[must_use]
    pub fn kind(&self) -> &str {
        self.kind.as_str()
    }

    /// Encodes the values of this metric in an observation.
    ///
    /// # Errors
    /// The encoder fails.
    pub fn encode(&self, observation: &T, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        // The encoder appends the suffix of counters.
        let name = self.name.strip_suffix("_total").unwrap_or(self.name);
        let mut encoder = encoder.encode_descriptor(name, self.help, None, self.kind)?;

        for (label_value, sample) in (self.read)(observation) {
            if self.label.is_empty() {
                sample.encode(self.kind, &mut encoder)?;
            } else {
                let labels = [(self.label, label_value)];
                sample.encode(self.kind, &mut encoder.encode_family(&labels)?)?;
            }
        }
        Ok(())
    }
}

impl Sample {
    fn encode(&self, kind: MetricType, encoder: &mut MetricEncoder<'_>) -> fmt::Result {
        match self {
            Self::Number(value) if matches!(kind, Counter) => {
                encoder.encode_counter::<NoLabelSet, _, f64>(value, None)
            }
            Self::Number(value) => encoder.encode_gauge(value),
            Self::Durations(Durations { counts, sum }) => {
                let limit = |bucket| Durations::limit(bucket).map_or(f64::MAX, |limit| limit.as_secs_f64());
                let buckets: Vec<_> =
                    counts.iter().enumerate().map(|(bucket, count)| (limit(bucket), *count)).collect();
                encoder.encode_histogram::<NoLabelSet>(sum.as_secs_f64(), counts.iter().sum(), &buckets, None)
            }
        }
    }
}

/// The samples of a metric that has a single value and no label.
#[must_use]
pub fn one(value: u64) -> Samples {
    optional(Some(value))
}

/// The samples of a metric without a label: one sample, or none if the value is unknown.
fn optional(value: Option<u64>) -> Samples {
    value.into_iter().map(|value| (String::new(), Sample::Number(value as f64))).collect()
}

fn histogram(durations: Durations) -> Samples {
    vec![(String::new(), Sample::Durations(durations))]
}

/// One sample for each group, labelled with the group's ID. `read` selects the value.
fn groups(figures: &NodeFigures, read: fn((u64, bool, u64)) -> u64) -> Samples {
    figures.groups.iter().map(|group| (group.0.to_string(), Sample::Number(read(*group) as f64))).collect()
}
