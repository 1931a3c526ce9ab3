//! The options that select how fresh a read is.

use std::time::Duration;

use clap::Args;

use crate::cli::failure::Failure;
use crate::cli::parse_time;
use crate::client::Kv;
use crate::client::kv::ReadOptions;
use crate::types::request::ReadKind;
use crate::types::{KeyRange, Timestamp};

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
    /// Read all shards at one moment: `now`, a time ago such as 5m, or a version. History is kept for 10 minutes
    #[arg(long, value_name = "MOMENT", value_parser = Moment::parse)]
    at: Option<Moment>,
}

#[derive(Debug, Clone, Copy)]
enum Moment {
    Now,
    Ago(Duration),
    Version(Timestamp),
}

impl Moment {
    fn parse(text: &str) -> Result<Moment, String> {
        match (text, text.parse()) {
            ("now", _) => Ok(Moment::Now),
            (_, Ok(version)) => Ok(Moment::Version(Timestamp(version))),
            (_, Err(_)) => parse_time(text)
                .map(Moment::Ago)
                .map_err(|_| "must be now, a time such as 5m, or a version".to_owned()),
        }
    }
}

impl ConsistencyArgs {
    /// The options for a read of these keys. Times are those of the cluster's clock.
    pub async fn options(self, kv: &Kv, range: KeyRange) -> Result<ReadOptions, Failure> {
        let read = match (self.at, self.after, self.max_staleness) {
            (Some(Moment::Now), ..) => ReadKind::At(kv.now(range).await?),
            (Some(Moment::Ago(age)), ..) => {
                let age_ms = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
                ReadKind::At(Timestamp::from_wall(kv.clock(range).await?.wall_ms().saturating_sub(age_ms)))
            }
            (Some(Moment::Version(at)), ..) => ReadKind::At(at),
            (None, Some(after), _) => ReadKind::After(Timestamp(after)),
            (None, None, Some(bound)) => ReadKind::MaxStaleness(bound),
            (None, None, None) if self.follower => ReadKind::Follower,
            (None, None, None) => ReadKind::Linearizable,
        };
        Ok(ReadOptions { read, deadline: None })
    }
}
