//! The results of all turns, as a table.

use std::collections::BTreeMap;

use crate::load::Case;
use crate::store::Kind;

/// The result of one turn.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Run {
    pub(crate) requests: u64,
    pub(crate) per_second: f64,
    /// Processor time of all nodes for these requests.
    pub(crate) cpu_seconds: f64,
    /// Processor time of the clients for these requests.
    pub(crate) client_cpu_seconds: f64,
    /// The leader changed, so requests were forwarded.
    pub(crate) leader_moved: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Report(BTreeMap<Case, Row>);

/// The turns of all stores with the same requests.
#[derive(Debug, Default)]
struct Row(BTreeMap<Kind, Vec<Run>>);

impl Report {
    pub(crate) fn add(&mut self, case: Case, store: Kind, run: Run) {
        self.0.entry(case).or_default().0.entry(store).or_default().push(run);
    }

    /// Processor time that the nodes of a store have used in its turns.
    pub(crate) fn cpu_seconds(&self, store: Kind) -> f64 {
        self.0.values().flat_map(|row| row.runs(store)).map(|run| run.cpu_seconds).sum()
    }

    pub(crate) fn print(&self) {
        println!(
            "| request | nodes | clients | Quorate/s | etcd/s | ratio | with TLS/s | TLS / plaintext | echo/s | \
             CPU ms: Quorate | etcd | with TLS | clients | |"
        );
        println!("|{}", "---|".repeat(14));
        for (case, row) in &self.0 {
            println!("| {} | {} |", name(case), row.cells().join(" | "));
        }
    }

    /// Differences of a few per cent need many rounds, so each ratio has its uncertainty.
    pub(crate) fn print_other_build(&self) {
        println!("| request | nodes | clients | speed / that of the other build, with 95 % confidence |");
        println!("|---|---|---|---|");
        let mut all = Vec::new();
        for (case, row) in &self.0 {
            let turns = row.runs(Kind::Quorate).iter().zip(row.runs(Kind::OtherBuild));
            let ratios: Vec<f64> = turns.map(|(own, other)| own.per_second / other.per_second).collect();
            println!("| {} | {} |", name(case), mean_ratio(&ratios));
            all.extend(ratios);
        }
        println!("| all | | | {} |", mean_ratio(&all));
    }
}

fn name(case: &Case) -> String {
    format!("{:?} | {:?} | {}", case.operation, case.target, case.clients).to_lowercase()
}

/// The geometric mean, and twice its standard error.
fn mean_ratio(ratios: &[f64]) -> String {
    let count = ratios.len() as f64;
    let mean = ratios.iter().map(|ratio| ratio.ln()).sum::<f64>() / count;
    let variance = ratios.iter().map(|ratio| (ratio.ln() - mean).powi(2)).sum::<f64>() / (count - 1.0);
    format!("{:.3} ± {:.3}", mean.exp(), 2.0 * mean.exp() * (variance / count).sqrt())
}

impl Row {
    fn runs(&self, store: Kind) -> &[Run] {
        self.0.get(&store).map(Vec::as_slice).unwrap_or_default()
    }

    /// Requests per second: the median, since another program may have disturbed a turn.
    fn speed(&self, store: Kind) -> Option<f64> {
        let mut speeds: Vec<f64> = self.runs(store).iter().map(|run| run.per_second).collect();
        speeds.sort_by(f64::total_cmp);
        speeds.get(speeds.len() / 2).copied()
    }

    fn ratio(&self, store: Kind, other: Kind) -> Option<f64> {
        Some(self.speed(store)? / self.speed(other)?)
    }

    /// Processor time for one request. The system counts it in hundredths of a second, so all turns are added up.
    fn cpu_ms(&self, store: Kind, used: fn(&Run) -> f64) -> Option<f64> {
        let runs = self.runs(store);
        let requests: u64 = runs.iter().map(|run| run.requests).sum();
        (requests > 0).then(|| runs.iter().map(used).sum::<f64>() * 1_000.0 / requests as f64)
    }

    fn cells(&self) -> [String; 11] {
        let of_nodes = |run: &Run| run.cpu_seconds;
        let moved = self.0.values().flatten().filter(|run| run.leader_moved).count();
        [
            shown(self.speed(Kind::Quorate), 0),
            shown(self.speed(Kind::Etcd), 0),
            shown(self.ratio(Kind::Quorate, Kind::Etcd), 2),
            shown(self.speed(Kind::QuorateWithTls), 0),
            shown(self.ratio(Kind::QuorateWithTls, Kind::Quorate), 2),
            shown(self.speed(Kind::Echo), 0),
            shown(self.cpu_ms(Kind::Quorate, of_nodes), 2),
            shown(self.cpu_ms(Kind::Etcd, of_nodes), 2),
            shown(self.cpu_ms(Kind::QuorateWithTls, of_nodes), 2),
            shown(self.cpu_ms(Kind::Quorate, |run| run.client_cpu_seconds), 3),
            if moved == 0 { String::new() } else { format!("leader moved in {moved} turns") },
        ]
    }
}

fn shown(number: Option<f64>, digits: usize) -> String {
    number.map_or(String::new(), |number| format!("{number:.digits$}"))
}
