//! Creates the report of a run: a single HTML file without external resources. Pure.
//!
//! The page begins with the verdict, which `evaluation.rs` decides and `RunOutcome::sentence` words. The main figures,
//! the evidence of violations, the timeline (`chart.rs`) and the tables follow.
//!
//! All text goes through `escape`, because keys, values and error messages may contain any characters.

mod series;
mod chart;

use std::fmt::Write as _;
use std::time::Duration;

use crate::chaos::evaluation::{Counts, Evaluation, Findings, Linearizability, RunOutcome};

const STYLE: &str = include_str!("style.css");

/// Delays of the run's own timers above this value are mentioned, since they are a relevant part of an
/// election timeout.
const TIMER_DELAY_SHOWN_MIN: Duration = Duration::from_millis(100);

/// Explains the timeline and the tables.
const TIMELINE_NOTE: &str = "Requests are shown at the time of their answer. Violet bars are faults. Red areas are \
    the longest period without any acknowledged write after the start of a fault. “Longest wait” is the time that \
    one client waited for a single write, while others may have succeeded. “Recovery” is the time from the end of \
    a fault to the next acknowledged write.";

/// Creates the page. `command` repeats the schedule.
pub fn html(findings: &Findings, evaluation: &Evaluation, command: &str) -> String {
    let mut page = String::new();
    let title = format!("quorate chaos, seed {}", findings.seed);
    let mut put = |part: &str| page.push_str(part);

    put("<!doctype html>\n<html lang=\"en\"><head><meta charset=\"utf-8\">");
    put("<meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">");
    put(&format!("<title>{}</title>", escape(&title)));
    put(&format!("<style>{STYLE}</style></head><body><main>"));

    put(&format!("<h1>{}</h1>", escape(&title)));
    put(&verdict_banner(findings, evaluation));
    put(&cards(findings, evaluation));
    put(&evidence(evaluation));

    put("<h2>Timeline</h2>");
    put(&legend(findings));
    put(&format!("<div class=\"panel\">{}</div>", chart::timeline(findings, evaluation)));
    put(&format!("<p class=\"note\">{TIMELINE_NOTE}</p>"));
    put(&overload_note(findings));

    put(&kinds_table(evaluation));
    put(&faults_table(findings, evaluation));
    put(&changes_table(findings));
    put(&format!(
        "<h2>Repeat</h2><p>This command repeats the schedule of faults. The requests differ from run \
         to run.</p><pre>{}</pre>",
        escape(command)
    ));
    put("</main></body></html>\n");
    page
}

/// Escapes text for HTML elements and quoted attributes.
pub(super) fn escape(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        match character {
            '&' => escaped.push_str("&amp;"),
            '<' => escaped.push_str("&lt;"),
            '>' => escaped.push_str("&gt;"),
            '"' => escaped.push_str("&quot;"),
            '\'' => escaped.push_str("&#39;"),
            character => escaped.push(character),
        }
    }
    escaped
}

/// Formats a time in microseconds.
pub fn seconds(us: u64) -> String {
    match us {
        0..1_000 => format!("{us} µs"),
        1_000..1_000_000 => format!("{} ms", us / 1_000),
        _ => format!("{:.1} s", us as f64 / 1e6),
    }
}

/// The verdict, its reasons, and how much the run tested.
fn verdict_banner(findings: &Findings, evaluation: &Evaluation) -> String {
    let class = match evaluation.outcome {
        RunOutcome::Consistent => "good",
        RunOutcome::Inconsistent => "bad",
        RunOutcome::Inconclusive => "open",
    };
    let sentence = escape(evaluation.outcome.sentence());
    let mut html = format!("<div class=\"verdict {class}\"><strong>{sentence}</strong>");

    if !evaluation.reasons.is_empty() {
        let items: String =
            evaluation.reasons.iter().map(|reason| format!("<li>{}</li>", escape(reason))).collect();
        html += &format!("<ul>{items}</ul>");
    }

    let Counts { requests, unknown, .. } = evaluation.counts;
    html += &format!(
        "<p>{requests} requests to {} nodes during {} faults; {unknown} writes with an unknown \
         outcome; {} keys read at the end{}.</p></div>",
        findings.nodes.len(),
        findings.faults.len(),
        findings.finals.len(),
        if findings.interrupted { "; stopped early" } else { "" }
    );
    html
}

