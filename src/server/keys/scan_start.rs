//! Reads the first page of a scan that goes beyond its first shard, and chooses the moment for further pages.
//!
//! If that page is also the last one, it is confirmed as `scan_cut.rs` describes. While only one of its shards changes, that
//! shard is asked again, and so needs no check. If several change, further attempts would rarely pass, and their writes are
//! delayed at once. The delay lasts only until the timestamps are confirmed; the keys are read afterwards.
//!
//! Otherwise all pages are read at one timestamp, which is not below the last one of any shard in the range. That orders two
//! writes in different shards only as well as the clocks agree: see `cluster_clock.rs`.

use std::time::Duration;

use futures::future::BoxFuture;
use tokio::time::timeout;

use quorate_api::error::{Error, Result};
use quorate_api::wire::request::{Page, Scan, ScanMoment};
use quorate_base::injected::is_injected;
use quorate_base::types::key::merged;
use quorate_base::types::keyspace::{etcd_range, outside_etcd};
use quorate_base::types::{KeyRange, Timestamp};

use crate::host::Host;
use crate::keys::scan_cut::{Cut, PartRead, Reading};
use crate::keys::scan_moment::Moment;
use crate::keys::scan_survey::Survey;
use crate::keys::{range_checks, scan_cut, scan_survey};
use crate::request::context::Context;

/// Checks of a page that may fail before writes are delayed.
const FAILURES_MAX: usize = 3;
/// A page that reaches further than expected asks so many times the shards.
const WINDOW_GROWTH: usize = 4;
/// How long a scan waits for shards that it may never reach.
const PATIENCE: Duration = Duration::from_secs(1);
/// A caller with full pages usually reads on. Its scan outwaits a failover, since it would fail at a busy shard that it has left out.
const FULL_PAGE_PATIENCE: Duration = Duration::from_secs(3);
const FULL_PAGE_KEYS: u32 = 1_000;
/// The most by which the moment of several pages is behind the clock. An older one could leave the history with the next write.
/// A newer one would be ahead of overloaded shards, so that the first page would have to be read again.
const MOMENT_AGE_MS_MAX: u64 = 3_000;
/// The same if a shard has not answered. The scan fails at that shard if it has a write above the moment.
const PARTIAL_MOMENT_AGE_MS_MAX: u64 = 250;
/// An idle shard that is further behind another one of a page gets a log entry. Otherwise the timestamp of the page would be
/// older than the history of the busy shard, and no watch could begin there.
const SPREAD_MS_MAX: u64 = 60_000;

/// Reads a page in a cut.
pub(crate) type ReadPage<'a> = dyn Fn(Cut) -> BoxFuture<'a, Result<Reading>> + Sync + 'a;

/// The beginning of one scan.
pub(crate) struct ScanStart<'a> {
    host: &'a Host,
    scan: &'a Scan,
    context: Context<'a>,
    read: &'a ReadPage<'a>,
    cut: Cut,
    /// How many further shards are asked at once.
    window: usize,
    /// Known once all shards were asked.
    moment: Option<Moment>,
    /// Keys that were all current together at the timestamps of the cut.
    confirmed: Vec<KeyRange>,
}

