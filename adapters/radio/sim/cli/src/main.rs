//! Runs simulated boards: under faults, or to measure them.

use clap::{Args, Parser, Subcommand, ValueEnum};
use indicatif::ProgressIterator;
use quorate_embassy::{Config, DutyCycle};
use quorate_radio_sim::Conditions;
use quorate_radio_sim_cli::figures::{self, Figures};
use quorate_radio_sim_cli::{crowd, faults, recovery, updates};
use serde_json::{Value, json};
use std::io::Write;
use std::process::ExitCode;
use std::time::Duration;

const ONE_PERCENT: DutyCycle = DutyCycle { permille: 10, period: Duration::from_secs(3600) };

/// Simulated boards on one radio channel, which run the tasks of quorate-embassy in virtual time.
#[derive(Parser)]
#[command(name = "quorate-radio-sim", version)]
struct Options {
    #[command(subcommand)]
    command: Command,
    /// Output format.
    #[arg(short, long, global = true, value_enum, default_value_t = Output::Text)]
    output: Output,
}

#[derive(Subcommand)]
enum Command {
    /// Boards share a lock or count, while they are jammed, reset, erased and replaced. Others are updated,
    /// catch up on a busy channel, or serve a crowd under attack. Exits with 1 if an invariant breaks.
    Run {
        #[command(flatten)]
        boards: Boards,
        /// The first seed.
        #[arg(long, default_value_t = 0)]
        seed: u64,
        /// Number of seeds. The faults of a single one are listed.
        #[arg(long, default_value_t = 1)]
        seeds: u32,
    },
    /// Measures the times of locks and elections, airtime, and how long a receiver is on. The boards have a
    /// key, as in the templates.
    Measure {
        #[command(flatten)]
        boards: Boards,
        /// Lets idle followers sleep between heartbeats at this interval.
        #[arg(long, value_name = "MILLISECONDS", value_parser = clap::value_parser!(u64).range(1..=2_000))]
        sleep: Option<u64>,
        /// Uses LoRa at 125 kHz with a duty cycle of 1 %, instead of 802.15.4.
        #[arg(long, value_name = "SPREADING_FACTOR", value_parser = clap::value_parser!(u8).range(7..=12))]
        lora: Option<u8>,
        /// Number of runs.
        #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
        seeds: u32,
    },
    /// Measures how soon three voters have a new leader among busy clients, without loss. Exits with 1 above
    /// 2 s.
    Crowd {
        /// Number of clients.
        #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u8).range(..=250))]
        clients: u8,
        /// Number of runs.
        #[arg(long, default_value_t = 100)]
        seeds: u32,
    },
    /// Measures how soon a spare votes, while all boards compete for a lock. Exits with 1 if one never does.
    Replace {
        #[command(flatten)]
        boards: Boards,
        /// Uses LoRa at 125 kHz with a duty cycle of 1 %. All boards then send commands without a pause.
        #[arg(long, value_name = "SPREADING_FACTOR", value_parser = clap::value_parser!(u8).range(7..=12))]
        lora: Option<u8>,
        /// Number of runs.
        #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
        seeds: u32,
    },
    /// Restarts all voters but one 0.4 s apart, and measures how soon each has had the reply to a command.
    /// Exits with 1 if one gets none.
    Restart {
        #[command(flatten)]
        boards: Boards,
        /// Number of runs.
        #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
        seeds: u32,
    },
    /// Measures how fast flash wears in two days with a command each minute, and computes its life at 10,000
    /// cycles.
    Wear,
}

#[derive(Args)]
struct Boards {
    /// Number of voters.
    #[arg(long, value_enum, default_value_t = Voters::Three)]
    voters: Voters,
    /// Frames lost at each receiver, in percent.
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u8).range(0..=60))]
    loss: u8,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Voters {
    #[value(name = "3")]
    Three,
    #[value(name = "7")]
    Seven,
}

#[derive(Clone, Copy, ValueEnum)]
enum Output {
    Text,
    Json,
}

/// A result for people and for programs.
#[derive(Default)]
struct Report {
    lines: Vec<String>,
    rows: Vec<Value>,
    has_failed: bool,
}