/// The main figures of the run.
fn cards(findings: &Findings, evaluation: &Evaluation) -> String {
    let counts = &evaluation.counts;
    let run_s = findings.ended.0 as f64 / 1e6;
    let answered = counts.reads + counts.acknowledged + counts.conditions_failed;
    let gaps = evaluation.effects.iter().map(|effect| effect.gap_us());

    let cards = [
        (format!("{run_s:.0} s"), "duration"),
        (format!("{:.0}", answered as f64 / run_s.max(0.001)), "answers per second"),
        (counts.acknowledged.to_string(), "acknowledged writes"),
        (evaluation.lost.writes.to_string(), "lost writes"),
        (counts.unknown.to_string(), "writes with unknown outcome"),
        (counts.refused.to_string(), "rejected writes"),
        (findings.faults.len().to_string(), "faults"),
        (seconds(gaps.max().unwrap_or_default()), "longest period without a write"),
    ];

    let cards = cards.map(|(figure, what)| {
        let figure = escape(&figure);
        format!("<div class=\"card\"><b>{figure}</b><span>{what}</span></div>")
    });
    format!("<div class=\"cards\">{}</div>", cards.concat())
}

/// Warns if the machine was overloaded, because the measurements are then not meaningful.
fn overload_note(findings: &Findings) -> String {
    if findings.late < TIMER_DELAY_SHOWN_MIN {
        return String::new();
    }

    let late = seconds(u64::try_from(findings.late.as_micros()).unwrap_or(u64::MAX));
    format!(
        "<p class=\"note\">This machine was overloaded: timers of the test itself were up to {late} late. \
         Nodes may have considered each other failed for the same reason.</p>"
    )
}

/// The requests that show a violated guarantee.
fn evidence(evaluation: &Evaluation) -> String {
    let mut html = String::new();
    if let Linearizability::Violated(lines) = &evaluation.linearizability {
        html += "<h2>Requests that are not linearizable</h2><p>The smallest set of requests for which no order \
            explains all answers, by start time.</p>";
        let _ = write!(html, "<pre>{}</pre>", escape(&lines.join("\n")));
    }
    if !evaluation.lost.details.is_empty() {
        html += "<h2>Lost writes</h2>";
        let details = evaluation.lost.details.join("\n");
        let _ = write!(html, "<pre>{}</pre>", escape(&details));
    }
    html
}

fn legend(findings: &Findings) -> String {
    let series = [
        ("--all".to_owned(), "answers"),
        ("--writes".to_owned(), "acknowledged writes"),
        ("--late".to_owned(), "latency (99th percentile)"),
        ("--fault".to_owned(), "fault"),
        ("--gap".to_owned(), "no acknowledged write"),
    ];
    let nodes = findings.nodes.iter().enumerate();
    let leaders = nodes.map(|(index, name)| (format!("--n{}", index % 9), name.as_str()));

    let entry = |(colour, what): (String, &str)| {
        let what = escape(what);
        format!("<span><i style=\"background:var({colour})\"></i>{what}</span>")
    };
    let series: String = series.into_iter().map(entry).collect();
    let leaders: String = leaders.map(entry).collect();
    format!("<div class=\"legend\">{series}</div><div class=\"legend\">leaders: {leaders}</div>")
}

fn kinds_table(evaluation: &Evaluation) -> String {
    if evaluation.kinds.is_empty() {
        return String::new();
    }

    let worst = evaluation.kinds.iter().map(|kind| kind.gap_worst_us).max();
    let worst = worst.unwrap_or_default().max(1);
    let rows = evaluation.kinds.iter().map(|kind| {
        let bar_percent = 100.0 * kind.gap_worst_us as f64 / worst as f64;
        let recovery = kind.recovery_worst_us.map_or("never".to_owned(), seconds);
        let name = escape(kind.kind.name());
        let description = escape(kind.kind.description());
        let figures = [
            kind.times.to_string(),
            seconds(kind.lasted_us),
            seconds(kind.gap_median_us),
            seconds(kind.gap_worst_us),
            seconds(kind.wait_median_us),
            seconds(kind.wait_worst_us),
            recovery,
        ];

        let figures = figures.map(|figure| format!("<td class=\"number\">{figure}</td>"));
        format!(
            "<tr><td title=\"{description}\">{name}</td>{}<td class=\"bar\"><div class=\"meter\" \
             style=\"width:{bar_percent:.1}%\"></div></td></tr>",
            figures.concat()
        )
    });

    format!(
        "<h2>Periods without writes by kind of fault</h2><div class=\"panel\"><table><tr><th>fault</th>\
         <th class=\"number\">count</th><th class=\"number\">duration</th><th class=\"number\">no write, \
         median</th><th class=\"number\">maximum</th><th class=\"number\">longest wait, median</th>\
         <th class=\"number\">maximum</th><th class=\"number\">recovery</th><th></th></tr>{}</table></div>",
        rows.collect::<String>()
    )
}

