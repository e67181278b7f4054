//! `quorate plan`: estimates the nodes, disks and network that a load needs.

mod estimate;
mod queueing;
mod sharding;
mod show;
mod sync_time;

use crate::cli::arguments::PlanArgs;
use crate::cli::error::BoxError;
use crate::cli::output::Format;
use estimate::{Estimate, Scaling};
use sharding::Sharding;
use show::{grouped, time};
use std::process::ExitCode;

/// Exit status if the load cannot be served in time.
const NOT_MET: u8 = 3;

const NOT_MODELLED: &str = "
Not modelled: bursts, slow phases of disks, snapshots, elections (no writes for
up to a second), and the size of the data. Test with your load before you rely
on this.";
const NOT_MODELLED_OF_SHARDS: &str = "
Not modelled: hot keys, bursts, snapshots, elections and moves. The default
times are those of the lock server: measure --write-time with your own state.";

/// Prints an estimate, as JSON or as a table with its formulas.
pub(crate) fn run(load: &PlanArgs) -> Result<ExitCode, BoxError> {
    let sync_time = match &load.measure {
        Some(directory) => sync_time::measure(directory).map_err(|error| {
            format!(
                "cannot measure syncs in {}: {error}; choose a directory that can be written",
                directory.display()
            )
        })?,
        None => load.sync_time,
    };

    let (json, text, is_met) = if load.shards {
        let plan = Sharding::new(load, sync_time);
        let text =
            format!("{}\n{}\n{NOT_MODELLED_OF_SHARDS}", plan.explain(), explain(&plan.estimate, &plan.load));
        (serde_json::to_string(&plan)?, text, plan.estimate.met)
    } else {
        let estimate = Estimate::new(load, sync_time);
        let nodes = format!(
            "nodes      {:<15}  2 * {} + 1, so that a majority is left",
            estimate.nodes, load.survive
        );
        let text = format!("{nodes}\n{}\n{NOT_MODELLED}", explain(&estimate, load));
        (serde_json::to_string(&estimate)?, text, estimate.met)
    };

    match load.output.format {
        Format::Json => println!("{json}"),
        Format::Table => println!("{text}"),
    }
    Ok(if is_met { ExitCode::SUCCESS } else { ExitCode::from(NOT_MET) })
}

