//! The options that select how fresh a read is.

use std::time::Duration;

use clap::Args;

use quorate_base::types::request::ReadKind;
use quorate_base::types::{KeyRange, Timestamp};
use quorate_client::Kv;
use quorate_client::kv::ReadOptions;

use crate::commands::common::failure::Failure;
use crate::commands::common::global::parse_time;
use crate::commands::common::text;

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
    At(Timestamp),
}

impl Moment {
    pub(crate) fn parse(text: &str) -> Result<Moment, String> {
        if text == "now" {
            return Ok(Moment::Now);
        }
        let at = text::decode_timestamp(text).filter(|at| *at != Timestamp::ZERO);
        let forms = "must be now, a time ago such as 5m, a date with its zone such as 2026-12-20T02:00:03Z, or a version";
        at.map(Moment::At).or_else(|| parse_time(text).ok().map(Moment::Ago)).ok_or_else(|| forms.to_owned())
    }

    /// The timestamp for a read of these keys. Times are those of the cluster's clock.
    pub(crate) async fn timestamp(self, kv: &Kv, range: KeyRange) -> Result<Timestamp, Failure> {
        Ok(match self {
            Moment::Now => kv.now(range).await?,
            Moment::Ago(age) => {
                let age_ms = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
                Timestamp::from_wall(kv.clock(range).await?.wall_ms().saturating_sub(age_ms))
            }
            Moment::At(at) => at,
        })
    }
}

impl ConsistencyArgs {
    /// The options for a read of these keys.
    pub async fn options(self, kv: &Kv, range: KeyRange) -> Result<ReadOptions, Failure> {
        let read = match (self.at, self.after, self.max_staleness) {
            (Some(moment), ..) => ReadKind::At(moment.timestamp(kv, range).await?),
            (None, Some(after), _) => ReadKind::After(Timestamp(after)),
            (None, None, Some(bound)) => ReadKind::MaxStaleness(bound),
            (None, None, None) if self.follower => ReadKind::Follower,
            (None, None, None) => ReadKind::Linearizable,
        };
        Ok(ReadOptions { read, deadline: None })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_moment_is_now_a_time_ago_a_date_or_a_version() {
        assert_eq!(Moment::parse("now"), Ok(Moment::Now));
        assert_eq!(Moment::parse("5s"), Ok(Moment::Ago(Duration::from_secs(5))));
        assert_eq!(Moment::parse("7"), Ok(Moment::At(Timestamp(7))));
        let at = Timestamp::from_wall(1_798_282_519_640);
        assert_eq!(Moment::parse(&at.date()), Ok(Moment::At(at)));
        for wrong in ["0", "yesterday", "2026-12-20T02:00:03"] {
            assert!(Moment::parse(wrong).is_err(), "{wrong}");
        }
    }
}
