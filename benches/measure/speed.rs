//! Compares the requests per second of stores in turns, and prints them as rows of a table.

use std::time::Duration;

use super::load::{self, Done};
use super::requests::Load;
use super::turns::{Spread, Turns};
use crate::Failed;
use crate::stores::usage::cpu_seconds;
use crate::stores::{Contestant, Routes, Store};

/// The warm-up of a turn takes this part of its measured time.
pub(crate) const WARM_UP_DIVISOR: u32 = 5;

/// The turns of all stores with the same requests. The first store is the base of the second ratio.
pub(crate) struct Comparison {
    rows: Vec<Row>,
}

struct Row {
    store: String,
    is_etcd: bool,
    turns: Vec<Turn>,
}

pub(crate) struct Turn {
    done: Done,
    used: Used,
    has_moved_leader: bool,
}

/// A turn that has begun.
pub(crate) struct OpenTurn<'a> {
    pub(crate) routes: Routes,
    store: &'a Store,
    before: Used,
}

/// Totals that rise with the requests.
struct Used {
    node_cpu_seconds: f64,
    client_cpu_seconds: f64,
    /// Log entries; 0 if they are not known.
    entries: u64,
}

impl Comparison {
    /// Gives each contestant turns of this length.
    pub(crate) async fn of_load(
        contestants: &[Contestant<'_>],
        load: Load,
        turns: Turns,
        length: Duration,
    ) -> Result<Comparison, Failed> {
        let work = async |routes: &Routes, turn| {
            load.run(routes, turn, length / WARM_UP_DIVISOR, load::after(length)).await
        };
        Comparison::of(contestants, turns, work).await
    }

    /// `work` receives the number of the round.
    pub(crate) async fn of(
        contestants: &[Contestant<'_>],
        turns: Turns,
        work: impl AsyncFn(&Routes, u64) -> Result<Done, Failed>,
    ) -> Result<Comparison, Failed> {
        let turn = async |contestant: &mut Contestant<'_>, round| {
            let turn = OpenTurn::begin(*contestant).await?;
            let done = work(&turn.routes, round).await?;
            turn.end_when_idle(done).await
        };
        let results = turns.take(&mut contestants.to_vec(), turn).await?;
        Ok(Comparison::of_turns(contestants, results))
    }

    /// `results` has the turns of each contestant.
    pub(crate) fn of_turns(contestants: &[Contestant<'_>], results: Vec<Vec<Turn>>) -> Comparison {
        let rows = contestants.iter().zip(results).map(|(contestant, turns)| Row {
            store: contestant.name(),
            is_etcd: contestant.store.is_etcd(),
            turns,
        });
        Comparison { rows: rows.collect() }
    }

    /// `columns` are those that the caller of [`Comparison::print`] fills.
    pub(crate) fn print_header(columns: &[&str]) {
        println!(
            "| {} | store | per second | ratio to etcd | to the first store | CPU ms | of the clients | \
             requests per entry | |",
            columns.join(" | ")
        );
        println!("|{}", "---|".repeat(columns.len() + 8));
    }

    pub(crate) fn print(&self, cells: &str) {
        for (index, row) in self.rows.iter().enumerate() {
            let shown = |ratio: Option<Spread>| ratio.map_or(String::new(), |ratio| ratio.to_string());
            let requests = row.sum(|turn| turn.done.requests as f64);
            let entries = row.sum(|turn| turn.used.entries as f64);
            let cpu_ms = |used: fn(&Turn) -> f64| row.sum(used) * 1_000.0 / requests;
            // Reads cause no entries, but placement writes a few.
            let has_entries = entries > 0.0 && requests / entries < 1_000.0;
            println!(
                "| {cells} | {} | {:.0} | {} | {} | {:.3} | {:.3} | {} | {} |",
                row.store,
                Spread::of(row.speeds()).median,
                shown(self.ratio_to_etcd(index).filter(|_| !row.is_etcd)),
                shown((index > 0 && !row.is_etcd).then(|| self.ratio_to_first(index))),
                cpu_ms(|turn| turn.used.node_cpu_seconds),
                cpu_ms(|turn| turn.used.client_cpu_seconds),
                if has_entries { format!("{:.1}", requests / entries) } else { String::new() },
                row.remarks().join("; "),
            );
        }
    }

    /// Fails if a request has failed.
    pub(crate) fn check(&self) -> Result<(), Failed> {
        let mut errors = self.rows.iter().flat_map(|row| &row.turns).flat_map(|turn| &turn.done.errors);
        errors.next().map_or(Ok(()), |error| Err(format!("a request has failed: {error}").into()))
    }

    pub(crate) fn ratio_to_etcd(&self, index: usize) -> Option<Spread> {
        let etcd = self.rows.iter().find(|row| row.is_etcd)?;
        Some(Spread::of_ratios(&self.rows[index].speeds(), &etcd.speeds()))
    }

    fn ratio_to_first(&self, index: usize) -> Spread {
        Spread::of_ratios(&self.rows[index].speeds(), &self.rows[0].speeds())
    }
}

impl<'a> OpenTurn<'a> {
    pub(crate) async fn begin(contestant: Contestant<'a>) -> Result<OpenTurn<'a>, Failed> {
        let (store, routes) = (contestant.store, contestant.routes().await?);
        Ok(OpenTurn { routes, store, before: Used::of(store).await? })
    }

    /// Work that a store puts off counts as its processor time, and does not slow the next store down.
    pub(crate) async fn end_when_idle(self, done: Done) -> Result<Turn, Failed> {
        self.store.wait_idle().await?;

        let used = Used::of(self.store).await?.since(&self.before);
        let has_moved_leader = self.store.routes().await?.leaders != self.routes.leaders;
        Ok(Turn { done, used, has_moved_leader })
    }
}

impl Row {
    fn speeds(&self) -> Vec<f64> {
        self.turns.iter().map(|turn| turn.done.per_second).collect()
    }

    /// The system counts processor time in hundredths of a second, so all turns are added up.
    fn sum(&self, figure: fn(&Turn) -> f64) -> f64 {
        self.turns.iter().map(figure).sum()
    }

    fn remarks(&self) -> Vec<String> {
        let failed: usize = self.turns.iter().map(|turn| turn.done.errors.len()).sum();
        let moved = self.turns.iter().filter(|turn| turn.has_moved_leader).count();
        let remarks = [(failed, "requests failed"), (moved, "turns with a change of shards or leaders")];
        remarks
            .iter()
            .filter(|(count, _)| *count > 0)
            .map(|(count, what)| format!("{count} {what}"))
            .collect()
    }
}

impl Used {
    async fn of(store: &Store) -> Result<Used, Failed> {
        let entries = match store.cluster() {
            Ok(cluster) => cluster.entries().await?,
            Err(_) => 0,
        };
        let client_cpu_seconds = cpu_seconds(std::process::id())?;
        Ok(Used { node_cpu_seconds: store.cpu_seconds()?, client_cpu_seconds, entries })
    }

    fn since(&self, before: &Used) -> Used {
        Used {
            node_cpu_seconds: self.node_cpu_seconds - before.node_cpu_seconds,
            client_cpu_seconds: self.client_cpu_seconds - before.client_cpu_seconds,
            entries: self.entries.saturating_sub(before.entries),
        }
    }
}
