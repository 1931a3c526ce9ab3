//! The moments that commands accept.
//!
//! A date or a time ago matches the versions only while the clocks agree. So their values are private, and only
//! [`Moment::timestamp`], which checks the clocks, turns them into a timestamp of a running cluster.

mod dates;

use std::time::Duration;

use futures::TryStreamExt;
use tokio::time::timeout;

use quorate_base::env::clock::Clock;
use quorate_base::types::request::ReadKind;
use quorate_base::types::{KeyRange, Timestamp};
use quorate_client::Kv;
use quorate_client::kv::{ReadOptions, ScanOptions};

use crate::commands::common::environment::Environment;
use crate::commands::common::failure::Failure;
use crate::commands::common::global::parse_time;
use crate::commands::common::{render, text};

/// Lower numbers would be versions of January 1970. They are times without a unit, or Unix times.
const VERSION_MIN: u64 = 100_000_000_000_000;
/// Timestamps can be this far ahead while all clocks count as right.
pub(crate) const AHEAD_MS_MAX: u64 = 1_000;
/// How long a read waits for the last timestamps of its shards. Without a majority, they are unknown.
const LAST_TIMESTAMPS_WAIT: Duration = Duration::from_secs(2);

/// The value of `--at`, `--to` and similar options.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Moment {
    Now,
    Ago(Age),
    Date(Date),
    /// A version.
    At(Timestamp),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Age(Duration);

/// It can come from the clock of this machine, or from that of the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Date(Timestamp);

/// What a command does with a moment.
#[derive(Clone, Copy)]
pub(crate) enum Purpose<'a> {
    /// It stores the state of that moment, so all shards must be checked.
    Copy,
    /// A read must also work without a majority. Then only the first shard is checked.
    Read,
    /// It lists versions with their times. That is the remedy for wrong clocks, so these cause only a warning.
    Listing(&'a Environment),
}

impl Moment {
    pub(crate) fn parse(text: &str) -> Result<Moment, String> {
        let text = text.trim();
        if text == "now" {
            return Ok(Moment::Now);
        }
        if let Ok(number) = text.parse() {
            return check_version(number).map(Moment::At);
        }
        if let Some(date) = dates::parse(text) {
            return Ok(Moment::Date(Date(date)));
        }
        if let Some(date) = dates::completed(text) {
            return Err(format!(
                "has no time zone; for UTC, write '{date}', or replace its Z with an offset such as +01:00"
            ));
        }

        let forms = "must be now, a time ago such as 5m, a date with its zone such as 2026-12-20T02:00:03Z, or a version";
        parse_time(text.strip_suffix(" ago").unwrap_or(text))
            .map(|age| Moment::Ago(Age(age)))
            .map_err(|_| forms.to_owned())
    }

    /// Whether it is a time of clocks, which matches the versions only while the timestamps follow the clocks.
    pub(crate) fn is_time(self) -> bool {
        matches!(self, Moment::Ago(_) | Moment::Date(_))
    }

    /// The timestamp for these keys. A time ago counts from the cluster's clock.
    pub(crate) async fn timestamp(
        self,
        kv: &Kv,
        range: KeyRange,
        purpose: Purpose<'_>,
    ) -> Result<Timestamp, Failure> {
        let at = match self {
            Moment::Now => return Ok(kv.now(range).await?),
            Moment::At(version) => return Ok(version),
            Moment::Ago(Age(age)) => time_before(kv.clock(range.clone()).await?.wall_ms(), age),
            Moment::Date(Date(date)) => date,
        };

        let checking = self.clock_problem(kv, range, purpose);
        if let Purpose::Listing(environment) = purpose {
            // A list from backups must not depend on the cluster.
            if let Ok(Ok(Some(problem))) = timeout(LAST_TIMESTAMPS_WAIT, checking).await {
                environment
                    .notify(format!("warning: {problem}, so this list can begin too early or too late"));
            }
        } else if let Some(problem) = checking.await? {
            return Err(unplaceable(self.by_clock(Clock::system().wall_ms()), &problem));
        }
        Ok(at)
    }

