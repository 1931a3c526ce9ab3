//! Answers the requests of the HTTP API with calls of the service `Kv`.

use std::convert::Infallible;
use std::time::Duration;

use axum::body::Body;
use axum::http::header::{ALLOW, ETAG, IF_MATCH, IF_NONE_MATCH};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use serde_json::{Value as Json, json};
use tokio::time::{sleep, timeout};
use uuid::Uuid;

use quorate_api::error::{Error, Result};
use quorate_api::wire::convert::kv::{decode_history_page, decode_version};
use quorate_api::wire::cursor::{Cursor, range_message};
use quorate_api::wire::output::{change_object, insert_bytes};
use quorate_api::wire::proto::v1;
use quorate_api::wire::proto::v1::condition::Must;
use quorate_api::wire::proto::v1::kv_server::Kv;
use quorate_api::wire::proto::v1::write_response::Outcome;
use quorate_base::types::caller::Caller;
use quorate_base::types::key::VALUE_BYTES_MAX;
use quorate_base::types::keyspace::outside_etcd;
use quorate_base::types::number::OutOfBounds;
use quorate_base::types::{Key, KeyRange, RequestId};

use crate::memory::budget::Claim;
use crate::memory::budgets::Receiver;
use crate::ports::grpc::kv::{KvService, PAGE_KEYS_MAX};
use crate::ports::http_api::query::{Query, decoded, number_in};
use crate::ports::http_api::refusal::{Refusal, json_response};
use crate::ports::http_api::{watch_lines, write_body};
use crate::ports::request_budget::BYTES_MIN;

const TIMEOUT_MS_MAX: u64 = 3_600_000;
/// A scan returns no further key after so many bytes of keys and values.
const SCAN_BYTES_MAX: u64 = 1024 * 1024;
/// The memory of a JSON object for a key, besides the key and its value.
const OBJECT_BYTES: usize = 512;
/// How long a watch waits with its status for an error, such as a missing right.
const FIRST_MESSAGE_MAX: Duration = Duration::from_secs(10);
/// Also says where the paths of the monitoring port are, because people confuse the two ports.
const NO_SUCH_PATH: &str = "there is no such path; use /v1/keys/KEY, /v1/history/KEY, /v1/scan, /v1/write or /v1/watch, \
    or open /browse/ in a browser; /console/, /metrics, /livez and /readyz are on the port of --listen-http, \
    7402 by default";

/// A key is the one in the path. It is empty if the request has the parameter `key` instead.
pub(super) enum Route {
    Get(Key),
    Put(Key),
    Delete(Key),
    History(Key),
    Scan,
    Write,
    Watch,
}

/// What all requests have.
pub(super) struct Call<'a> {
    kv: &'a KvService,
    caller: Caller,
    query: Query,
    headers: HeaderMap,
    keyspace: String,
    cluster_id: Bytes,
    timeout_ms: Option<u64>,
}

impl Route {
    pub(super) fn of(method: &Method, path: &str) -> Result<Route, Refusal> {
        let key_below = |base: &str| {
            let rest = path.strip_prefix(base)?;
            rest.strip_prefix('/').or(rest.is_empty().then_some("")).map(decoded)
        };
        let (route, allowed) = match (key_below("/v1/keys"), path) {
            (Some(key), _) if method == Method::PUT => return Ok(Route::Put(key)),
            (Some(key), _) if method == Method::DELETE => return Ok(Route::Delete(key)),
            (Some(key), _) => (Route::Get(key), "GET, HEAD, PUT, DELETE"),
            (None, "/v1/scan") => (Route::Scan, "GET"),
            (None, "/v1/write") => (Route::Write, "POST"),
            (None, "/v1/watch") => (Route::Watch, "GET"),
            (None, _) => {
                let unknown = || Refusal::new(StatusCode::NOT_FOUND, "INVALID", NO_SUCH_PATH);
                (Route::History(key_below("/v1/history").ok_or_else(unknown)?), "GET")
            }
        };
        if allowed.split(", ").any(|name| name == method) {
            return Ok(route);
        }
        let mut refusal = Refusal::new(
            StatusCode::METHOD_NOT_ALLOWED,
            "INVALID",
            format!("this path takes only {allowed}"),
        );
        refusal.header = Some(Box::new((ALLOW, HeaderValue::from_static(allowed))));
        Err(refusal)
    }

