//! Traces of requests, sent to a collector with OTLP over HTTP.
//!
//! Within a task, the current span is a task-local value. Between processes it is the header `traceparent` of W3C Trace
//! Context. Without an [`Exporter`] there are no spans, and a request checks one empty cell.

mod otlp;
pub mod settings;

use std::sync::{Mutex, OnceLock};
use std::time::Duration;

use time::OffsetDateTime;
use time::format_description::well_known::Rfc2822;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::metadata::MetadataMap;
use tracing::warn;

use quorate_base::env::clock::system_ns;
use quorate_base::env::rng::Randomness;
use quorate_base::env::sync::Locked;

use crate::wire::http_client::{HttpClient, HttpRequest, HttpResponse};
use crate::wire::trace::settings::TraceSettings;

const HEADER: &str = "traceparent";
/// Full: further spans are dropped.
const SPANS_WAITING_MAX: usize = 8_192;
const EXPORT_INTERVAL: Duration = Duration::from_secs(1);
/// Time limit for one attempt, and for all attempts of a process that ends.
const EXPORT_MAX: Duration = Duration::from_secs(3);
/// How long a running node repeats an export.
const RETRIES_MAX: Duration = Duration::from_secs(60);
/// The pauses between attempts begin with about this one, and double.
const PAUSE_FIRST: Duration = Duration::from_millis(500);
/// Calls of clients per second whose trace is continued. Otherwise any client could flood the collector through a node.
const FOLLOWED_PER_SECOND_MAX: u32 = 100;
const SECOND_NS: u64 = 1_000_000_000;

static SINK: OnceLock<Sink> = OnceLock::new();

tokio::task_local! {
    static CURRENT: Parent;
}

struct Sink {
    spans: mpsc::Sender<otlp::Span>,
    one_in: u64,
    followed: Mutex<FollowedCalls>,
}

/// Counts the traced calls of clients in the current second.
#[derive(Default)]
struct FollowedCalls {
    second: u64,
    count: u32,
}

impl FollowedCalls {
    fn admit(&mut self, second: u64) -> bool {
        let before = if self.second == second { self.count } else { 0 };
        *self = FollowedCalls { second, count: before.saturating_add(1) };
        before < FOLLOWED_PER_SECOND_MAX
    }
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

    /// The span of the caller, if it is traced. Some calls of clients without the header begin a trace. Calls of nodes have
    /// no limit, so that traces are complete.
    pub fn of_call(headers: &MetadataMap, is_of_client: bool) -> Option<Parent> {
        SINK.get()?;
        Parent::of_header(headers.get(HEADER).map(|header| header.as_bytes()), is_of_client)
    }