    /// Why this time does not say which versions were written before it.
    async fn clock_problem(
        self,
        kv: &Kv,
        range: KeyRange,
        purpose: Purpose<'_>,
    ) -> Result<Option<String>, Failure> {
        let asked_ms = Clock::system().wall_ms();
        let last_ms = last_timestamp(kv, range.clone(), purpose).await?.wall_ms();
        let now_ms = Clock::system().wall_ms();
        let span = |ms: u64| render::seconds(Duration::from_millis(ms));

        let is_ahead_of = |clock_ms: u64| last_ms > clock_ms + AHEAD_MS_MAX;
        if is_ahead_of(now_ms) && node_clock_ms(kv, range).await?.is_none_or(is_ahead_of) {
            let lead = span(last_ms - now_ms);
            return Ok(Some(format!("the timestamps of these keys are {lead} ahead of the clocks")));
        }

        // The clock of this machine matters only for a date that it can have shown.
        if !matches!(self, Moment::Date(Date(date)) if date.wall_ms() <= now_ms) {
            return Ok(None);
        }
        Ok(if is_ahead_of(now_ms) {
            Some(format!("the cluster is {} ahead of the clock of this machine", span(last_ms - now_ms)))
        } else if last_ms + AHEAD_MS_MAX < asked_ms {
            Some(format!("the cluster is {} behind the clock of this machine", span(asked_ms - last_ms)))
        } else {
            None
        })
    }

    fn by_clock(self, now_ms: u64) -> Timestamp {
        match self {
            Moment::Now => Timestamp::from_wall(now_ms),
            Moment::Ago(Age(age)) => time_before(now_ms, age),
            Moment::Date(Date(at)) | Moment::At(at) => at,
        }
    }
}

/// A moment in the backups of a cluster that may be lost. Only the backups can show that its clocks were wrong.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct BackupMoment {
    pub(crate) at: Timestamp,
    pub(crate) form: Moment,
}

impl BackupMoment {
    /// A time ago counts from `now_ms`.
    pub(crate) fn parse(text: &str, now_ms: u64) -> Result<BackupMoment, String> {
        let form = Moment::parse(text)?;
        Ok(BackupMoment { at: form.by_clock(now_ms), form })
    }
}

/// The refusal of a time that does not say which versions were written before it.
pub(crate) fn unplaceable(at: Timestamp, reason: &str) -> Failure {
    Failure::bad_input(format!(
        "cannot tell which versions were written before {}, because {reason}; nothing was changed, and waiting does not help; give a version instead: \
         the last good one that `quorate history KEY` prints, or {} if no clock had been wrong until that time",
        at.date(),
        text::timestamp(at)
    ))
}

fn time_before(now_ms: u64, age: Duration) -> Timestamp {
    Timestamp::from_wall(now_ms.saturating_sub(u64::try_from(age.as_millis()).unwrap_or(u64::MAX)))
}

/// The cluster's clock, or the last timestamp of a shard with these keys if that is later.
async fn last_timestamp(kv: &Kv, range: KeyRange, purpose: Purpose<'_>) -> Result<Timestamp, Failure> {
    Ok(match purpose {
        Purpose::Copy | Purpose::Listing(_) => kv.now(range).await?,
        Purpose::Read => match timeout(LAST_TIMESTAMPS_WAIT, kv.now(range.clone())).await {
            Ok(Ok(last)) => last,
            Ok(Err(_)) | Err(_) => kv.clock(range).await?,
        },
    })
}

/// The clock of a node with the first keys. `None` if their shard is ahead of it: a replica reports only the later of both.
async fn node_clock_ms(kv: &Kv, range: KeyRange) -> Result<Option<u64>, Failure> {
    let options = ReadOptions { read: ReadKind::Follower, deadline: None };
    let first_key = ScanOptions { limit: Some(1), keys_only: true, options, ..ScanOptions::of(range) };
    let answered = kv.scan(first_key).try_next().await?.map(|page| page.answered);
    Ok(answered.filter(|it| it.timestamp > it.as_of).map(|it| it.timestamp.wall_ms()))
}

fn check_version(number: u64) -> Result<Timestamp, String> {
    let of_unix_time =
        |wall_ms| format!("for that Unix time, write {}", Timestamp::from_wall(wall_ms).date());
    let advice = match number {
        0 => "for the present, write now".to_owned(),
        1..1_000_000_000 => format!("for a time ago, add its unit: {number}s, {number}m or {number}h"),
        1_000_000_000..100_000_000_000 => of_unix_time(number * 1_000),
        100_000_000_000..VERSION_MIN => of_unix_time(number),
        VERSION_MIN.. => return Ok(Timestamp(number)),
    };
    Err(format!("is too small for a version; {advice}"))
}