    pub(super) fn body_bytes_max(&self) -> usize {
        match self {
            Route::Put(_) => VALUE_BYTES_MAX,
            // Twice the largest write, for base64 and escapes.
            Route::Write => BYTES_MIN,
            Route::Get(_) | Route::Delete(_) | Route::History(_) | Route::Scan | Route::Watch => 0,
        }
    }

    pub(super) async fn answer(self, mut call: Call<'_>, body: Bytes) -> Result<Response, Refusal> {
        match self {
            Route::Get(in_path) => {
                let key = call.query.key(in_path);
                call.get(key).await
            }
            Route::Put(in_path) => {
                let key = call.query.key(in_path);
                let put = write_body::put(key.clone(), body, call.query.duration("ttl_s", 1)?);
                call.write_key(key, put).await
            }
            Route::Delete(in_path) => {
                let key = call.query.key(in_path);
                let delete = v1::operation::Kind::Delete(v1::operation::Delete { key: key.clone() });
                call.write_key(key, v1::Operation { kind: Some(delete) }).await
            }
            Route::Write if [IF_MATCH, IF_NONE_MATCH].iter().any(|name| call.headers.contains_key(name)) => {
                Err(Error::invalid(
                    "If-Match, If-None-Match",
                    "are for one key; put conditions into the body",
                )
                .into())
            }
            Route::Write => {
                let (conditions, operations) = write_body::parse(&body)?;
                let (done, mut object) = call.write(conditions, operations).await?;
                object["numbers"] = done.numbers.iter().map(i64::to_string).collect();
                Ok(json_response(object))
            }
            Route::History(in_path) => {
                let key = call.query.key(in_path);
                call.history(key).await
            }
            Route::Scan => call.scan().await,
            Route::Watch => call.watch().await,
        }
    }
}

