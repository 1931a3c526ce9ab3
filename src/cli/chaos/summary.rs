//! Prints the result of a chaos run, as text or as JSON.

use std::path::Path;

use comfy_table::{Table, presets};
use serde_json::json;

use quorate_testkit::chaos::evaluation::{Evaluation, Findings, Linearizability, RunOutcome};
use quorate_testkit::chaos::report::seconds;
use quorate_tools::commands::common::context::Context;
use quorate_tools::commands::common::failure::Failure;

/// Number of lines of evidence that are printed. The report has all of them.
const EVIDENCE_LINES: usize = 20;

pub(super) fn print_summary(
    findings: &Findings,
    evaluation: &Evaluation,
    report: &Path,
    kept: Option<&Path>,
    context: &Context,
) -> Result<(), Failure> {
    if context.is_json() {
        return context.print_json(to_json(findings, evaluation, report, kept));
    }

    let print = |text: String| context.environment.print(text);
    let table = kinds_table(evaluation);
    print(format!("{table}\n\n"))?;
    if findings.skipped_faults > 0 {
        let skipped = findings.skipped_faults;
        let planned = skipped + findings.faults.len();
        print(format!(
            "skipped {skipped} of {planned} faults: the earlier ones and their recovery took all the time\n"
        ))?;
    }

    let counts = &evaluation.counts;
    print(format!(
        "{} requests, {} writes acknowledged, {} unknown, {} refused; {} keys read at the end\n",
        counts.requests,
        counts.acknowledged,
        counts.unknown,
        counts.refused,
        findings.finals.len()
    ))?;
    print_evidence(evaluation, context)?;

    print(format!("report: {}\n", report.display()))?;
    if let Some(kept) = kept {
        print(format!("data and logs of the nodes: {}\n", kept.display()))?;
    }
    print(format!("{}\n", evaluation.outcome.sentence()))
}

/// The effects on writes, with one row for each kind of fault.
fn kinds_table(evaluation: &Evaluation) -> Table {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_header([
        "FAULT",
        "TIMES",
        "LASTED",
        "NO WRITE",
        "WORST",
        "LONGEST WAIT",
        "BACK AFTER",
    ]);
    table.add_rows(evaluation.kinds.iter().map(|kind| {
        [
            kind.kind.name().to_owned(),
            kind.times.to_string(),
            seconds(kind.lasted_us),
            seconds(kind.gap_median_us),
            seconds(kind.gap_worst_us),
            seconds(kind.wait_worst_us),
            kind.recovery_worst_us.map_or("never".to_owned(), seconds),
        ]
    }));
    table
}

/// Prints the responses that are not linearizable, and the lost writes.
fn print_evidence(evaluation: &Evaluation, context: &Context) -> Result<(), Failure> {
    let print = |text: String| context.environment.print(text);
    if let Linearizability::Violated(lines) = &evaluation.linearizability {
        print("these responses are not linearizable:\n".to_owned())?;
        for line in lines.iter().take(EVIDENCE_LINES) {
            print(format!("  {line}\n"))?;
        }
        if lines.len() > EVIDENCE_LINES {
            print(format!("  and {} more lines in the report\n", lines.len() - EVIDENCE_LINES))?;
        }
    }

    for detail in &evaluation.lost.details {
        print(format!("lost: {detail}\n"))?;
    }
    Ok(())
}

fn to_json(
    findings: &Findings,
    evaluation: &Evaluation,
    report: &Path,
    kept: Option<&Path>,
) -> serde_json::Value {
    let verdict = match evaluation.outcome {
        RunOutcome::Consistent => "good",
        RunOutcome::Inconsistent => "bad",
        RunOutcome::Inconclusive => "says nothing",
    };
    let evidence = match &evaluation.linearizability {
        Linearizability::Violated(lines) => lines.as_slice(),
        Linearizability::Linearizable | Linearizability::Undecided(_) => &[],
    };
    let kinds = evaluation.kinds.iter().map(|kind| {
        json!({
            "fault": kind.kind.name(),
            "times": kind.times,
            "lasted_us": kind.lasted_us,
            "no_write_median_us": kind.gap_median_us,
            "no_write_worst_us": kind.gap_worst_us,
            "wait_median_us": kind.wait_median_us,
            "wait_worst_us": kind.wait_worst_us,
            "back_worst_us": kind.recovery_worst_us,
        })
    });

    json!({
        "verdict": verdict,
        "reasons": evaluation.reasons,
        "evidence": evidence,
        "seed": findings.seed,
        "requests": evaluation.counts.requests,
        "acknowledged": evaluation.counts.acknowledged,
        "unknown": evaluation.counts.unknown,
        "refused": evaluation.counts.refused,
        "lost": evaluation.lost.writes,
        "keys_compared": evaluation.lost.checked,
        "faults": kinds.collect::<Vec<_>>(),
        "skipped_faults": findings.skipped_faults,
        "interrupted": findings.interrupted,
        "report": report.display().to_string(),
        "kept": kept.map(|kept| kept.display().to_string()),
    })
}
