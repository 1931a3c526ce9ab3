//! The options that select how fresh a read is.

use std::time::Duration;

use clap::Args;

use quorate_base::types::request::ReadKind;
use quorate_base::types::{KeyRange, Timestamp};
use quorate_client::Kv;
use quorate_client::kv::ReadOptions;

use crate::commands::common::failure::Failure;
use crate::commands::common::global::parse_time;
use crate::commands::common::moment::{Moment, Purpose};

pub const PER_SHARD_ADVICE: &str = "--per-shard reads each shard at its own moment";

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

impl ConsistencyArgs {
    /// The options for a read of these keys.
    pub async fn options(self, kv: &Kv, range: KeyRange) -> Result<ReadOptions, Failure> {
        let read = match (self.at, self.after, self.max_staleness) {
            (Some(moment), ..) => ReadKind::At(moment.timestamp(kv, range, Purpose::Read).await?),
            (None, Some(after), _) => ReadKind::After(Timestamp(after)),
            (None, None, Some(bound)) => ReadKind::MaxStaleness(bound),
            (None, None, None) if self.follower => ReadKind::Follower,
            (None, None, None) => ReadKind::Linearizable,
        };
        Ok(ReadOptions { read, deadline: None })
    }
}

/// Gives up the common moment of the shards.
#[derive(Debug, Clone, Copy, Args)]
pub struct PerShardArgs {
    /// Read each shard at its own moment. The result can have a part of a write to several shards, but may take longer than
    /// the history is kept
    #[arg(long)]
    pub per_shard: bool,
}

impl PerShardArgs {
    pub fn applied_to(self, kv: Kv) -> Kv {
        if self.per_shard { kv.per_shard() } else { kv }
    }
}