impl<'a> Call<'a> {
    pub(super) fn new(
        kv: &'a KvService,
        caller: Caller,
        mut query: Query,
        headers: HeaderMap,
    ) -> Result<Call<'a>> {
        let keyspace = query.text("keyspace")?.unwrap_or_default();
        let cluster = query.text("cluster")?.map(|text| Uuid::try_parse(&text)).transpose();
        let cluster =
            cluster.map_err(|_| Error::invalid("cluster", "must be an id, as `quorate status` prints it"))?;
        let cluster_id = cluster.map_or_else(Bytes::new, |id| Bytes::copy_from_slice(id.as_bytes()));
        let timeout_ms = query.number("timeout_ms", 1..=TIMEOUT_MS_MAX)?;
        Ok(Call { kv, caller, query, headers, keyspace, cluster_id, timeout_ms })
    }

    /// The call with a message, after all parameters were taken.
    fn request<T>(&self, message: T) -> Result<tonic::Request<T>> {
        self.query.finish()?;
        let mut request = tonic::Request::new(message);
        request.extensions_mut().insert(self.caller.clone());
        self.timeout_ms.inspect(|ms| request.set_timeout(Duration::from_millis(*ms)));
        let trace = self.headers.get("traceparent").and_then(|value| value.as_bytes().try_into().ok());
        trace.map(|trace| request.metadata_mut().insert("traceparent", trace));
        Ok(request)
    }

    async fn get(mut self, key: Key) -> Result<Response, Refusal> {
        let (read, freshness) = self.query.consistency()?;
        let (keyspace, cluster_id) = (self.keyspace.clone(), self.cluster_id.clone());
        let request =
            self.request(v1::GetRequest { key: key.clone(), read, freshness, keyspace, cluster_id })?;
        let v1::GetResponse { found, answered } = self.kv.get(request).await?.into_inner();
        let missing = || format!("key {} does not exist", key.escape_ascii());
        let found = found.ok_or_else(|| Refusal::new(StatusCode::NOT_FOUND, "NOT_FOUND", missing()))?;
        let mut headers = HeaderMap::from_iter([(ETAG, entity_tag(found.version))]);
        headers.insert("quorate-as-of", answered.unwrap_or_default().as_of.into());
        if found.ttl_s > 0 {
            headers.insert("quorate-ttl-left-ms", found.ttl_left_ms.into());
        }
        Ok((headers, found.value).into_response())
    }

    async fn history(mut self, key: Key) -> Result<Response, Refusal> {
        let below = self.query.number("below", 1..=u64::MAX)?.unwrap_or(0);
        let limit = self.query.number("limit", 1..=u32::MAX.into())?.unwrap_or(0) as u32;
        let (keyspace, cluster_id) = (self.keyspace.clone(), self.cluster_id.clone());
        let request = self.request(v1::KeyHistoryRequest { key, below, limit, keyspace, cluster_id })?;
        let page = decode_history_page(self.kv.key_history(request).await?.into_inner());
        let versions: Vec<_> = page.versions.iter().map(change_object).collect();
        let next = page.resume_below.map(|below| below.0.to_string());
        Ok(json_response(json!({ "versions": versions, "since": page.since.0.to_string(), "next": next })))
    }

    async fn write_key(self, key: Key, operation: v1::Operation) -> Result<Response, Refusal> {
        let conditions =
            expectations(&self.headers)?.map(|must| v1::Condition { key: key.clone(), must: Some(must) });
        let (done, mut object) = self.write(conditions.collect(), vec![operation]).await?;
        insert_bytes(object.as_object_mut().expect("a result is an object"), "key", &key);
        let has_value = done.version > 0 && done.deleted == 0;
        Ok((has_value.then(|| [(ETAG, entity_tag(done.version))]), json_response(object)).into_response())
    }

    async fn write(
        self,
        conditions: Vec<v1::Condition>,
        operations: Vec<v1::Operation>,
    ) -> Result<(v1::write_response::Done, Json), Refusal> {
        let checked = conditions.clone();
        let (request_id, keyspace, cluster_id) =
            (request_id(&self.headers)?, self.keyspace.clone(), self.cluster_id.clone());
        let has_id = !request_id.is_empty();
        let request =
            self.request(v1::WriteRequest { conditions, operations, request_id, cluster_id, keyspace })?;
        let v1::WriteResponse { outcome, answered, .. } = Kv::write(self.kv, request).await?.into_inner();
        let id = RequestId(answered.unwrap_or_default().request_id[..].try_into().unwrap_or_default());
        match outcome.ok_or_else(|| Error::Internal("a write has no outcome".to_owned()))? {
            Outcome::Done(done) => {
                let object = json!({ "version": done.version.to_string(), "deleted": done.deleted, "request_id": id.to_string() });
                Ok((done, object))
            }
            Outcome::ConditionFailed(failed) => {
                let condition =
                    checked.get(failed.condition as usize).ok_or_else(Error::reused_request_id)?;
                Err(not_as_expected(condition, failed, has_id))
            }
        }
    }

    /// The parts of a range without the internal keys of etcd clients, unless it has only these.
    fn parts(&self, range: KeyRange) -> Vec<KeyRange> {
        let parts = if self.keyspace.is_empty() { outside_etcd(&range) } else { Vec::new() };
        if parts.is_empty() { vec![range] } else { parts }
    }

    async fn scan(mut self) -> Result<Response, Refusal> {
        let range = self.query.range()?.unwrap_or(KeyRange::ALL);
        let is_fresh = self.query.flag("fresh")?;
        let mut parts = self.parts(range.clone());
        let scan = v1::ScanRequest { skip_etcd: parts != [range], ..self.scan_options(is_fresh)? };
        if scan.reverse {
            parts.reverse();
        }
        let cursor = match self.query.text("cursor")? {
            Some(text) if is_fresh => Cursor::decode(&text, &parts)?.into_fresh(),
            Some(text) => Cursor::decode(&text, &parts)?,
            None => Cursor::default(),
        };

        let (mut next, mut items) = (Some(cursor), Vec::new());
        let (mut limit, mut limit_bytes) = (scan.limit, SCAN_BYTES_MAX);
        let (budgets, mut claims) = (self.kv.budgets(), Vec::new());
        while let Some(cursor) = next.take_if(|_| limit > 0 && limit_bytes > 0) {
            let request = cursor.request(&parts, v1::ScanRequest { limit, limit_bytes, ..scan.clone() });
            let mut pages = self.kv.scan_pages(self.request(request)?).await?;
            let mut last = v1::ScanResponse::default();
            while let Some(mut page) = pages.try_next().await? {
                let bytes: usize = page.items.iter().map(|item| item.key.len() + item.value.len()).sum();
                claims.push(budgets.count_answer(Receiver::Client, bytes + page.items.len() * OBJECT_BYTES));
                limit = limit.saturating_sub(page.items.len() as u64);
                limit_bytes = limit_bytes.saturating_sub(bytes as u64);
                items.extend(page.items.drain(..).map(|item| item_object(item, scan.keys_only)));
                last = page;

                // Scans that wait for their next pages could keep all memory from each other.
                let held_bytes: usize = claims.iter().map(Claim::bytes).sum();
                if held_bytes > budgets.sizes.small_answer && !budgets.is_ample(Receiver::Client) {
                    limit = 0;
                    break;
                }
            }

            next = Cursor::after(&parts, last);
        }
        Ok(json_response(json!({ "items": items, "next": next.map(|next| next.encode()) })))
    }

    fn scan_options(&mut self, is_fresh: bool) -> Result<v1::ScanRequest> {
        let (read, freshness) = self.query.consistency()?;
        let moment = if self.query.flag("per_shard")? {
            v1::ScanMoment::PerShard
        } else if is_fresh {
            v1::ScanMoment::OneUpToLimit
        } else {
            v1::ScanMoment::One
        };

        Ok(v1::ScanRequest {
            limit: self.query.number("limit", 1..=PAGE_KEYS_MAX.into())?.unwrap_or(PAGE_KEYS_MAX.into()),
            reverse: self.query.flag("reverse")?,
            keys_only: self.query.flag("keys_only")?,
            read,
            freshness,
            moment: moment.into(),
            keyspace: self.keyspace.clone(),
            cluster_id: self.cluster_id.clone(),
            ..v1::ScanRequest::default()
        })
    }

    async fn watch(mut self) -> Result<Response, Refusal> {
        let range = match (self.query.bytes("key"), self.query.range()?) {
            (None, range) => range.unwrap_or(KeyRange::ALL),
            (Some(key), None) if !key.is_empty() => KeyRange::of_key(&key),
            (Some(_), _) => {
                return Err(Error::invalid("key", "must not be empty, or combined with a range").into());
            }
        };
        let watch = v1::WatchRequest {
            ranges: self.parts(range).iter().map(range_message).collect(),
            prefixes: Vec::new(),
            keyspace: self.keyspace.clone(),
            current: self.query.flag("current")?,
            after: self.query.number("after", 1..=u64::MAX)?.unwrap_or(0),
            progress_ms: self.query.duration("progress_ms", 100)?.unwrap_or(0),
            cluster_id: self.cluster_id.clone(),
        };
        let end = sleep(self.timeout_ms.map_or(Duration::MAX, Duration::from_millis));
        let mut messages = self.kv.watch_messages(self.request(watch)?)?.take_until(end).boxed();
        let first = match timeout(FIRST_MESSAGE_MAX, messages.next()).await {
            Ok(Some(first)) => Some(first?),
            // An empty answer would look like a time without changes.
            Ok(None) => {
                let after = Duration::from_millis(self.timeout_ms.unwrap_or(0));
                return Err(Error::Timeout { what: "the start of the watch".to_owned(), after }.into());
            }
            Err(_elapsed) => None,
        };
        let lines = watch_lines::lines(stream::iter(first.map(Ok)).chain(messages.fuse()).boxed());
        // Without the second header, nginx holds the lines back until its buffer is full.
        let headers = [("content-type", "application/x-ndjson"), ("x-accel-buffering", "no")];
        Ok((headers, Body::from_stream(lines.map(Ok::<_, Infallible>))).into_response())
    }
}

