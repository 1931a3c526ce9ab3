//! The options that select how fresh a read is, and the moments that commands accept.

use std::time::Duration;

use clap::Args;
use futures::TryStreamExt;
use tokio::time::timeout;

use quorate_base::env::clock::Clock;
use quorate_base::types::request::ReadKind;
use quorate_base::types::{KeyRange, Timestamp};
use quorate_client::Kv;
use quorate_client::kv::{ReadOptions, ScanOptions};

use crate::commands::common::failure::Failure;
use crate::commands::common::global::parse_time;
use crate::commands::common::{dates, render, text};

/// Lower numbers would be versions of January 1970. They are times without a unit, or Unix times.
const VERSION_MIN: u64 = 100_000_000_000_000;
/// Timestamps can be this far ahead while all clocks count as right.
pub(crate) const AHEAD_MS_MAX: u64 = 1_000;
/// How long a read waits for the last timestamps of its shards. Without a majority, they are unknown.
const LAST_TIMESTAMPS_WAIT: Duration = Duration::from_secs(2);

/// Consistency of `get` and `scan`; linearizable by default.
#[derive(Debug, Clone, Copy, Args)]
#[group(multiple = false)]
pub struct ConsistencyArgs {
    /// Read from any replica. The result can be outdated by any time
    #[arg(long)]
    follower: bool,
    /// Accept a result that is outdated by up to this time, such as 5s. A replica nearby can then answer alone
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    max_staleness: Option<Duration>,
    /// Accept any result that includes the write with this version
    #[arg(long, value_name = "VERSION")]
    after: Option<u64>,
    /// Read all shards at one moment: `now`, a time ago such as 5m, a date such as 2026-12-20T02:00:03Z, or a version.
    /// History is kept for 10 minutes
    #[arg(long, value_name = "MOMENT", value_parser = Moment::parse)]
    at: Option<Moment>,
}

/// The value of `--at`, in all commands that read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Moment {
    Now,
    Ago(Duration),
    Date(Timestamp),
    /// A version.
    At(Timestamp),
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
            return Ok(Moment::Date(date));
        }
        if let Some(date) = dates::completed(text) {
            return Err(format!(
                "has no time zone; for UTC, write '{date}', or replace its Z with an offset such as +01:00"
            ));
        }

        let forms = "must be now, a time ago such as 5m, a date with its zone such as 2026-12-20T02:00:03Z, or a version";
        parse_time(text.strip_suffix(" ago").unwrap_or(text)).map(Moment::Ago).map_err(|_| forms.to_owned())
    }

    /// Whether it is a time of clocks, which matches the versions only while the timestamps follow the clocks.
    pub(crate) fn is_time(self) -> bool {
        matches!(self, Moment::Ago(_) | Moment::Date(_))
    }

    /// The timestamp for these keys. Times are those of the cluster's clock, and are refused while a shard is ahead of it.
    pub(crate) async fn timestamp(self, kv: &Kv, range: KeyRange) -> Result<Timestamp, Failure> {
        let at = self.unchecked_timestamp(kv, range.clone()).await?;
        if self.is_time() {
            let last = kv.now(range.clone()).await?;
            self.check_not_ahead(last, kv, range).await?;
        }
        Ok(at)
    }

    /// The same for a read, which must also work without a majority. Then only the first shard is checked.
    pub(crate) async fn timestamp_for_read(self, kv: &Kv, range: KeyRange) -> Result<Timestamp, Failure> {
        let at = self.unchecked_timestamp(kv, range.clone()).await?;
        if self.is_time() {
            let last = match timeout(LAST_TIMESTAMPS_WAIT, kv.now(range.clone())).await {
                Ok(Ok(last)) => last,
                Ok(Err(_)) | Err(_) => kv.clock(range.clone()).await?,
            };
            self.check_not_ahead(last, kv, range).await?;
        }
        Ok(at)
    }

    /// While a shard is ahead, writes from before the time can have versions above this timestamp.
    pub(crate) async fn unchecked_timestamp(self, kv: &Kv, range: KeyRange) -> Result<Timestamp, Failure> {
        Ok(match self {
            Moment::Now => kv.now(range).await?,
            Moment::Ago(age) => time_before(kv.clock(range).await?.wall_ms(), age),
            Moment::Date(at) | Moment::At(at) => at,
        })
    }

    /// Fails if the last timestamp is ahead of both this machine and the cluster. One wrong clock is no reason.
    async fn check_not_ahead(self, last: Timestamp, kv: &Kv, range: KeyRange) -> Result<(), Failure> {
        let is_ahead_of = |clock_ms: u64| last.wall_ms() > clock_ms + AHEAD_MS_MAX;
        let now_ms = Clock::system().wall_ms();
        if !is_ahead_of(now_ms) || !node_clock_ms(kv, range).await?.is_none_or(is_ahead_of) {
            return Ok(());
        }

        let at = match self {
            Moment::Now => last,
            Moment::Ago(age) => time_before(now_ms, age),
            Moment::Date(at) | Moment::At(at) => at,
        };
        let lead = render::seconds(Duration::from_millis(last.wall_ms() - now_ms));
        Err(unplaceable(at, &format!("the timestamps of these keys are {lead} ahead of the clocks")))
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

pub(crate) fn time_before(now_ms: u64, age: Duration) -> Timestamp {
    Timestamp::from_wall(now_ms.saturating_sub(u64::try_from(age.as_millis()).unwrap_or(u64::MAX)))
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

impl ConsistencyArgs {
    /// The options for a read of these keys.
    pub async fn options(self, kv: &Kv, range: KeyRange) -> Result<ReadOptions, Failure> {
        let read = match (self.at, self.after, self.max_staleness) {
            (Some(moment), ..) => ReadKind::At(moment.timestamp_for_read(kv, range).await?),
            (None, Some(after), _) => ReadKind::After(Timestamp(after)),
            (None, None, Some(bound)) => ReadKind::MaxStaleness(bound),
            (None, None, None) if self.follower => ReadKind::Follower,
            (None, None, None) => ReadKind::Linearizable,
        };
        Ok(ReadOptions { read, deadline: None })
    }
}
