//! `quorate chaos`: injects faults into a temporary cluster and checks the consistency of all responses.
//!
//! 1. `run` checks the options and plans the faults.
//! 2. `drive` runs the plan and returns the findings.
//! 3. `evaluate_findings` gets the verdict. The rules are in `src/testkit/chaos/evaluation.rs`.
//! 4. `run` writes the report and prints a summary.
//! 5. `exit_result` turns the verdict into the exit code.
//!
//! | verdict | in JSON | exit code |
//! |---|---|---|
//! | consistent | `good` | 0 |
//! | inconsistent | `bad` | 1 |
//! | inconclusive | `says nothing` | 2 |
//! | none: the cluster did not start, or a second signal aborted it | | 2 |
//! | none: invalid options | | 3 |
//!
//! An error in step 4, such as a full disk, decides the exit code only if the verdict is consistent.
//!
//! `src/testkit/chaos/mod.rs` gives an overview of the files that carry out the run.

mod summary;

use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use comfy_table::{Table, presets};
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

use quorate_base::env::clock::Clock;
use quorate_base::env::rng::Randomness;
use quorate_base::types::command::command_with;
use quorate_base::types::key::VALUE_BYTES_MAX;
use quorate_testkit::chaos::check::check;
use quorate_testkit::chaos::containers::Containers;
use quorate_testkit::chaos::driver::{Plan, RunProgress};
use quorate_testkit::chaos::evaluation::{Evaluation, Findings, RunOutcome, evaluate};
use quorate_testkit::chaos::fault::{GROUPS, Kind};
use quorate_testkit::chaos::nodes::Nodes;
use quorate_testkit::chaos::schedule::schedule;
use quorate_testkit::chaos::{driver, fault, report};
use quorate_testkit::mix;
use quorate_tools::commands::common::context::Context;
use quorate_tools::commands::common::failure::{EXIT_ERROR, EXIT_UNREACHABLE, Failure};
use quorate_tools::commands::common::global::parse_time;
use quorate_tools::commands::common::progress::TimedProgress;
use quorate_tools::commands::common::render::counted;

use crate::cli::shared_memory;

/// The exit code of a run that failed, was aborted or is inconclusive.
const EXIT_NO_RESULT: u8 = EXIT_UNREACHABLE;
/// A shorter run has no time for a fault and the recovery from it.
const DURATION_MIN: Duration = Duration::from_secs(10);
/// The check keeps the whole history in memory.
const DURATION_MAX: Duration = Duration::from_secs(24 * 3_600);
/// Random seeds are below this number, so that they are short.
const SEEDS: u64 = 1_000_000;
/// Makes checkpoints, log compaction and snapshots happen within a minute instead of hours.
const SERVE_FLAGS: &[&str] =
    &["--log-format=text", "--checkpoint-interval=1s", "--log-entries-kept=200", "--log-segment-bytes=8MiB"];

#[derive(Debug, Clone, Args)]
#[command(after_help = "\
Starts a temporary cluster on this machine. While clients read and write, it kills, pauses and
partitions nodes, slows disks, changes clocks, and splits and moves shards. Then it ends all faults
and checks that the responses are linearizable and that no acknowledged write is lost.

Exit codes: 0 consistent, 1 inconsistent, 2 the run failed or was too short for a result, 3 invalid
input. After Ctrl-C, or if a fault cannot be injected, the responses so far are still checked.

Example:
  quorate chaos
  quorate chaos --nodes 5 --duration 10m --faults all
  quorate chaos --faults kill-leader,partition --seed 4711
  quorate chaos --list-faults")]
