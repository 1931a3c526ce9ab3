//! Simulates a whole cluster in one process, with virtual time and a network, disks and nodes that fail. The
//! seed determines the whole run.
//!
//! ```text
//! cargo test --test simulation                          100 seeds
//! cargo test --test simulation -- --seeds 500           more seeds
//! cargo test --test simulation -- --first 1000000       short runs with only the bank
//! cargo test --test simulation -- --first 2000000       short runs that lose a majority and recover
//! cargo test --test simulation -- --first 3000000       short runs that recover through a node that was down
//! cargo test --test simulation -- --first 4000000       long runs in which nodes are slow for minutes
//! cargo test --test simulation -- --first 5000000       runs that must make progress during a fault that never ends
//! cargo test --test simulation -- --first 5500000       the same with a broken link and a second fault
//! cargo test --test simulation -- --seed 6000100        100 nodes lose a zone, and repair their shards
//! cargo test --test simulation -- --seed 17             one seed, with the events before a failure
//! cargo test --test simulation -- --seed 17 --shrink    the fewest faults that still cause the failure
//! cargo test --test simulation -- --seed 17 --trace     all events
//! cargo test --test simulation -- --count-failures      only the number of failing seeds
//! ```
//!
//! A run starts with a fault phase, in which clients use all operations of a shard. In the recovery phase,
//! every node must restart, every group must get a leader, the replicas of each shard must become equal, and
//! all acknowledged writes must be present. `invariants` is checked during the whole run,
//! and `quorate::testkit::linear` afterwards. During the fault phase, all keys are also read at one timestamp after the
//! other, as by a backup, and compared with the acknowledged writes. So are the changes that a watch of all keys returns.
//! `claims` requires of every reader of changes that nothing is missing up to the timestamp that it reports.
//! `bank`, `counters`, `crowds`, `locks`, `pointers`, `sales`, `slowness` and `weak_reads` check their own promises.
//!
//! Simulated are time (tokio's paused clock, which advances when no task can run), random numbers
//! (`env::rng`, and the generators of openraft and tokio use the seed), the network (`net`, which implements
//! `wire::Channel`), disks and engines (`cluster`, with `env::Files` and `Engine`), and the life of a node
//! (`env::lifetime`). All other code is the same as in production, because `server::assembly` puts both together.

use std::process::ExitCode;

use clap::Parser;
use quorate_simulation::fault::Plan;
use quorate_simulation::seeds::report;
use quorate_simulation::{run, seeds};

/// As in the program. A run spends a sixth of its time in the allocator of the C library.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Runs a simulated cluster with different seeds
#[derive(Debug, Parser)]
struct Arguments {
    /// Run only this seed
    #[arg(long)]
    seed: Option<u64>,
    /// Number of seeds
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..))]
    seeds: u64,
    /// First seed
    #[arg(long, default_value_t = 1)]
    first: u64,
    /// With --seed: leave out faults as long as the run still fails
    #[arg(long, requires = "seed")]
    shrink: bool,
    /// With --seed: leave out these faults, counted from 0
    #[arg(long, requires = "seed", value_delimiter = ',')]
    without: Vec<usize>,
    /// With --seed: print all events
    #[arg(long, requires = "seed")]
    trace: bool,
    /// Print only the number of failing seeds
    #[arg(long, conflicts_with = "seed")]
    count_failures: bool,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    if std::env::var_os("RUST_LOG").is_some() {
        tracing_subscriber::fmt()
            .with_env_filter(tracing_subscriber::EnvFilter::from_default_env())
            .with_writer(std::io::stderr)
            .without_time()
            .init();
    }
    if arguments.count_failures {
        println!("{}", seeds::count_failures(arguments.first, arguments.seeds));
        return ExitCode::SUCCESS;
    }
    match arguments.seed {
        Some(seed) if arguments.shrink => shrink(seed, plan(seed, &arguments.without)),
        Some(seed) => one(seed, &arguments),
        None => many(&arguments),
    }
}

fn plan(seed: u64, without: &[usize]) -> Plan {
    let mut plan = Plan::of(seed);
    let faults = plan.faults.into_iter().enumerate();
    let kept = faults.filter(|(number, _)| !without.contains(number));
    plan.faults = kept.map(|(_, fault)| fault).collect();
    plan
}

fn one(seed: u64, arguments: &Arguments) -> ExitCode {
    let plan = plan(seed, &arguments.without);
    show(&plan);
    let outcome = run::run(seed, &plan, arguments.trace);
    if arguments.trace || !outcome.violations.is_empty() {
        println!("{}", outcome.text);
    }
    println!("{}", report(seed, &outcome));
    exit(outcome.violations.is_empty())
}

fn show(plan: &Plan) {
    println!("{} nodes, clock drifts {:?} ppm", plan.nodes, plan.drifts_ppm);
    for (number, fault) in plan.faults.iter().enumerate() {
        println!("  {number:>2} {fault}");
    }
}

/// Leaves out one fault after the other as long as the run still fails.
fn shrink(seed: u64, whole: Plan) -> ExitCode {
    let mut kept: Vec<usize> = (0..whole.faults.len()).collect();
    let run = |kept: &[usize]| {
        let faults = kept.iter().map(|number| whole.faults[*number].clone());
        let plan = Plan { faults: faults.collect(), ..whole.clone() };
        run::run(seed, &plan, false)
    };
    let mut outcome = run(&kept);
    if outcome.violations.is_empty() {
        println!("{}", report(seed, &outcome));
        return ExitCode::SUCCESS;
    }
    let mut at = 0;
    while at < kept.len() {
        let mut fewer = kept.clone();
        let number = fewer.remove(at);
        let tried = run(&fewer);
        if tried.violations.is_empty() {
            at += 1;
            continue;
        }
        println!("fails without {number}: {}", tried.violations[0]);
        (kept, outcome, at) = (fewer, tried, 0);
    }
    println!("{}", outcome.text);
    for number in &kept {
        println!("  {number:>2} {}", whole.faults[*number]);
    }
    println!("{}", report(seed, &outcome));
    let without = (0..whole.faults.len()).filter(|number| !kept.contains(number));
    let without: Vec<String> = without.map(|number| number.to_string()).collect();
    println!("  cargo test --test simulation -- --seed {seed} --without {}", without.join(","));
    ExitCode::FAILURE
}

fn many(arguments: &Arguments) -> ExitCode {
    let total = seeds::run(arguments.first, arguments.seeds);
    println!("{total}");

    let mut failed = total.failed;
    if total.must_have_all_events() {
        let missing = total.missing();
        println!("events that never happened: {missing:?}");
        failed += missing.len() as u64;
    }
    if !total.is_deterministic() {
        failed += 1;
    }

    println!("{} passed, {failed} failed", total.passed);
    exit(failed == 0)
}

fn exit(good: bool) -> ExitCode {
    match good {
        true => ExitCode::SUCCESS,
        false => ExitCode::FAILURE,
    }
}
