//! The lines of a watch over HTTP.

use std::time::Duration;

use futures::stream::BoxStream;
use futures::{StreamExt, stream};
use serde_json::{Value as Json, json};
use tokio::time::timeout;
use tonic::Status;

use quorate_api::wire::convert::kv::decode_version;
use quorate_api::wire::output::change_object;
use quorate_api::wire::proto::v1::WatchResponse;

use crate::ports::http_api::refusal::Refusal;

/// Proxies close a response that is silent, usually after 30 or 60 s.
const SILENCE_MAX: Duration = Duration::from_secs(15);

/// The text of each message. A silent watch repeats its last `resolved`, which every client understands and which needs no
/// request to a shard. There is no such line before the first `resolved`, because that one marks the start of the watch.
pub(super) fn lines(
    messages: BoxStream<'static, Result<WatchResponse, Status>>,
) -> BoxStream<'static, String> {
    let lines = stream::unfold((messages, 0_u64), |(mut messages, resolved)| async move {
        let message = match timeout(SILENCE_MAX, messages.next()).await {
            Ok(message) => message?,
            Err(_elapsed) if resolved == 0 => messages.next().await?,
            Err(_elapsed) => Ok(WatchResponse { changes: Vec::new(), resolved }),
        };
        let resolved = message.as_ref().map_or(resolved, |message| message.resolved.max(resolved));
        Some((lines_of(message), (messages, resolved)))
    });
    lines.boxed()
}

fn lines_of(message: Result<WatchResponse, Status>) -> String {
    let objects = match message {
        Ok(WatchResponse { changes, resolved }) => {
            let changes = changes.into_iter().map(|change| change_object(&decode_version(change)).into());
            changes.chain((resolved > 0).then(|| json!({ "resolved": resolved.to_string() }))).collect()
        }
        Err(status) => vec![Json::from(Refusal::from(status).object)],
    };
    objects.iter().map(|object| format!("{object}\n")).collect()
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;
    use quorate_api::wire::proto::v1::KeyVersion;

    fn silent_after(messages: Vec<WatchResponse>) -> BoxStream<'static, String> {
        lines(stream::iter(messages).map(Ok::<_, Status>).chain(stream::pending()).boxed())
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_watch_repeats_its_last_resolved_timestamp_and_invents_none() {
        let start = WatchResponse { changes: Vec::new(), resolved: 7 };
        let change =
            WatchResponse { changes: vec![KeyVersion { version: 9, ..KeyVersion::default() }], resolved: 0 };
        let began = Instant::now();
        let sent: Vec<String> = silent_after(vec![start, change.clone()]).take(4).collect().await;
        assert_eq!(sent[2..].concat(), "{\"resolved\":\"7\"}\n".repeat(2));
        assert_eq!(began.elapsed().as_secs(), 30);

        let mut not_started = silent_after(vec![change]).skip(1);
        assert_eq!(timeout(SILENCE_MAX * 4, not_started.next()).await.ok(), None);
    }
}