fn item_object(
    v1::KeyValue { key, value, version, ttl_s, ttl_origin }: v1::KeyValue,
    keys_only: bool,
) -> Json {
    let mut object = change_object(&decode_version(v1::KeyVersion {
        key,
        value: Some(value),
        version,
        ttl_s,
        ttl_origin,
    }));
    object.retain(|name, _| !(keys_only && name == "value"));
    object.into()
}

fn entity_tag(version: u64) -> HeaderValue {
    format!("\"{version}\"").try_into().expect("digits are allowed in a header")
}

/// The value of a header without its quotes.
fn header<'h>(headers: &'h HeaderMap, name: &HeaderName) -> Result<Option<&'h [u8]>> {
    if headers.get_all(name).iter().count() > 1 {
        return Err(Error::invalid(name.as_str(), "is given twice"));
    }
    let unquoted =
        |text: &'h [u8]| text.strip_prefix(b"\"").and_then(|it| it.strip_suffix(b"\"")).unwrap_or(text);
    Ok(headers.get(name).map(|value| unquoted(value.as_bytes())))
}

/// What `If-Match` and `If-None-Match` require of the key.
fn expectations(headers: &HeaderMap) -> Result<impl Iterator<Item = Must> + use<>> {
    let matches = header(headers, &IF_MATCH)?.map(|text| match text {
        b"*" => Ok(Must::Exists(true)),
        _ => number_in(text)
            .map(Must::Version)
            .ok_or_else(|| Error::invalid("If-Match", "must be one version, as in ETag, or *")),
    });
    let is_absent = header(headers, &IF_NONE_MATCH)?.map(|text| match text {
        b"*" => Ok(Must::Version(0)),
        _ => Err(Error::invalid("If-None-Match", "must be *, which requires that the key does not exist")),
    });
    Ok(matches.transpose()?.into_iter().chain(is_absent.transpose()?))
}

