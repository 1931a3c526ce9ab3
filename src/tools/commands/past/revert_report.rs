//! The output of `revert`.

use std::collections::BTreeMap;

use serde_json::{Value as Json, json};

use quorate_base::types::{Key, Timestamp};

use crate::commands::common::context::Context;
use crate::commands::common::failure::Failure;
use crate::commands::common::job::Undo;
use crate::commands::common::render::counted;
use crate::commands::common::text;
use crate::commands::data::keys::key_object;
use crate::commands::past::selection::Selection;
use crate::revert::{Counts, LeftOut, Omission, Plan, Reverted};

/// Keys that are shown before the question.
const PREVIEW_KEYS: usize = 20;

pub(crate) struct Report<'a> {
    pub(crate) selection: &'a Selection,
    pub(crate) to: Timestamp,
    pub(crate) left_out: BTreeMap<Omission, LeftOut>,
    pub(crate) context: &'a Context,
}

/// What all batches have done.
#[derive(Debug, Default)]
pub(crate) struct Totals {
    pub(crate) counts: Counts,
    pub(crate) skipped: u64,
    may_have_missed_deletions: bool,
}

impl Report<'_> {
    /// Says what the user may not expect of the comparison.
    pub(super) fn warn(&self, has_earlier_keys: bool) {
        if !has_earlier_keys {
            self.context.note(&format!("warning: none of the selected keys existed at {}", self.to.date()));
        }
        self.note_left_out("; if it is none, add --include-short-lived");
    }

    /// Names the first keys that differ but stay. `about_locks` follows the reason for a key that may be a lock.
    pub(crate) fn note_left_out(&self, about_locks: &str) {
        for (omission, left_out) in &self.left_out {
            let reason = match omission {
                Omission::MayBeLock => &format!("which may be a lock{about_locks}"),
                Omission::Expired => "whose time to live is over",
                Omission::OtherWrite => "which another write has changed",
            };
            for key in &left_out.named {
                self.context.note(&format!("{}, {reason}", self.line("left out", key)));
            }
        }
    }

    /// The result of a dry run, or of a revert without differences.
    pub(super) fn print_plan(&self, plan: &mut Plan, skipped: u64) -> Result<(), Failure> {
        for batch in plan.batches()? {
            batch?.iter().try_for_each(|it| self.print_key(it.action().as_str(), it.key()))?;
        }
        let line = format!("{}; nothing was changed", self.planned(plan.counts(), skipped));
        self.context.print_result(self.object(plan.counts(), skipped, None), &line)
    }

    /// The first keys and the numbers, for the question.
    pub(super) fn preview(&self, plan: &mut Plan, skipped: u64) -> Result<String, Failure> {
        let (counts, mut batches, mut lines) = (plan.counts(), plan.batches()?, Vec::new());
        while lines.len() < PREVIEW_KEYS
            && let Some(batch) = batches.next()
        {
            let shown = batch?.into_iter().take(PREVIEW_KEYS - lines.len());
            lines.extend(shown.map(|it| self.line(it.action().as_str(), it.key())));
        }
        let more = counts.total() - lines.len() as u64;
        lines.extend((more > 0).then(|| format!("and {more} more; --dry-run lists all")));
        lines.push(self.planned(counts, skipped));
        Ok(lines.join("\n"))
    }

    /// Names the skipped keys of a batch, and adds it to the totals.
    pub(super) fn add(&self, reverted: &Reverted, totals: &mut Totals) {
        totals.counts += reverted.counts;
        totals.skipped += reverted.skipped.len() as u64;
        if reverted.may_have_missed_deletions
            && !std::mem::replace(&mut totals.may_have_missed_deletions, true)
        {
            self.context.environment.notify(
                "warning: the cluster lacks the history that shows which keys clients have deleted meanwhile, so these \
                 keys are created again",
            );
        }
        // A closed output must not stop the revert halfway.
        let _ = reverted.skipped.iter().try_for_each(|key| self.print_key("skip", key));
        let _ = self.context.environment.flush();
    }

    /// `before` is the last timestamp before the revert.
    pub(super) fn print_result(
        &self,
        totals: &Totals,
        before: Timestamp,
        undo: Option<&Undo>,
    ) -> Result<(), Failure> {
        let Counts { updated, created, deleted } = totals.counts;
        let line = format!(
            "reverted to {}: {updated} updated, {created} created, {deleted} deleted{}",
            self.to.date(),
            self.omissions()
        );
        let mut object = self.object(totals.counts, totals.skipped, Some(before));
        object["undo"] = undo.map(|undo| undo.command.as_str()).into();
        self.context.print_result(object, &line)?;
        self.context.environment.flush()
    }

    fn planned(&self, Counts { updated, created, deleted }: Counts, skipped: u64) -> String {
        let skipped = if skipped > 0 { format!(", {skipped} to skip") } else { String::new() };
        format!(
            "keys that differ from {}: {updated} to update, {created} to create, {deleted} to delete{skipped}{}",
            self.to.date(),
            self.omissions()
        )
    }

    fn omissions(&self) -> String {
        let mut text = String::new();
        for (omission, left_out) in &self.left_out {
            let reason = match omission {
                Omission::MayBeLock => "with a time to live of up to 10 minutes",
                Omission::Expired => "whose time to live is over",
                Omission::OtherWrite => "that other writes have changed",
            };
            text += &format!("; left out: {} {reason}", counted(left_out.count, "key"));
        }
        text
    }

    fn object(
        &self,
        Counts { updated, created, deleted }: Counts,
        skipped: u64,
        before: Option<Timestamp>,
    ) -> Json {
        let count = |omission| self.left_out.get(&omission).map_or(0, |left_out| left_out.count);
        json!({
            "to": text::timestamp(self.to), "updated": updated, "created": created, "deleted": deleted, "skipped": skipped,
            "short_lived": count(Omission::MayBeLock), "expired": count(Omission::Expired),
            "changed_by_others": count(Omission::OtherWrite), "before": before.map(text::timestamp),
        })
    }

    fn print_key(&self, action: &str, stored: &Key) -> Result<(), Failure> {
        let mut object = key_object(&self.selection.user_key(stored));
        object.insert("action".to_owned(), action.into());
        self.context.print_result(object, &self.line(action, stored))
    }

    fn line(&self, action: &str, stored: &Key) -> String {
        format!("{action} {}", text::shown(&self.selection.user_key(stored)))
    }
}