impl<'a> ScanStart<'a> {
    /// The range of `scan` has all stored keys that `read` can reach.
    pub(crate) fn new(
        host: &'a Host,
        scan: &'a Scan,
        context: Context<'a>,
        read: &'a ReadPage<'a>,
    ) -> ScanStart<'a> {
        let cut = Cut::default();
        ScanStart { host, scan, context, read, cut, window: usize::MAX, moment: None, confirmed: Vec::new() }
    }

    /// The first page of a scan whose first shard has answered with `first`.
    pub(super) async fn after(mut self, first: Page) -> Result<Page> {
        let is_full = scan_cut::filling(self.scan, &first).is_none();
        let range = scan_cut::range_of(self.scan, &first);
        let as_of = first.as_of;
        drop(first);
        if is_full || !range_checks::is_available(self.host) {
            return self.read_at_moment().await;
        }

        self.cut = Cut::of(range, as_of);
        if self.scan.moment == ScanMoment::OneUpToLimit {
            self.window = 1;
        }
        self.extend(0).await?;
        self.first_page().await
    }

    /// The first page of a scan that has keys in every shard. Such a page is expensive. So busy shards are read at the moment of
    /// further pages, and the page can be kept if there are any.
    pub(crate) async fn in_all_shards(mut self) -> Result<Page> {
        if !range_checks::is_available(self.host) {
            return self.read_at_moment().await;
        }

        self.extend(1).await?;
        let at = self.moment().await?.at;
        let behind = self.cut.ranges(|part| part.last < at);
        self.cut.add(scan_survey::ask_leaders(self.host, behind, self.context).await?);
        self.cut.lower_to(at);
        self.first_page().await
    }

    async fn first_page(mut self) -> Result<Page> {
        let mut failures = 0;
        let mut busy_spans = Vec::new();
        loop {
            let Some(reading) = self.fill_page().await? else {
                return self.read_at_moment().await;
            };
            if !scan_cut::is_last(self.scan, &reading.page) {
                return self.continue_after(reading).await;
            }

            let changed = self.changed_parts(&reading).await?;
            if changed.is_empty() {
                return Ok(self.last_page(reading).await);
            }

            failures += 1;
            if changed.len() == 1 && failures < FAILURES_MAX {
                self.ask_again(changed).await?;
            } else {
                let spans = reading.reads.iter().flat_map(|read| outside_etcd(&read.span));
                busy_spans = merged(spans.chain(busy_spans));
                drop(reading);
                self.confirm_with_delay(&busy_spans).await?;
            }
        }
    }

    /// Reads a page, and extends the cut as far as that needs. `None`: the last timestamps of the shards cannot be read.
    async fn fill_page(&mut self) -> Result<Option<Reading>> {
        let mut losses = 0;
        while losses < FAILURES_MAX {
            let reading = match (self.read)(self.cut.clone()).await {
                // The first write after a long pause ends the history of the last timestamp before it.
                Err(error) if error.is_history_lost() => {
                    losses += 1;
                    self.ask_again(self.cut.ranges(|_| true)).await?;
                    continue;
                }
                reading => reading?,
            };
            if !reading.is_cut_short {
                return Ok(Some(reading));
            }

            // The caller may stop after the keys before an unavailable shard.
            let may_end = self.scan.moment == ScanMoment::One && !reading.page.items.is_empty();
            self.window = self.window.saturating_mul(WINDOW_GROWTH);
            match self.extend(1).await {
                Err(Error::Unavailable { .. }) if may_end => return Ok(Some(reading)),
                extended => extended?,
            }
        }
        Ok(None)
    }

    /// Asks the next shards behind the cut, of which the first `needed` must answer.
    async fn extend(&mut self, needed: usize) -> Result<()> {
        let Some(rest) = self.cut.rest(self.scan) else {
            return Err(Error::Internal("a scan has no shard behind its page".to_owned()));
        };

        let ranges: Vec<KeyRange> = self.shards(rest).take(self.window).collect();
        let reaches_end = ranges.len() < self.window;
        let survey = self.ask(ranges, needed).await?;

        self.moment = reaches_end.then(|| self.moment_of(&survey));
        self.cut.add(survey.parts);
        Ok(())
    }

    async fn ask_again(&mut self, ranges: Vec<KeyRange>) -> Result<()> {
        self.confirmed.clear();
        self.cut.add(scan_survey::ask_all(self.host, ranges, self.context).await?);
        Ok(())
    }

    /// The parts that keep a page from being one moment. The one that needs no check is named only together with others.
    async fn changed_parts(&self, reading: &Reading) -> Result<Vec<KeyRange>> {
        if reading.is_within(&self.confirmed) || is_injected("page-not-confirmed") {
            return Ok(Vec::new());
        }

        let moment = self.cut.moment_of(&reading.reads);
        let (latest, others): (Vec<PartRead>, Vec<PartRead>) =
            reading.reads.iter().cloned().partition(|read| Some(&read.part) == moment);
        let mut changed = scan_survey::changed_parts(self.host, others, self.context).await?;
        if changed.len() == 1 {
            changed.extend(scan_survey::changed_parts(self.host, latest, self.context).await?);
        }
        Ok(changed)
    }

    /// Delays the writes in these ranges until the cut has one moment of them.
    async fn confirm_with_delay(&mut self, ranges: &[KeyRange]) -> Result<()> {
        while !self.context.left().is_zero() {
            let delay = range_checks::delay_writes(self.host, ranges.to_vec(), self.context).await;
            let is_confirmed = self.confirm(ranges).await;
            delay.end(self.host, self.context).await;

            if is_confirmed? {
                self.confirmed = merged(ranges.iter().cloned().chain([etcd_range()]));
                return Ok(());
            }
        }
        Err(Error::unavailable("one moment of all shards", "their keys keep changing"))
    }

    async fn confirm(&mut self, ranges: &[KeyRange]) -> Result<bool> {
        self.ask_again(self.cut.ranges(|part| ranges.iter().any(|range| range.overlaps(&part.range))))
            .await?;
        Ok(!scan_survey::has_changed(self.host, self.cut.read_ranges(ranges), self.context).await?)
    }

    /// Without the log entries, for example with a full disk, the page only has an older timestamp.
    async fn last_page(&self, reading: Reading) -> Page {
        let highest = reading.timestamps().max().unwrap_or_default();
        let recent = Timestamp::from_wall(highest.wall_ms().saturating_sub(SPREAD_MS_MAX));

        let raising = scan_survey::raise(self.host, &reading.reads, recent, self.context);
        let is_raised = matches!(timeout(PATIENCE.min(self.context.left() / 2), raising).await, Ok(Ok(true)));
        reading.into_last_page(if is_raised { recent } else { Timestamp::ZERO })
    }

    /// Keeps a page that is not the last one if it is the same at the moment of the others.
    async fn continue_after(mut self, reading: Reading) -> Result<Page> {
        let moment = self.moment().await?;
        let readable = moment.readable(self.scan);
        let may_be_kept =
            reading.timestamps().all(|as_of| as_of <= moment.at) && reading.is_within(&[readable]);
        if may_be_kept && scan_survey::raise(self.host, &reading.reads, moment.at, self.context).await? {
            return Ok(moment.stamp(reading.page));
        }

        drop(reading);
        self.read_at_moment().await
    }

    async fn read_at_moment(mut self) -> Result<Page> {
        let moment = self.moment().await?;
        read_at(&moment, self.scan, self.read).await
    }

    async fn moment(&mut self) -> Result<Moment> {
        if let Some(moment) = &self.moment {
            return Ok(moment.clone());
        }

        // A node of 0.11.0 could not continue a moment that leaves shards out.
        let needed = if range_checks::is_available(self.host) { 1 } else { usize::MAX };
        let survey = self.ask(self.shards(self.scan.range.clone()).collect(), needed).await?;
        let moment = self.moment_of(&survey);
        Ok(self.moment.insert(moment).clone())
    }

    /// For the answers of all shards that are not in the cut.
    fn moment_of(&self, survey: &Survey) -> Moment {
        let age_ms = if survey.unanswered.is_some() { PARTIAL_MOMENT_AGE_MS_MAX } else { MOMENT_AGE_MS_MAX };
        let recent = Timestamp::from_wall(self.host.clock.wall_ms().saturating_sub(age_ms));
        Moment {
            at: recent.max(survey.highest).max(self.cut.highest()),
            unanswered: survey.unanswered.clone(),
        }
    }

    async fn ask(&self, ranges: Vec<KeyRange>, needed: usize) -> Result<Survey> {
        let reads_on = self.scan.moment == ScanMoment::One && self.scan.keys_max >= FULL_PAGE_KEYS;
        let patience = if reads_on { FULL_PAGE_PATIENCE } else { PATIENCE };
        scan_survey::ask(self.host, ranges, needed, patience, self.context).await
    }

    /// Divides a range by shard, in the order of the scan.
    fn shards(&self, range: KeyRange) -> impl Iterator<Item = KeyRange> + use<'a> {
        let host = self.host;
        let skips_etcd = self.scan.skips_etcd;
        let locate = move |key: &[u8]| Some(shard_or_gap(host, key));
        let shards = scan_cut::divide(Scan { range, ..self.scan.clone() }, locate);
        shards.filter(move |shard| !(skips_etcd && etcd_range().covers(shard)))
    }
}

/// The range of the shard with a key. The route of a lost shard is forgotten; then it is the gap between the known shards.
fn shard_or_gap(host: &Host, key: &[u8]) -> KeyRange {
    if let Some(shard) = host.cluster.locate_shard(key) {
        return shard.range;
    }

    let mut gap = KeyRange::ALL;
    host.cluster.router.for_each_shard(|shard| {
        let sides = gap.without(&shard.range);
        if let Some(side) = sides.into_iter().find(|side| side.contains(key)) {
            gap = side;
        }
    });
    gap
}

/// A page at the moment of several pages. A shard that has not reached it is raised when it is read.
pub(super) async fn read_at(moment: &Moment, scan: &Scan, read: &ReadPage<'_>) -> Result<Page> {
    let reading = read(Cut::of(moment.readable(scan), moment.at)).await?;
    Ok(moment.stamp(reading.page))
}
