//! Promotes the standby at the end of a run. It must then refuse what clients bring from the source, and accept new writes.

use std::sync::Arc;

use futures::StreamExt;
use quorate::client::kv::WriteOptions;
use quorate::client::{Sender, WatchOptions};
use quorate::error::{Error, Result};
use quorate::standby::promote::promote;
use quorate::standby::target::Target;
use quorate::types::{Key, KeyRange, RequestId, Timestamp};
use quorate::wire::request::WatchStart;

/// Returns the violation, if there is one.
pub async fn check(standby: Arc<Sender>) -> Option<String> {
    let checked = promote_and_use(Target::new(standby)).await;
    checked.unwrap_or_else(|error| Some(format!("the promotion of the standby has failed: {error}")))
}

async fn promote_and_use(mut target: Target) -> Result<Option<String>> {
    let complete = target.stored().await?.progress.unwrap_or_default().complete;
    if complete == Timestamp::ZERO {
        return Ok(None);
    }

    // The clocks of the source can be far ahead.
    let clock_ms = target.admin.reach_timestamp(Key::new(), Timestamp::ZERO, None).await?.clock_ms;
    let earlier = Timestamp::from_wall(complete.wall_ms().min(clock_ms) - 1);
    promote(&mut target, false).await?;

    let put = |id| target.kv.put("promoted".into(), "1".into(), WriteOptions { id, deadline: None });
    let repeated = put(Some(RequestId::new(earlier.wall_ms(), [1; 10]))).await;
    if !matches!(repeated, Err(Error::ClockBehind { .. } | Error::TooLateToKnow { .. })) {
        return Ok(Some(format!("the promoted standby answers an id of its source with {repeated:?}")));
    }

    let mut watch = target.kv.watch(WatchOptions::of(KeyRange::ALL).from(WatchStart::After(earlier)));
    if !matches!(watch.next().await, Some(Err(error)) if error.is_history_lost()) {
        return Ok(Some("the promoted standby continues a watch of its source".to_owned()));
    }
    put(None).await.map(|_| None)
}