fn faults_table(findings: &Findings, evaluation: &Evaluation) -> String {
    let rows = findings.faults.iter().zip(&evaluation.effects).map(|(fault, effect)| {
        let recovery = effect.recovery_us.map_or("never".to_owned(), seconds);
        format!(
            "<tr><td class=\"number\">{}</td><td>{}</td><td>{}</td><td class=\"number\">{}</td>\
             <td class=\"number\">{}</td><td class=\"number\">{}</td><td class=\"number\">{recovery}</td></tr>",
            seconds(fault.began.0),
            escape(fault.kind.name()),
            escape(&fault.what),
            seconds(fault.ended.0 - fault.began.0),
            seconds(effect.gap_us()),
            seconds(effect.wait_us),
        )
    });

    format!(
        "<details><summary>All faults</summary><div class=\"panel\"><table><tr>\
         <th class=\"number\">time</th><th>kind</th><th>action</th><th class=\"number\">duration</th>\
         <th class=\"number\">no write</th><th class=\"number\">longest wait</th><th class=\"number\">recovery\
         </th></tr>{}</table></div></details>",
        rows.collect::<String>()
    )
}

fn changes_table(findings: &Findings) -> String {
    if findings.changes.is_empty() {
        return String::new();
    }

    let rows = findings.changes.iter().map(|change| {
        let result = match &change.refused {
            None => "done".to_owned(),
            Some(why) => format!("<span class=\"refused\">{}</span>", escape(why)),
        };
        format!(
            "<tr><td class=\"number\">{}</td><td>{}</td><td>{result}</td></tr>",
            seconds(change.at.0),
            escape(&change.what)
        )
    });

    format!(
        "<details><summary>Splits, leader transfers and moves of \
         replicas</summary><div class=\"panel\"><table>{}</table></div></details>",
        rows.collect::<String>()
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chaos::evaluation::{ExecutedChange, evaluate};
    use crate::chaos::sample::findings;
    use crate::mix::model::StoreFault;
    use crate::observed::Moment;

    const NASTY: &str = "<script>alert('\"1\" & 2')</script>";

    #[tokio::test(start_paused = true)]
    async fn all_text_is_escaped() {
        let mut findings = findings(StoreFault::None, 1).await;
        findings.nodes[0] = NASTY.to_owned();
        findings.faults[0].what = NASTY.to_owned();
        findings.leaders[0].shard = NASTY.to_owned();
        findings.violations.push(NASTY.to_owned());
        findings.changes.push(ExecutedChange {
            at: Moment(5),
            what: NASTY.to_owned(),
            refused: Some(NASTY.to_owned()),
        });
        let mut evaluation = evaluate(&findings, Linearizability::Violated(vec![NASTY.to_owned()]));
        evaluation.lost.details.push(NASTY.to_owned());
        let page = html(&findings, &evaluation, NASTY);
        assert!(!page.contains("<script") && !page.contains("alert('"));
        assert!(page.matches(&escape(NASTY)).count() >= 12);
    }

    #[tokio::test(start_paused = true)]
    async fn the_page_is_self_contained_and_well_formed() {
        let findings = findings(StoreFault::None, 1).await;
        let evaluation = evaluate(&findings, Linearizability::Linearizable);
        let page = html(&findings, &evaluation, "quorate chaos --seed 1");
        assert!(!page.contains("http") && !page.contains("src=") && !page.contains("@import"));
        assert_well_formed(&page);
        assert!(page.contains("class=\"verdict good\"") && page.contains("quorate chaos --seed 1"));
    }

    #[tokio::test(start_paused = true)]
    async fn a_violated_guarantee_is_shown_with_its_evidence() {
        let findings = findings(StoreFault::LosesWrites, 3).await;
        let evidence = vec!["c1 put a".to_owned(), "c2 found nothing".to_owned()];
        let evaluation = evaluate(&findings, Linearizability::Violated(evidence));
        let page = html(&findings, &evaluation, "");
        assert!(page.contains("class=\"verdict bad\"") && page.contains("Lost writes"));
        assert!(page.contains("c1 put a\nc2 found nothing"));
        assert_well_formed(&page);
    }

    /// Checks that all elements are closed in the right order.
    fn assert_well_formed(page: &str) {
        let mut open: Vec<&str> = Vec::new();
        let body = page.split("</style>").nth(1).unwrap();
        for tag in body.split('<').skip(1) {
            let (tag, _) = tag.split_once('>').unwrap();
            let name = tag.split(' ').next().unwrap();
            match name.strip_prefix('/') {
                _ if tag.ends_with('/') => {}
                Some(name) if ["head", "html"].contains(&name) => {}
                Some(name) => assert_eq!(open.pop(), Some(name)),
                None => open.push(name),
            }
        }
        assert_eq!(open, Vec::<&str>::new());
    }

    #[test]
    fn times_have_a_suitable_unit() {
        let formatted = [7, 1_500, 2_340_000].map(seconds);
        assert_eq!(formatted, ["7 µs", "1 ms", "2.3 s"]);
    }
}
