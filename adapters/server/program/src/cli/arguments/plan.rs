//! Arguments of `quorate plan`.

use super::Output;
use crate::cli::input::{duration, path, size};
use crate::cli::scalability::{Scalability, fit_measurements};
use bytesize::Unit;
use clap::Args;
use std::path::PathBuf;
use std::time::Duration;

/// Number of failures that the largest cluster survives.
const MAX_SURVIVED: i64 = (quorate_frontend::MAX_MEMBERS as i64 - 1) / 2;

#[derive(Clone, Debug, Args)]
pub(crate) struct PlanArgs {
    /// Throughput in requests per second.
    #[arg(long, value_parser = rate, allow_hyphen_values = true, value_name = "NUMBER")]
    pub(crate) rate: f64,
    /// Fraction of the requests that write, from 0 to 1.
    #[arg(long, value_parser = part, allow_hyphen_values = true, value_name = "PART")]
    pub(crate) writes: f64,
    /// Target p99 latency.
    #[arg(long, value_parser = positive_duration, allow_hyphen_values = true, value_name = "DURATION")]
    pub(crate) p99: Duration,
    /// Number of simultaneous node failures to tolerate.
    #[arg(long, default_value_t = 1)]
    #[arg(value_parser = clap::value_parser!(u16).range(0..=MAX_SURVIVED), allow_hyphen_values = true)]
    pub(crate) survive: u16,
    /// Mean size of a value, in bytes or with a unit.
    #[arg(long, default_value = "256", value_name = "SIZE")]
    #[arg(value_parser = |text: &str| size(text, Unit::Byte, 0..=512 << 10))]
    pub(crate) value_bytes: u64,
    /// Round-trip time between two nodes. `ping` shows it.
    #[arg(long, default_value = "500us", value_parser = positive_duration, value_name = "DURATION")]
    pub(crate) round_trip: Duration,
    /// p99 fsync latency of the disks.
    #[arg(long, default_value = "320us", value_parser = positive_duration, value_name = "DURATION")]
    pub(crate) sync_time: Duration,
    /// Measure the fsync latency in this directory.
    #[arg(long, value_parser = path(), value_name = "DIR", conflicts_with = "sync_time")]
    pub(crate) measure: Option<PathBuf>,
    /// CPU time of a write on a leader that serves it.
    #[arg(long, default_value = "65us", value_parser = core_time, value_name = "DURATION")]
    pub(crate) write_time: Duration,
    /// CPU time of a read on a leader that serves it.
    #[arg(long, default_value = "35us", value_parser = core_time, value_name = "DURATION")]
    pub(crate) read_time: Duration,
    /// Measured throughput for different numbers of clients, at least six: a CSV file, or a list.
    ///
    /// The file has the columns `clients` and `rate`, in this order unless a heading names them. A rate
    /// counts requests per second.
    ///
    /// The universal scalability law is fitted to these values, to estimate the peak throughput.
    #[arg(long, value_parser = fit_measurements, value_name = "FILE|CLIENTS=RATE,...")]
    pub(crate) measured: Option<Scalability>,
    /// Plan `Shards` of the library: the hosts and the shards that the workload needs.
    #[arg(long, conflicts_with = "survive")]
    pub(crate) shards: bool,
    /// With --shards: the cores of a host.
    #[arg(long, default_value_t = 8, requires = "shards")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=64))]
    pub(crate) cores: u32,
    /// With --shards: the size of the whole state, in GiB or with a unit.
    #[arg(long = "state-gib", default_value = "0", requires = "shards", value_name = "SIZE")]
    #[arg(value_parser = |text: &str| size(text, Unit::GibiByte, 0..=1 << 62))]
    pub(crate) state_bytes: u64,
    /// With --shards: the state that one host can hold, in its memory or on its disk.
    #[arg(long = "host-gib", default_value = "16", requires = "shards", value_name = "SIZE")]
    #[arg(value_parser = |text: &str| size(text, Unit::GibiByte, 1 << 20..=1 << 62))]
    pub(crate) host_bytes: u64,
    #[command(flatten)]
    pub(crate) output: Output,
}

fn rate(number: &str) -> Result<f64, String> {
    match number.parse() {
        Ok(rate) if rate > 0.0 && rate <= 1e7 => Ok(rate),
        Ok(_) | Err(_) => Err("give requests a second, above 0 and up to 10000000, such as 20000".to_owned()),
    }
}

fn part(number: &str) -> Result<f64, String> {
    match number.parse() {
        Ok(part @ 0.0..=1.0) => Ok(part),
        Ok(_) | Err(_) => Err("give a part from 0 (reads only) to 1 (writes only), such as 0.3".to_owned()),
    }
}

pub(super) fn positive_duration(text: &str) -> Result<Duration, String> {
    const ADVICE: &str = "give a duration above 0 and up to 1h, such as 5ms or 300us";
    match duration(text) {
        Ok(duration) if duration > Duration::ZERO && duration <= Duration::from_hours(1) => Ok(duration),
        Ok(_) => Err(ADVICE.to_owned()),
        Err(error) => Err(format!("{error}; {ADVICE}")),
    }
}

fn core_time(duration: &str) -> Result<Duration, String> {
    let duration = positive_duration(duration)?;
    if duration > Duration::from_millis(10) {
        return Err("a request takes less than 10ms of a core".to_owned());
    }
    Ok(duration)
}
