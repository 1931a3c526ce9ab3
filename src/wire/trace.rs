//! Traces of requests, sent to a collector with OTLP over HTTP.
//!
//! Within a task, the current span is a task-local value. Between processes it is the header `traceparent` of W3C Trace
//! Context. Without an [`Exporter`] there are no spans, and a request checks one empty cell.

use std::sync::OnceLock;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::metadata::MetadataMap;
use tracing::warn;

use crate::env::clock::system_ns;
use crate::env::rng::Randomness;
use crate::wire::otlp;
use crate::wire::tls::outside::{HttpClient, HttpRequest};

const HEADER: &str = "traceparent";
/// Full: further spans are dropped.
const SPANS_WAITING_MAX: usize = 8_192;
const EXPORT_INTERVAL: Duration = Duration::from_secs(1);
const EXPORT_MAX: Duration = Duration::from_secs(3);

static SINK: OnceLock<Sink> = OnceLock::new();

tokio::task_local! {
    static CURRENT: Parent;
}

struct Sink {
    spans: mpsc::Sender<otlp::Span>,
    one_in: u64,
}

/// A span as its children name it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Parent {
    trace: u128,
    /// 0: the trace has no span yet.
    span: u64,
}

impl Parent {
    /// The beginning of a trace.
    pub fn of_new_trace() -> Parent {
        Parent { trace: u128::from_be_bytes(Randomness.bytes()), span: 0 }
    }

    /// The span of the caller, if it is traced. Some calls without the header begin a trace if `may_begin`.
    pub fn of_call(headers: &MetadataMap, may_begin: bool) -> Option<Parent> {
        let one_in = SINK.get()?.one_in;
        match headers.get(HEADER) {
            Some(header) => Parent::parse(header.to_str().ok()?),
            None => (may_begin && one_in > 0 && Randomness.below(one_in) == 0).then(Parent::of_new_trace),
        }
    }

    /// `None` if the header is invalid, or if the caller does not record the trace.
    fn parse(header: &str) -> Option<Parent> {
        let mut parts = header.split('-').skip(1);
        let mut number =
            |digits| u128::from_str_radix(parts.next().filter(|part| part.len() == digits)?, 16).ok();
        let (trace, span, flags) = (number(32)?, number(16)?, number(2)?);
        (trace != 0 && flags & 1 == 1).then_some(Parent { trace, span: span as u64 })
    }
}

/// The role of a span, with its number in OTLP.
#[derive(Debug, Clone, Copy)]
pub enum Kind {
    Internal = 1,
    Server = 2,
    Client = 3,
}

/// A span in progress. It ends when it is dropped.
pub struct Span {
    own: Parent,
    message: Box<otlp::Span>,
}

impl Span {
    pub fn begin(name: &str, kind: Kind, parent: Parent) -> Span {
        let own = Parent { span: Randomness.number().max(1), ..parent };
        let message = otlp::Span {
            trace_id: own.trace.to_be_bytes().into(),
            span_id: own.span.to_be_bytes().into(),
            parent_span_id: if parent.span == 0 { Vec::new() } else { parent.span.to_be_bytes().into() },
            name: name.to_owned(),
            kind: kind as i32,
            start_time_unix_nano: system_ns(),
            ..otlp::Span::default()
        };
        Span { own, message: Box::new(message) }
    }

    /// A part of the current span. `None` if this task is not traced.
    pub fn child(name: &str, kind: Kind) -> Option<Span> {
        SINK.get()?;
        CURRENT.try_with(|parent| Span::begin(name, kind, *parent)).ok()
    }

    /// Makes this the current span while some work is done, and ends it.
    pub async fn around<T, E>(mut self, work: impl Future<Output = Result<T, E>>) -> Result<T, E> {
        let result = CURRENT.scope(self.own, work).await;
        self.message.status = result.is_err().then_some(otlp::FAILED);
        result
    }

    /// Names this span in the headers of a call.
    pub(super) fn add_to(&self, headers: &mut MetadataMap) {
        if let Ok(header) = format!("00-{:032x}-{:016x}-01", self.own.trace, self.own.span).parse() {
            headers.insert(HEADER, header);
        }
    }
}

impl Drop for Span {
    fn drop(&mut self) {
        if let Some(sink) = SINK.get() {
            let _ = sink.spans.try_send(otlp::Span {
                end_time_unix_nano: system_ns(),
                ..std::mem::take(&mut self.message)
            });
        }
    }
}

/// Sends the spans of this process.
pub struct Exporter {
    client: HttpClient,
    url: String,
    instance: String,
    spans: mpsc::Receiver<otlp::Span>,
}

impl Exporter {
    /// Turns traces on. One in `one_in` calls of clients without a trace begins one; 0: none. The error is a message for the
    /// user.
    pub fn install(collector: &str, instance: &str, one_in: u64) -> Result<Exporter, String> {
        if !["http://", "https://"].iter().any(|scheme| collector.starts_with(scheme)) {
            return Err(format!("{collector} must begin with http:// or https://"));
        }
        let client = HttpClient::new(collector)?;
        let (sender, spans) = mpsc::channel(SPANS_WAITING_MAX);
        SINK.set(Sink { spans: sender, one_in }).map_err(|_| "traces are already turned on")?;
        let url = format!("{}/v1/traces", collector.trim_end_matches('/').trim_end_matches("/v1/traces"));
        Ok(Exporter { client, url, instance: instance.to_owned(), spans })
    }

    /// Sends spans until `stop`. Those that the collector does not accept are dropped.
    pub async fn run(mut self, stop: CancellationToken) {
        let mut was_accepted = true;
        while !stop.is_cancelled() {
            stop.run_until_cancelled(sleep(EXPORT_INTERVAL)).await;
            if self.spans.is_empty() {
                continue;
            }
            let sent = self.send().await;
            if let (Err(error), true) = (&sent, was_accepted) {
                warn!(%error, "traces are dropped until the collector accepts them");
            }
            was_accepted = sent.is_ok();
        }
    }

    /// Sends the spans that have ended. The error is a message for the user.
    pub async fn send(&mut self) -> Result<(), String> {
        let spans = std::iter::from_fn(|| self.spans.try_recv().ok()).take(SPANS_WAITING_MAX).collect();
        let headers = vec![("content-type", "application/x-protobuf".to_owned())];
        let body = otlp::encode(&self.instance, spans).into();
        let sent = self.client.send(HttpRequest { method: "POST", url: self.url.clone(), headers, body });
        match timeout(EXPORT_MAX, sent).await.map_err(|_| "the collector does not answer")??.status {
            200..300 => Ok(()),
            status => Err(format!("the collector has answered with status {status}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_recorded_traces_are_continued() {
        let parse = |flags| Parent::parse(&format!("00-{:032x}-{:016x}-{flags}", 7, 9));
        assert_eq!(parse("01"), Some(Parent { trace: 7, span: 9 }));
        assert_eq!([parse("00"), parse("1"), Parent::parse("00-7-9-01")], [None; 3]);
    }
}