/// Empty without an `Idempotency-Key`. Then the node makes an id.
fn request_id(headers: &HeaderMap) -> Result<Bytes> {
    let Some(text) = header(headers, &HeaderName::from_static("idempotency-key"))? else {
        return Ok(Bytes::new());
    };
    match Uuid::try_parse_ascii(text).map(|id| RequestId(id.into_bytes())) {
        Ok(id) if id.is_valid() => Ok(Bytes::copy_from_slice(&id.0)),
        Ok(_) | Err(_) => Err(Error::invalid(
            "Idempotency-Key",
            format!(
                "must be a UUID of version 7 with the time of the first attempt, such as {}",
                Uuid::now_v7()
            ),
        )),
    }
}

fn not_as_expected(
    condition: &v1::Condition,
    failed: v1::write_response::ConditionFailed,
    has_id: bool,
) -> Refusal {
    let key = condition.key.escape_ascii();
    let state = match (&condition.must, failed.actual) {
        (Some(Must::NoOtherKeys(v1::KeyRange { start, end })), version) => {
            let range = KeyRange { start: start.clone(), end: (!end.is_empty()).then(|| end.clone()) };
            format!("range {range} has a key that no condition names, with the version {version}")
        }
        (Some(Must::AtLeast(_) | Must::AtMost(_)), _) => OutOfBounds::reason(&condition.key),
        (_, 0) => format!("key {key} is not as expected: it does not exist"),
        (_, version) => format!("key {key} is not as expected: its version is {version}"),
    };
    // Without an id of the client, the node cannot tell whether a proxy has repeated a write that was applied.
    let effect = match has_id {
        true => "nothing was changed",
        false => "this attempt changed nothing, but an earlier one may have if the request was repeated",
    };
    let message = format!("{state}; {effect}");
    let mut refusal = Refusal::with_message(StatusCode::PRECONDITION_FAILED, "CONDITION_FAILED", &message);
    refusal.object.insert("condition".to_owned(), failed.condition.into());
    refusal.object.insert("version".to_owned(), failed.actual.to_string().into());
    if matches!(condition.must, Some(Must::AtLeast(_) | Must::AtMost(_))) {
        insert_bytes(&mut refusal.object, "out_of_bounds", &condition.key);
    }
    refusal
}