    /// Like [`Parent::of_call`], with the value of the header.
    pub fn of_header(header: Option<&[u8]>, is_of_client: bool) -> Option<Parent> {
        let Sink { one_in, followed, .. } = SINK.get()?;
        let admit = || followed.locked().admit(system_ns() / SECOND_NS);
        match header {
            Some(header) => Parent::parse(str::from_utf8(header).ok()?).filter(|_| !is_of_client || admit()),
            None => {
                (is_of_client && *one_in > 0 && Randomness.below(*one_in) == 0).then(Parent::of_new_trace)
            }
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

    /// The header that names this span.
    pub(super) fn traceparent(&self) -> String {
        format!("00-{:032x}-{:016x}-01", self.own.trace, self.own.span)
    }

    /// Names this span in the headers of a call.
    pub(super) fn add_to(&self, headers: &mut MetadataMap) {
        if let Ok(header) = self.traceparent().parse() {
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
    settings: TraceSettings,
    spans: mpsc::Receiver<otlp::Span>,
    /// The request with the spans that are being sent. It is kept here, so that a stop does not lose it.
    sending: Option<HttpRequest>,
}

impl Exporter {
    /// Turns traces on. One in `one_in` calls of clients without a trace begins one; 0: none. The error is a message for the
    /// user.
    pub fn install(mut settings: TraceSettings, instance: &str, one_in: u64) -> Result<Exporter, String> {
        if !["http://", "https://"].iter().any(|scheme| settings.url.starts_with(scheme)) {
            return Err(format!("{} must begin with http:// or https://", settings.url));
        }
        let client = HttpClient::new(&settings.url)?;
        let (sender, spans) = mpsc::channel(SPANS_WAITING_MAX);
        let sink = Sink { spans: sender, one_in, followed: Mutex::default() };
        SINK.set(sink).map_err(|_| "traces are already turned on")?;
        settings.attributes.entry("service.instance.id".to_owned()).or_insert_with(|| instance.to_owned());
        settings.headers.retain(|(name, _)| !name.eq_ignore_ascii_case("content-type"));
        settings.headers.push(("content-type".to_owned(), "application/x-protobuf".to_owned()));
        Ok(Exporter { client, settings, spans, sending: None })
    }

    /// Sends spans until `stop`. Those that the collector does not accept in time are dropped.
    pub async fn run(mut self, stop: CancellationToken) {
        stop.run_until_cancelled(self.send_regularly()).await;
        if let Err(error) = self.finish().await {
            warn!(%error, "the last traces are dropped");
        }
    }

    /// Sends all spans that have ended, for a process that ends. The error is a message for the user.
    pub async fn finish(mut self) -> Result<(), String> {
        let until = Instant::now() + EXPORT_MAX;
        if self.sending.is_some() {
            self.send(until).await?;
        }
        if self.spans.is_empty() { Ok(()) } else { self.send(until).await }
    }

    /// Never returns. Cancel-safe, as [`Exporter::send`].
    async fn send_regularly(&mut self) {
        let mut was_accepted = true;
        loop {
            sleep(EXPORT_INTERVAL).await;
            if self.spans.is_empty() {
                continue;
            }
            let sent = self.send(Instant::now() + RETRIES_MAX).await;
            if let (Err(error), true) = (&sent, was_accepted) {
                warn!(%error, "traces are dropped until the collector accepts them");
            }
            was_accepted = sent.is_ok();
        }
    }

    /// Sends one request. Cancel-safe: the next call sends it again.
    async fn send(&mut self, until: Instant) -> Result<(), String> {
        let request = self.sending.get_or_insert_with(|| {
            let spans = std::iter::from_fn(|| self.spans.try_recv().ok()).take(SPANS_WAITING_MAX).collect();
            let TraceSettings { url, headers, attributes } = &self.settings;
            let body = otlp::encode(attributes, spans).into();
            HttpRequest { method: "POST", url: url.clone(), headers: headers.clone(), body }
        });
        let delivered = deliver(&self.client, request, until).await;
        self.sending = None;
        delivered
    }
}

/// Repeats a request while the collector may accept it later.
async fn deliver(client: &HttpClient, request: &HttpRequest, until: Instant) -> Result<(), String> {
    let mut backoff = PAUSE_FIRST;
    loop {
        let limit = EXPORT_MAX.min(until.saturating_duration_since(Instant::now()));
        let answer = timeout(limit, client.send(request.clone())).await;
        // Nodes that have failed together must not retry together.
        let usual = backoff.mul_f64(0.5 + Randomness.below(1_000) as f64 / 1_000.0);
        let (pause, reason) = match answer {
            Ok(Ok(HttpResponse { status: 200..300, .. })) => return Ok(()),
            Ok(Ok(response)) => (
                pause_after(&response, usual, system_ns() / SECOND_NS),
                format!("the collector has answered with status {}", response.status),
            ),
            Ok(Err(reason)) => (Some(usual), reason),
            Err(_elapsed) => (Some(usual), "the collector does not answer".to_owned()),
        };
        let left = until.saturating_duration_since(Instant::now());
        sleep(pause.filter(|pause| *pause < left).ok_or(reason)?).await;
        backoff *= 2;
    }
}

/// When to repeat a refused request; `None` if OTLP forbids that. `Retry-After` has seconds or a date.
fn pause_after(response: &HttpResponse, usual: Duration, now_s: u64) -> Option<Duration> {
    let asked_s = response.retry_after.as_deref().and_then(|text| {
        let date_s = || u64::try_from(OffsetDateTime::parse(text, &Rfc2822).ok()?.unix_timestamp()).ok();
        text.parse().ok().or_else(|| Some(date_s()?.saturating_sub(now_s)))
    });
    matches!(response.status, 429 | 502..=504).then(|| usual.max(Duration::from_secs(asked_s.unwrap_or(0))))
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

    #[test]
    fn only_some_traces_of_clients_are_continued_in_each_second() {
        let mut followed = FollowedCalls::default();
        assert_eq!([7, 8].map(|second| (0..500).filter(|_| followed.admit(second)).count()), [100, 100]);
    }

    #[test]
    fn an_export_is_repeated_when_the_collector_asks_for_it() {
        let pause_s = |status, retry_after: Option<&str>| {
            let response =
                HttpResponse { status, retry_after: retry_after.map(str::to_owned), body: "".into() };
            pause_after(&response, Duration::from_secs(1), 50).map(|pause| pause.as_secs())
        };
        assert_eq!([400, 429, 500, 503].map(|status| pause_s(status, None)), [None, Some(1), None, Some(1)]);
        for (header, expected) in [("7", 7), ("0", 1), ("soon", 1), ("Thu, 01 Jan 1970 00:01:00 GMT", 10)] {
            assert_eq!(pause_s(429, Some(header)), Some(expected), "{header}");
        }
    }
}
