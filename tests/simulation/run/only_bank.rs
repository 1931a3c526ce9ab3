//! A short run in which the bank has the only clients, and the faults concern its shards.

use quorate::backup::keys::Keys;
use quorate::client::Kv;
use quorate::client::kv::ReadOptions;

use super::super::bank::{self, Bank};
use super::super::copies::Copies;
use super::super::fault::Plan;
use super::{FIRST, PATIENCE, Run, TRANSFERS};

impl Run {
    pub(super) async fn play_bank(&mut self, plan: &Plan) {
        for id in self.cluster.ids() {
            self.cluster.start(id);
        }
        if !self.wait_for("a first leader", FIRST, Run::settled).await {
            return;
        }
        self.split_accounts().await;
        let target = self.target();
        let (copies, bank) = (Copies::start(&target, &Keys::default()), Bank::start(&target));
        self.inject_faults(plan).await;
        let (mut copies, _) = copies.stop();
        self.cluster.heal();
        self.wait_for("every node is open and every group led", PATIENCE, Run::settled_roughly).await;
        self.cluster.must_not_fail();
        self.wait_for_transfers(&bank).await;
        let copied = copies.iter_mut().filter_map(|copy| {
            Some(format!("copy at {}: {}", copy.at, bank::take_accounts(&mut copy.keys)?))
        });
        bank.stop().await.into_iter().chain(copied).for_each(|violation| self.watch.report(violation));
        self.watch.copies(&copies, &[]);
        self.wait_for("no write is undecided", PATIENCE, Run::decided).await;
        let options = ReadOptions { deadline: Some(PATIENCE), ..ReadOptions::default() };
        let at_end = match Kv::new(self.sender()).batch_get(bank::accounts(), options).await {
            Ok(read) => bank::violation(&read.found),
            Err(error) => Some(format!("the accounts cannot be read: {error}")),
        };
        at_end.into_iter().for_each(|violation| self.watch.report(format!("at the end: {violation}")));
    }

    pub(super) async fn split_accounts(&mut self) {
        for (splits, border) in (1..).zip(bank::borders()) {
            self.split_at(border);
            let is_split = |run: &Run| match run.watch.statistics().splits >= splits {
                true => run.settled(),
                false => Err("no answer".to_owned()),
            };
            self.wait_for("the accounts are split", PATIENCE, is_split).await;
        }
    }

    /// Waits until the bank has made some further transfers.
    pub(super) async fn wait_for_transfers(&mut self, bank: &Bank) {
        let goal = bank.transfers() + TRANSFERS;
        let reached = |_: &Run| match bank.transfers() >= goal {
            true => Ok(()),
            false => Err(format!("{} of {goal}", bank.transfers())),
        };
        self.wait_for("clients can write to several shards", PATIENCE, reached).await;
        self.transfers = bank.transfers();
    }
}