/// The estimate for one node with its formulas, in lines of at most 80 columns.
fn explain(estimate: &Estimate, load: &PlanArgs) -> String {
    let Estimate { cores_per_node, busy_cores, p99, .. } = estimate;
    let rate = grouped(load.rate);
    let cores = format!("{cores_per_node} a node");
    let link = estimate.link_mbit.map_or("-".to_owned(), |link| format!("{} Mbit/s", grouped(link.into())));
    let clients = format!("{} or more", grouped(estimate.requests_in_flight.ceil()));
    let sent = grouped(estimate.sent_mbit.ceil());
    let written = grouped((load.rate * load.writes * load.value_bytes as f64 / 1e6).ceil());
    let waiting = 100.0 * estimate.waiting_probability;
    let [service_time, mean_latency, longest_sync] =
        [estimate.service_time, estimate.mean_latency, estimate.longest_sync.max(0.0)].map(time);
    let [total, processor, network, disk, sync_time] =
        [p99.total, p99.processor, p99.network, p99.disk, p99.disk / 2.0].map(time);
    let target = time(load.p99.as_secs_f64());

    let mut text = format!(
        "\
cores      {cores:<15}  {busy_cores:.1} busy = {rate}/s * {service_time}
disks      1 a node         {written} MB/s of values; sync within {longest_sync}
network    {link:<15}  {sent} Mbit/s of values from a leader
clients    {clients:<15}  Little: {rate}/s * {mean_latency}

p99        {total:<15}  of {target} that you accept
  cores    {processor:<15}  M/M/{cores_per_node}: {waiting:.0} % of the requests wait (Erlang C)
  network  {network:<15}  round trip between the nodes
  disk     {disk:<15}  2 * {sync_time}: the sync in progress, and the next
"
    );

    if let Some(Scaling { peak_rate, peak_clients, clients }) = &estimate.measured {
        let peak_rate = grouped(*peak_rate) + "/s";
        let clients_at_peak = peak_clients.map_or("limit for any number of clients".to_owned(), |clients| {
            format!("peak, with {} clients", grouped(clients))
        });
        text += &format!("\nmeasured   {peak_rate:<15}  {clients_at_peak} (scalability law)\n");
        if let Some(clients) = clients {
            let rate = rate + "/s";
            let latency = time(clients / load.rate);
            let clients = grouped(*clients);
            text += &format!("           {rate:<15}  with {clients} clients, {latency} each (Little)\n");
        }
    }

    let problems: String = estimate.problems.iter().map(|problem| format!("\nnot met: {problem}")).collect();
    text + if estimate.met { "\nThis load can be served." } else { &problems }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::arguments::{Arguments, Command};
    use clap::Parser;

    fn load(arguments: &str) -> PlanArgs {
        let words = ["quorate", "plan"].into_iter().chain(arguments.split_whitespace());
        match Arguments::try_parse_from(words).expect("a valid command line").command {
            Command::Plan(load) => load,
            other => panic!("{other:?}"),
        }
    }

    fn estimate(arguments: &str) -> Estimate {
        let load = load(arguments);
        let estimate = Estimate::new(&load, load.sync_time);
        let text = explain(&estimate, &load);
        assert!(text.lines().all(|line| line.len() <= 80), "{text}");
        assert_eq!(estimate.met, text.ends_with("This load can be served."));
        estimate
    }

    #[test]
    fn estimate_follows_the_formulas() {
        let times = "--round-trip 400us --sync-time 200us --write-time 40us --read-time 20us";
        let estimate = estimate(&format!("--rate 20000 --writes 0.5 --p99 5ms --survive 2 {times}"));
        assert!(estimate.met);
        assert_eq!((estimate.nodes, estimate.cores_per_node), (5, 1));
        let close =
            |found: f64, expected: f64| assert!((found / expected - 1.0).abs() < 1e-3, "{found} {expected}");
        close(estimate.busy_cores, 0.6);
        // M/M/1: the mean is 30 us / 0.4, and the 99th percentile ln(100) times as much.
        close(estimate.p99.processor, 75e-6 * 100_f64.ln());
        close(estimate.p99.total, 75e-6 * 100_f64.ln() + 400e-6 + 400e-6);
        close(estimate.requests_in_flight, 20_000.0 * (75e-6 + 400e-6 + 150e-6));
        // Each value goes to four followers, or to a client.
        close(estimate.sent_mbit, 20_000.0 * 2.5 * 256.0 * 8.0 / 1e6);
    }

    #[test]
    fn load_that_cannot_be_served_gets_a_remedy() {
        let sdm91 = "1=64.9,18=995.9,36=1652.4,72=1853.2,108=1828.9,144=1775,216=1702.2";
        for (arguments, remedy) in [
            ("--rate 100 --writes 1 --p99 5ms --sync-time 10ms", "use disks that sync within 2."),
            (
                "--rate 100 --writes 1 --p99 5ms --round-trip 80ms",
                "move the nodes closer together, or allow 8",
            ),
            ("--rate 9999999 --writes 0 --p99 1s", "no node has"),
            ("--rate 500000 --writes 0 --p99 1s --value-bytes 500000", "no link is fast enough"),
            ("--rate 100000 --writes 1 --p99 1s", "above 62,000 writes/s, measure"),
            (&format!("--rate 2000 --writes 0 --p99 1s --measured {sdm91}"), "the measured peak is 1,8"),
            (&format!("--rate 1500 --writes 0 --p99 5ms --measured {sdm91}"), "the measured cluster takes 2"),
        ] {
            let estimate = estimate(arguments);
            assert!(
                !estimate.met && estimate.problems.iter().any(|problem| problem.contains(remedy)),
                "{estimate:#?}"
            );
        }
    }

    #[test]
    fn shards_are_planned_only_if_three_hosts_do_not_suffice() {
        let plan = |arguments| {
            let load = load(&format!("--shards --writes 1 --p99 1s {arguments}"));
            let plan = Sharding::new(&load, load.sync_time);
            assert!(plan.explain().lines().all(|line| line.len() <= 80));
            (plan.hosts, plan.shards, plan.estimate.met)
        };

        assert_eq!(plan("--rate 1000"), (3, 1, true));
        assert_eq!(plan("--rate 1000 --state-gib 48"), (9, 3, true));
        assert_eq!(plan("--rate 120000 --cores 64"), (6, 2, true));
        assert_eq!(plan("--rate 120000 --cores 1"), (15, 5, false));
    }

    #[test]
    fn extreme_loads_fit_80_columns() {
        let slow = "--round-trip 59m59s --sync-time 59m59s --write-time 10ms --read-time 10ms";
        for arguments in [
            "--rate 0.001 --writes 0 --p99 1us --survive 0 --value-bytes 0".to_owned(),
            format!("--rate 9999999 --writes 0.5 --p99 1h --survive 4 --value-bytes 524288 {slow}"),
        ] {
            estimate(&arguments);
        }
    }

    #[test]
    fn absurd_numbers_are_refused_with_a_valid_example() {
        for (arguments, says) in [
            ("--rate -5 --writes 0.3 --p99 5ms", "such as 20000"),
            ("--rate nan --writes 0.3 --p99 5ms", "such as 20000"),
            ("--rate 5 --writes 30 --p99 5ms", "such as 0.3"),
            ("--rate 5 --writes 0.3 --p99 -5ms", "such as 5ms"),
            ("--rate 5 --writes 0.3 --p99 5", "such as 5ms"),
            ("--rate 5 --writes 0.3 --p99 5ms --survive 5", "0..=4"),
            ("--rate 5 --writes 0.3 --p99 5ms --measured 1=2,2=3", "the fit needs 6"),
        ] {
            let words = ["quorate", "plan"].into_iter().chain(arguments.split_whitespace());
            let error = Arguments::try_parse_from(words).expect_err(arguments).to_string();
            assert!(error.contains(says), "{error}");
        }
    }
}