pub struct ChaosArgs {
    /// Number of nodes
    #[arg(long, value_name = "COUNT", default_value_t = 3, value_parser = clap::value_parser!(u64).range(3..=9))]
    nodes: u64,
    /// Use the running containers of this compose file instead of local processes. They keep running, with
    /// the keys below chaos/ and the new shards
    #[arg(long, value_name = "FILE", conflicts_with = "nodes")]
    compose: Option<PathBuf>,
    /// Storage engine of the nodes; with mixed, every second node has fjall [default: sled]
    #[arg(long, value_name = "ENGINE", value_parser = ["sled", "fjall", "mixed"], conflicts_with = "compose")]
    engine: Option<String>,
    /// Duration of the faults, 10s to 24h
    #[arg(long, value_name = "TIME", default_value = "60s", value_parser = parse_duration)]
    duration: Duration,
    /// Kinds of faults, or groups of them; see --list-faults
    #[arg(long, value_name = "KIND,...", value_delimiter = ',', default_value = "all")]
    faults: Vec<String>,
    /// List the kinds of faults and exit
    #[arg(long)]
    list_faults: bool,
    /// Seed of the fault schedule. The same seed, nodes, duration and kinds give the same schedule
    /// [default: random, and printed]
    #[arg(long, value_name = "NUMBER")]
    seed: Option<u64>,
    /// Number of concurrent clients; each sends one request at a time
    #[arg(long, value_name = "COUNT", default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..=256))]
    clients: u32,
    /// Target number of requests per second of all clients together
    #[arg(long, value_name = "COUNT", default_value_t = 1_000, value_parser = clap::value_parser!(u64).range(10..=100_000))]
    rate: u64,
    /// Number of keys that are used as registers
    #[arg(long, value_name = "COUNT", default_value_t = 24, value_parser = clap::value_parser!(u64).range(8..=100_000))]
    keys: u64,
    /// Size of each value in bytes
    #[arg(long, value_name = "BYTES", default_value_t = 32, value_parser = clap::value_parser!(u64).range(1..=VALUE_BYTES_MAX as u64))]
    value_size: u64,
    /// Do not split, merge or move shards
    #[arg(long)]
    no_moves: bool,
    /// File for the report [default: quorate-chaos-SEED.html]
    #[arg(long, value_name = "FILE")]
    report: Option<PathBuf>,
    /// Keep the data and logs of the nodes even if the result is good
    #[arg(long)]
    keep: bool,
}

/// Runs the faults and prints the verdict. Every verdict but consistent is a `Failure` with an exit code.
pub async fn run(args: ChaosArgs, context: &Context) -> Result<(), Failure> {
    if args.list_faults {
        return list_faults(context);
    }

    let containers = args.compose.as_deref().map(find_containers).transpose()?;
    let node_count = match &containers {
        Some(containers) => containers.count(),
        None => usize::try_from(args.nodes).unwrap_or(usize::MAX),
    };
    let kinds = kinds(&args, node_count)?;
    let seed = args.seed.unwrap_or_else(|| Randomness.below(SEEDS));
    let report = report_path(&args, seed)?;
    let command = repeat_command(&args, seed);
    context.environment.notify(format!("seed {seed}; to repeat the run: {command}"));

    let directory = Directory::create(seed)?;
    let plan = Plan {
        schedule: schedule(seed, &kinds, node_count, args.duration),
        duration: args.duration,
        mix: mix_options(&args, seed),
        changes: !args.no_moves,
    };

    let nodes = match containers {
        Some(containers) => Ok(Nodes::Containers(containers)),
        None => start_processes(node_count, args.engine.as_deref(), seed, &directory),
    };
    let run_result = match nodes {
        Ok(mut nodes) => drive(&mut nodes, &plan, context).await,
        Err(error) => Err(could_not_run(&error)),
    };
    let findings = match run_result {
        Ok(findings) => findings,
        Err(failure) => {
            let kept = directory.keep();
            return Err(failure.with_context(format!("the nodes' logs are in {}", kept.display())));
        }
    };

    context.environment.notify("checking whether all responses are linearizable");
    let (findings, evaluation) = evaluate_findings(findings).await?;

    let should_keep = args.keep || evaluation.outcome != RunOutcome::Consistent;
    let kept = if should_keep { Some(directory.keep()) } else { None };
    let written = write_files(&findings, &evaluation, &command, &report, kept.as_deref());
    if let Err(failure) = &written
        && evaluation.outcome != RunOutcome::Consistent
    {
        context.environment.notify(failure.to_string());
    }

    let printed = summary::print_summary(&findings, &evaluation, &report, kept.as_deref(), context);
    exit_result(&evaluation, written.and(printed))
}

