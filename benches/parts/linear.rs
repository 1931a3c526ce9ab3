//! Measures the linearizability checker on long histories, which are generated from a seed.

use quorate::testkit::linear::sample::{Shape, sample};
use quorate::testkit::linear::{CheckResult, Options, check};
use quorate::testkit::observed::{Answer, Observed};
use tokio::time::Instant;

use crate::Failed;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Requests in each history
    #[arg(long, default_value_t = 100_000)]
    requests: usize,
    /// Seed of the histories
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Run only histories whose name contains this text
    #[arg(long, default_value = "")]
    only: String,
}

pub(crate) fn run(args: &Args) -> Result<(), Failed> {
    let registers = Shape {
        requests: args.requests,
        clients: 64,
        keys: 50,
        values: 0,
        unknown: 0,
        wide: 0,
        scans: 0,
        range_deletes: 0,
    };
    let one_shard = Shape { keys: 200, wide: 100, scans: 50, ..registers.clone() };
    let shapes = [
        ("50 keys", registers.clone()),
        ("500 keys", Shape { keys: 500, ..registers.clone() }),
        ("50 keys, 1 % unknown", Shape { unknown: 10, ..registers.clone() }),
        (
            "500 keys, 1 % unknown, 10 values",
            Shape { keys: 500, unknown: 10, values: 10, ..registers.clone() },
        ),
        ("one shard of 200 keys", one_shard.clone()),
        (
            "a fifth as long, one shard, 1 % unknown",
            Shape { requests: args.requests / 5, unknown: 10, ..one_shard.clone() },
        ),
        ("one shard, range deletes", Shape { range_deletes: 2, ..one_shard.clone() }),
    ];
    for (name, shape) in shapes.iter().filter(|(name, _)| name.contains(&args.only)) {
        let mut history = sample(shape, args.seed);
        let result = time(name, &history);
        assert!(matches!(result, CheckResult::Linearizable(_)), "{result}");
        make_stale(&mut history).ok_or_else(|| {
            format!("the history \"{name}\" is too short to contain a stale read; raise --requests")
        })?;
        let result = time(&format!("{name}, one stale read"), &history);
        println!("{result}");
        if !matches!(result, CheckResult::Violated(_)) {
            let hint = "in a short history it can overlap the write that it misses; raise --requests";
            return Err(format!("the stale read in \"{name}\" was not reported: {hint}").into());
        }
    }
    Ok(())
}

fn time(name: &str, history: &[Observed]) -> CheckResult {
    let begin = Instant::now();
    let result = check(history, &Options::default());
    let took = begin.elapsed();
    let rate = history.len() as f64 / took.as_secs_f64();
    println!("{name}: {} requests in {:.2} s, {rate:.0} a second", history.len(), took.as_secs_f64());
    result
}

/// Makes the history invalid: a read in the middle returns a value that was overwritten long before. `None`: no key is
/// found in the first third and, with a later version, in the last third.
fn make_stale(history: &mut [Observed]) -> Option<()> {
    let middle = history.len() * 2 / 3;
    let stale = (middle..history.len()).find_map(|late| {
        let (before, after) = history.split_at(middle / 2);
        let late = &after[late - before.len()];
        let (Answer::Found(Some(now), _), asked) = (&late.answer, &late.asked) else {
            return None;
        };
        let early = before.iter().rev().find(|early| early.asked == *asked)?;
        match &early.answer {
            Answer::Found(Some(found), _) if found.version < now.version => {
                Some((late.clone(), early.answer.clone()))
            }
            _ => None,
        }
    });
    let (late, answer) = stale?;
    let index = history.iter().position(|observed| *observed == late);
    history[index.expect("it is from there")].answer = answer;
    Some(())
}