fn main() -> ExitCode {
    let options = Options::parse();
    let report = match options.command {
        Command::Run { boards, seed, seeds } => run(&boards, seed, seeds),
        Command::Measure { boards, sleep, lora, seeds } => {
            measure(&boards, sleep.map(Duration::from_millis), lora, seeds)
        }
        Command::Crowd { clients, seeds } => fail_over(clients, seeds),
        Command::Replace { boards, lora, seeds } => replace(&boards, lora, seeds),
        Command::Restart { boards, seeds } => restart(&boards, seeds),
        Command::Wear => wear(),
    };
    let text = match options.output {
        Output::Text => report.lines.join("\n"),
        Output::Json => Value::from(report.rows).to_string(),
    };
    // A closed pipe is no failure.
    let _ = writeln!(std::io::stdout(), "{text}");
    if report.has_failed { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}

fn run(boards: &Boards, first: u64, seeds: u32) -> Report {
    let run = if boards.voters == Voters::Three { faults::run::<4> } else { faults::run::<8> };
    let register =
        if boards.voters == Voters::Three { faults::register::run::<3> } else { faults::register::run::<7> };
    let update = if boards.voters == Voters::Three { updates::run::<3> } else { updates::run::<7> };
    let (mut report, mut failed) = (Report::default(), 0);
    for seed in (0..seeds).progress().map(|count| first.wrapping_add(count.into())) {
        let loss = f64::from(boards.loss) / 100.0;
        let mut history = run(loss, seed);
        history.violation = history.violation.or_else(|| {
            update(loss, seed).err().map(|it| format!("{}\n{}", it.message, it.steps.join("\n")))
        });
        // Its limits of time hold up to this loss.
        if boards.voters == Voters::Three && boards.loss <= 20 {
            history.violation = history.violation.or_else(|| Some(crowd::run(loss, seed).err()?.message));
        }
        if boards.loss <= 20 {
            history.violation = history
                .violation
                .or_else(|| register(loss, seed).violation.map(|it| format!("register: {it}")));
        }
        let (results, leaders) = (history.results.len(), history.leaders.len());
        if seeds == 1 {
            report.lines.extend(
                history.faults.iter().map(|(at, fault)| format!("{:6.1} s  {fault}", at.as_secs_f64())),
            );
            let what = if seed.is_multiple_of(2) { "grants of the lock" } else { "commands" };
            report.lines.push(format!(
                "{results} {what} under {leaders} leaders, with {} % of all frames lost",
                boards.loss
            ));
        }
        report.lines.extend(history.violation.iter().map(|violation| format!("seed {seed}: {violation}")));
        failed += u32::from(history.violation.is_some());
        report.rows.push(
            json!({ "seed": seed, "results": results, "leaders": leaders, "violation": history.violation }),
        );
    }
    report.lines.push(format!("{} passed, {failed} failed", seeds - failed));
    Report { has_failed: failed > 0, ..report }
}

fn measure(boards: &Boards, sleep: Option<Duration>, lora: Option<u8>, seeds: u32) -> Report {
    type Figure = fn(&Figures) -> Duration;
    const FIGURES: [(&str, Figure); 9] = [
        ("heartbeat interval", |run| run.heartbeat),
        ("first leader", |run| run.first_leader),
        ("command of a client", |run| run.command),
        ("lock for a client", |run| run.lock),
        ("lock for a follower", |run| run.follower_lock),
        ("new leader after a crash", |run| run.failover),
        ("airtime of a command", |run| run.command_airtime),
        ("airtime of an idle second", |run| run.idle_airtime),
        ("receiver on in an idle second", |run| run.receiver),
    ];
    let measure = if boards.voters == Voters::Three { figures::measure::<3> } else { figures::measure::<7> };
    let channel = lora.map_or_else(Conditions::default, Conditions::lora);
    // The figures are those of the radio, whatever the chip.
    let conditions =
        Conditions { loss: f64::from(boards.loss) / 100.0, processing: Duration::ZERO, ..channel };
    let run = |seed: u32| {
        measure(conditions.clone(), seed.into(), |config: &mut Config| {
            config.sleep_interval = sleep;
            if lora.is_some() {
                config.duty_cycle = ONE_PERCENT;
            }
        })
    };
    let runs: Vec<_> = (0..seeds).progress().filter_map(run).collect();

    let mut report = Report { has_failed: runs.len() < seeds as usize, ..Report::default() };
    report
        .lines
        .push(format!("{:<32}{:>12}{:>12}{:>12}{:>12}", "milliseconds", "mean", "median", "p95", "max"));
    for (name, figure) in FIGURES.into_iter().filter(|_| !runs.is_empty()) {
        let mut millis: Vec<f64> = runs.iter().map(|run| figure(run).as_secs_f64() * 1_000.0).collect();
        millis.sort_by(f64::total_cmp);
        let mean = millis.iter().sum::<f64>() / millis.len() as f64;
        let [median, p95, max] =
            [0.5, 0.95, 1.0].map(|share| millis[((millis.len() - 1) as f64 * share).round() as usize]);
        report.lines.push(format!("{name:<32}{mean:>12.1}{median:>12.1}{p95:>12.1}{max:>12.1}"));
        report.rows.push(
            json!({ "figure": name, "mean_ms": mean, "median_ms": median, "p95_ms": p95, "max_ms": max }),
        );
    }
    report.lines.push(format!("{} of {seeds} runs got a leader, their locks and their reply", runs.len()));
    report
}

fn fail_over(clients: u8, seeds: u32) -> Report {
    let (mut report, mut times) = (Report::default(), Vec::new());
    for seed in (0..seeds).progress() {
        let took = crowd::fail_over(clients.into(), 0.0, seed.into())
            .map(|took| took.as_millis())
            .map_err(|violation| violation.message);
        report.rows.push(json!({ "seed": seed, "ms": took.as_ref().ok(), "violation": took.as_ref().err() }));
        match took {
            Ok(millis) => times.push(millis),
            Err(violation) => report.lines.push(format!("seed {seed}: {violation}")),
        }
    }
    times.sort_unstable();
    report.lines.push(format!("{} of {seeds} runs had a new leader within 2 s", times.len()));
    report
        .lines
        .extend(times.last().map(|max| format!("median {} ms, maximum {max} ms", times[times.len() / 2])));
    Report { has_failed: times.len() < seeds as usize, ..report }
}

fn replace(boards: &Boards, lora: Option<u8>, seeds: u32) -> Report {
    let run = match (boards.voters, lora) {
        (Voters::Three, None) => recovery::replace_among_locks::<4>,
        (Voters::Seven, None) => recovery::replace_among_locks::<8>,
        (Voters::Three, Some(_)) => recovery::replace_among_commands::<4>,
        (Voters::Seven, Some(_)) => recovery::replace_among_commands::<8>,
    };
    let channel = lora.map_or_else(Conditions::default, Conditions::lora);
    let conditions = Conditions { loss: f64::from(boards.loss) / 100.0, ..channel };
    let duty_cycle = if lora.is_some() { ONE_PERCENT } else { DutyCycle::UNLIMITED };

    time_seeds(seeds, "spares have voted", |seed| run(conditions.clone(), duty_cycle, seed))
}

fn restart(boards: &Boards, seeds: u32) -> Report {
    let run = if boards.voters == Voters::Three { recovery::restart::<3> } else { recovery::restart::<7> };
    let conditions = Conditions { loss: f64::from(boards.loss) / 100.0, ..Conditions::default() };

    time_seeds(seeds, "clusters have served all voters", |seed| run(conditions.clone(), seed))
}

/// Reports the time that each seed takes. A seed without a time has failed.
fn time_seeds(seeds: u32, outcome: &str, run: impl Fn(u64) -> Option<Duration>) -> Report {
    let mut report = Report::default();
    let mut seconds = Vec::new();
    for seed in (0..seeds).progress() {
        let took = run(seed.into());
        report.rows.push(json!({ "seed": seed, "ms": took.map(|took| took.as_millis()) }));
        seconds.push(took.map_or(f64::INFINITY, |took| took.as_secs_f64()));
    }

    seconds.sort_by(f64::total_cmp);
    let [median, p95, max] =
        [50, 95, 100].map(|percent| seconds[(seconds.len() * percent).div_ceil(100) - 1]);
    let finished = seconds.iter().filter(|seconds| seconds.is_finite()).count();
    report.lines.push(format!("{finished} of {seeds} {outcome}"));
    report.lines.push(format!("median {median:.1} s, p95 {p95:.1} s, maximum {max:.1} s"));
    Report { has_failed: finished < seconds.len(), ..report }
}

fn wear() -> Report {
    const MINUTES: u64 = 2 * 24 * 60;
    const KILOBYTES: [u32; 4] = [32, 64, 128, 256];
    let loads = [
        ("a timer", None),
        ("a lock, lease 10 min", Some((600, false))),
        ("a lock, lease 1 min", Some((60, false))),
        ("the same, and a waiter", Some((60, true))),
        ("a lock, lease 10 s", Some((10, false))),
    ];
    let mut report = Report::default();
    let regions = KILOBYTES.map(|size| format!("{size:>6} kB")).concat();
    report.lines.push(format!("{:<26}{:>12}{regions}", "a command a minute, and", "bytes/minute"));
    for (load, lock) in loads.into_iter().progress() {
        let bytes = match lock {
            Some((lease, is_awaited)) => figures::wear_with_lock(MINUTES, lease, is_awaited),
            None => figures::wear_with_timer(MINUTES),
        };
        let years = KILOBYTES.map(|size| format!("{:>7.1} y", figures::years(size * 1024, bytes))).concat();
        report.lines.push(format!("{load:<26}{bytes:>12.0}{years}"));
        report.rows.push(json!({ "load": load, "bytes_per_minute": bytes }));
    }
    report
}