/// Writes the report, and the history if the nodes' directory is kept.
fn write_files(
    findings: &Findings,
    evaluation: &Evaluation,
    command: &str,
    report: &Path,
    kept: Option<&Path>,
) -> Result<(), Failure> {
    fs::write(report, report::html(findings, evaluation, command))
        .map_err(|error| Failure::from(error).with_context(format!("write {}", report.display())))?;

    match kept {
        Some(directory) => write_history(findings, directory),
        None => Ok(()),
    }
}

/// Checks linearizability and decides the verdict on a blocking thread, which hands the findings back.
async fn evaluate_findings(findings: Findings) -> Result<(Findings, Evaluation), Failure> {
    let task = tokio::task::spawn_blocking(move || {
        let linearizability = check(findings.history.clone(), &findings.finals);
        let evaluation = evaluate(&findings, linearizability);
        (findings, evaluation)
    });
    task.await.map_err(|error| Failure::error(format!("check the responses: {error}")))
}

/// Turns the verdict into the result of the command. `main.rs` exits with 0 or with the code of the failure.
///
/// A failed `output` must not hide a verdict: a closed pipe, as with `| head`, has the exit code 0.
fn exit_result(evaluation: &Evaluation, output: Result<(), Failure>) -> Result<(), Failure> {
    let code = match evaluation.outcome {
        RunOutcome::Consistent => return output,
        RunOutcome::Inconsistent => EXIT_ERROR,
        RunOutcome::Inconclusive => EXIT_NO_RESULT,
    };
    Err(Failure::new(code, evaluation.reasons.join("; ")))
}

fn parse_duration(text: &str) -> Result<Duration, String> {
    let duration = parse_time(text)?;
    if !(DURATION_MIN..=DURATION_MAX).contains(&duration) {
        return Err("must be from 10s to 24h".to_owned());
    }
    Ok(duration)
}

fn list_faults(context: &Context) -> Result<(), Failure> {
    if context.is_json() {
        let kinds = Kind::ALL.map(|kind| json!({"name": kind.name(), "what": kind.description()}));
        return context.print_json(json!({ "faults": kinds }));
    }

    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_header(["FAULT", "WHAT HAPPENS"]);
    table.add_rows(Kind::ALL.map(|kind| [kind.name(), kind.description()]));
    context.environment.print(format!("{table}\n\n"))?;

    for (name, kinds) in GROUPS.iter().filter(|(name, _)| *name != "all") {
        let names: Vec<&str> = kinds.iter().map(|kind| kind.name()).collect();
        context.environment.print(format!(" {name} stands for {}\n", names.join(",")))?;
    }
    context.environment.print(" all stands for all kinds\n")
}

fn find_containers(file: &Path) -> Result<Containers, Failure> {
    let refuse = |why: String| Failure::bad_input(format!("--compose: {why}"));
    if !file.is_file() {
        return Err(refuse(format!("{} does not exist or is not a file", file.display())));
    }

    let containers = Containers::find(file).map_err(|error| refuse(error.to_string()))?;
    match containers.count() {
        3..=9 => Ok(containers),
        count => Err(refuse(format!("the file has {count} services; 3 to 9 are required"))),
    }
}

/// Starts the nodes as processes of this binary.
fn start_processes(
    count: usize,
    engine: Option<&str>,
    seed: u64,
    directory: &Directory,
) -> std::io::Result<Nodes> {
    let binary = std::env::current_exe()?;
    shared_memory::maybe_warn(count);
    let flags =
        SERVE_FLAGS.iter().map(ToString::to_string).chain(shared_memory::flags(count).into_iter().flatten());
    let engines = if engine == Some("mixed") { &["sled", "fjall"] } else { engine.as_slice() };
    Nodes::processes(binary, count, directory.path.clone(), flags.collect(), engines, seed)
}

/// The selected kinds that are possible with these nodes. A kind that was selected by its own name must be
/// possible; groups omit impossible kinds.
fn kinds(args: &ChaosArgs, nodes: usize) -> Result<Vec<Kind>, Failure> {
    let mut kinds = Vec::new();
    for word in &args.faults {
        let named = fault::named(word).ok_or_else(|| {
            Failure::bad_input(format!(
                "--faults: {word:?} is not a kind of fault; `quorate chaos --list-faults` lists all kinds"
            ))
        })?;

        let is_single_kind = named.len() == 1;
        for kind in named {
            let nodes_min = kind.nodes_min();
            if nodes < nodes_min && is_single_kind {
                return Err(Failure::bad_input(format!(
                    "--faults: {word} needs --nodes {nodes_min} or more"
                )));
            }
            let possible = args.compose.is_none() || kind.is_for_containers();
            if !possible && is_single_kind {
                return Err(Failure::bad_input(format!("--faults: {word} is not possible with --compose")));
            }
            if possible && nodes >= nodes_min && !kinds.contains(&kind) {
                kinds.push(kind);
            }
        }
    }

    if kinds.is_empty() {
        return Err(Failure::bad_input("--faults: none of these kinds is possible with --compose"));
    }
    Ok(kinds)
}

/// The path of the report. Checks that it can be written before the run, which may take hours.
fn report_path(args: &ChaosArgs, seed: u64) -> Result<PathBuf, Failure> {
    let default_path = || PathBuf::from(format!("quorate-chaos-{seed}.html"));
    let path = args.report.clone().unwrap_or_else(default_path);
    let opened = fs::File::options().append(true).create(true).open(&path);
    match opened {
        Ok(_) => Ok(path),
        Err(error) => {
            Err(Failure::bad_input(format!("--report: {} cannot be written: {error}", path.display())))
        }
    }
}

/// The command that repeats the run with the same schedule.
fn repeat_command(args: &ChaosArgs, seed: u64) -> String {
    let ChaosArgs {
        nodes,
        compose,
        engine,
        duration,
        faults,
        list_faults: _,
        seed: _,
        clients,
        rate,
        keys,
        value_size,
        no_moves,
        report: _,
        keep: _,
    } = args;

    let duration = humantime::format_duration(*duration).to_string().replace(' ', "");
    let nodes = match compose {
        Some(file) => ("compose", file.display().to_string()),
        None => ("nodes", nodes.to_string()),
    };
    let mut flags = vec![
        ("seed", seed.to_string()),
        nodes,
        ("duration", duration),
        ("faults", faults.join(",")),
        ("clients", clients.to_string()),
        ("rate", rate.to_string()),
        ("keys", keys.to_string()),
        ("value-size", value_size.to_string()),
    ];
    if let Some(engine) = engine {
        flags.push(("engine", engine.clone()));
    }

    let command = if *no_moves { "quorate chaos --no-moves" } else { "quorate chaos" };
    command_with(command, &flags)
}

/// Runs the plan on the nodes and shows its progress.
///
/// The first SIGINT or SIGTERM ends the faults early, and the run still gets a verdict. The second one aborts the run.
async fn drive(nodes: &mut Nodes, plan: &Plan, context: &Context) -> Result<Findings, Failure> {
    let (progress_sender, progress) = watch::channel(RunProgress::default());
    let (stop, stopped) = watch::channel(false);
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut meter = TimedProgress::start(&context.environment, plan.duration);
    let mut ticks = tokio::time::interval(Duration::from_millis(200));

    let channel = context.environment.channel();
    let mut running = Box::pin(driver::run(nodes, channel, plan, &progress_sender, stopped));
    let findings = loop {
        let is_signaled = tokio::select! {
            biased;
            findings = &mut running => break findings,
            _ = interrupt.recv() => true,
            _ = terminate.recv() => true,
            _ = ticks.tick() => false,
        };

        if is_signaled && *stop.borrow() {
            meter.clear();
            return Err(Failure::new(EXIT_NO_RESULT, "stopped without a result"));
        }
        if is_signaled {
            context.environment.notify("ending the faults; press Ctrl-C again to stop without a result");
            stop.send_replace(true);
        }

        let current = progress.borrow().clone();
        meter.show(current.elapsed, &progress_line(&current, plan.schedule.faults.len()));
    };

    meter.clear();
    findings.map_err(|error| could_not_run(&error))
}

fn could_not_run(error: &std::io::Error) -> Failure {
    Failure::new(EXIT_NO_RESULT, format!("the run failed: {error}"))
}

fn mix_options(args: &ChaosArgs, seed: u64) -> mix::Options {
    let defaults = mix::Options::default();
    // Each client sends `rate / clients` requests per second, if the requests themselves take no time.
    let pause = Duration::from_secs(1) * args.clients / u32::try_from(args.rate).unwrap_or(u32::MAX);
    mix::Options {
        clients: args.clients,
        seed,
        // Unique for each run, so that keys of earlier runs do not count.
        prefix: format!("chaos/{}/", Clock::system().wall_ms()),
        counts: mix::layout::Counts { registers: args.keys, ..defaults.counts },
        value_bytes: usize::try_from(args.value_size).unwrap_or(VALUE_BYTES_MAX),
        pause,
        ..defaults
    }
}

fn progress_line(current: &RunProgress, faults: usize) -> String {
    let seconds = current.elapsed.as_secs_f64();
    if seconds == 0.0 {
        return current.activity.clone();
    }

    let rate = current.progress.answered as f64 / seconds;
    format!(
        "{rate:.0} responses/s, fault {} of {faults}, {}, {}: {}",
        current.faults_done,
        counted(current.leader_changes, "leader change"),
        counted(current.shards, "shard"),
        current.activity
    )
}

/// Writes all requests with their responses, one on each line.
fn write_history(findings: &Findings, directory: &Path) -> Result<(), Failure> {
    let path = directory.join("history.txt");
    let mut file = std::io::BufWriter::new(fs::File::create(path)?);
    for observed in findings.history.iter().chain(&findings.finals) {
        writeln!(file, "{observed:?}")?;
    }
    Ok(file.flush()?)
}

/// The data directory of the nodes. Deleted when dropped, unless it is kept.
struct Directory {
    path: PathBuf,
    is_kept: std::cell::Cell<bool>,
}

impl Directory {
    fn create(seed: u64) -> Result<Directory, Failure> {
        // Not the process id: in a container it is always the same, and an earlier run may have kept its data.
        let name = format!("quorate-chaos-{:x}-{seed}", Randomness.number());
        let path = std::env::temp_dir().join(name);
        fs::create_dir_all(&path)
            .map_err(|error| Failure::from(error).with_context(format!("create {}", path.display())))?;

        let is_kept = std::cell::Cell::new(false);
        Ok(Directory { path, is_kept })
    }

    /// Prevents the deletion and returns the path.
    fn keep(&self) -> PathBuf {
        self.is_kept.set(true);
        self.path.clone()
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        if !self.is_kept.get() {
            // A leftover below the system's temporary directory is harmless.
            let _ = fs::remove_dir_all(&self.path);
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::cli::{Cli, Command};
    use quorate_testkit::chaos::evaluation::Linearizability;
    use quorate_testkit::chaos::sample;
    use quorate_testkit::mix::model::StoreFault;

    fn parse(flags: &str) -> Result<ChaosArgs, String> {
        let words = ["quorate", "chaos"].into_iter().chain(flags.split_whitespace());
        match Cli::try_parse_from(words).map(|cli| cli.command) {
            Ok(Command::Chaos(args)) => Ok(*args),
            Ok(_) => panic!("another command"),
            Err(error) => Err(error.to_string()),
        }
    }

    #[test]
    fn invalid_options_are_refused_with_a_reason() {
        for (flags, words) in [
            ("--nodes 2", "2 is not in 3..=9"),
            ("--duration 5s", "10s to 24h"),
            ("--duration never", "--duration"),
            ("--clients 0", "0 is not in 1..=256"),
            ("--rate 1", "1 is not in 10..=100000"),
            ("--seed x", "--seed"),
        ] {
            let message = parse(flags).unwrap_err();
            assert!(message.contains(words), "{flags}: {message}");
        }
        for (flags, words) in [
            ("--faults kill,earthquake", "\"earthquake\" is not a kind of fault"),
            ("--faults ring", "ring needs --nodes 4"),
            ("--faults kill,", "\"\" is not a kind of fault"),
            ("--compose c --faults clock", "clock is not possible with --compose"),
            ("--compose c --faults disk", "none of these kinds"),
        ] {
            let failure = kinds(&parse(flags).unwrap(), 3).unwrap_err();
            assert_eq!(failure.exit_code, 3);
            let message = failure.to_string();
            assert!(message.contains(words), "{flags}: {message}");
        }
    }

    #[test]
    fn groups_omit_impossible_kinds() {
        let all = parse("--faults all").unwrap();
        let (three, five) = (kinds(&all, 3).unwrap(), kinds(&all, 5).unwrap());
        assert_eq!((three.len(), five.len()), (20, 21));
        let containers = parse("--compose compose.yaml --faults all").unwrap();
        assert_eq!(kinds(&containers, 3).unwrap().len(), 10);
        let twice = kinds(&parse("--faults kill,kills").unwrap(), 3).unwrap();
        assert_eq!(twice.len(), 4);
    }

    /// The result and the report for a store with this kind of fault.
    async fn ending(store_fault: StoreFault) -> (Result<(), Failure>, String) {
        let findings = sample::findings(store_fault, 3).await;
        let linearizability = check(findings.history.clone(), &findings.finals);
        let evaluation = evaluate(&findings, linearizability);
        let page = report::html(&findings, &evaluation, "quorate chaos");
        (exit_result(&evaluation, Ok(())), page)
    }

    #[tokio::test(start_paused = true)]
    async fn an_inconsistent_store_exits_with_one_and_the_report_shows_the_evidence() {
        let (end, page) = ending(StoreFault::None).await;
        assert_eq!(end, Ok(()));
        assert!(page.contains("verdict good"));
        for store_fault in [StoreFault::LosesWrites, StoreFault::ReadsStale, StoreFault::ForgetsIds] {
            let (end, page) = ending(store_fault).await;
            assert_eq!(end.unwrap_err().exit_code, 1, "{store_fault:?}");
            assert!(page.contains("verdict bad"), "{store_fault:?}");
            assert!(page.contains("Requests that are not linearizable"), "{store_fault:?}");
        }
        let (_, page) = ending(StoreFault::LosesWrites).await;
        let (_, section) = page.split_once("<h2>Lost writes</h2><pre>").unwrap();
        let (evidence, _) = section.split_once("</pre>").unwrap();
        assert!(evidence.contains("acknowledged"), "{evidence}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_run_without_faults_exits_with_two_even_if_its_output_is_closed() {
        let mut calm = sample::findings(StoreFault::None, 3).await;
        calm.faults.clear();
        let evaluation = evaluate(&calm, Linearizability::Linearizable);

        let closed_pipe = Failure::from(std::io::Error::from(std::io::ErrorKind::BrokenPipe));
        for output in [Ok(()), Err(closed_pipe)] {
            assert_eq!(exit_result(&evaluation, output).unwrap_err().exit_code, 2);
        }
    }

    #[test]
    fn the_printed_command_repeats_the_run() {
        let args = parse("--faults kill,partition --nodes 5 --duration 90s --no-moves").unwrap();
        let again = repeat_command(&args, 7);
        let again = parse(again.strip_prefix("quorate chaos ").unwrap()).unwrap();
        assert_eq!(again.seed, Some(7));
        assert_eq!(repeat_command(&again, 7), repeat_command(&args, 7));
    }
}
