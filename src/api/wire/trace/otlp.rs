//! The messages of the OpenTelemetry protocol that traces need, with only the fields that are sent. Pure.

use std::collections::BTreeMap;

use prost::Message;

/// A span that has ended.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Span {
    #[prost(bytes = "vec", tag = "1")]
    pub(super) trace_id: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    pub(super) span_id: Vec<u8>,
    /// Empty for the first span of a trace.
    #[prost(bytes = "vec", tag = "4")]
    pub(super) parent_span_id: Vec<u8>,
    #[prost(string, tag = "5")]
    pub(super) name: String,
    #[prost(int32, tag = "6")]
    pub(super) kind: i32,
    #[prost(fixed64, tag = "7")]
    pub(super) start_time_unix_nano: u64,
    #[prost(fixed64, tag = "8")]
    pub(super) end_time_unix_nano: u64,
    #[prost(message, optional, tag = "15")]
    pub(super) status: Option<Status>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Status {
    #[prost(int32, tag = "3")]
    code: i32,
}

/// Has no text, because errors can name keys.
pub(super) const FAILED: Status = Status { code: 2 };

#[derive(Message)]
struct ExportTraceServiceRequest {
    #[prost(message, required, tag = "1")]
    resource_spans: ResourceSpans,
}

#[derive(Message)]
struct ResourceSpans {
    #[prost(message, required, tag = "1")]
    resource: Resource,
    #[prost(message, required, tag = "2")]
    scope_spans: ScopeSpans,
}

#[derive(Message)]
struct Resource {
    #[prost(message, repeated, tag = "1")]
    attributes: Vec<KeyValue>,
}

#[derive(Message)]
struct KeyValue {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(message, required, tag = "2")]
    value: AnyValue,
}

#[derive(Message)]
struct AnyValue {
    #[prost(string, tag = "1")]
    string_value: String,
}

#[derive(Message)]
struct ScopeSpans {
    #[prost(message, repeated, tag = "2")]
    spans: Vec<Span>,
}

/// The body of a request with the spans of one process.
pub(super) fn encode(attributes: &BTreeMap<String, String>, spans: Vec<Span>) -> Vec<u8> {
    let attributes = attributes.clone().into_iter();
    let attributes = attributes.map(|(key, string_value)| KeyValue { key, value: AnyValue { string_value } });
    let resource_spans = ResourceSpans {
        resource: Resource { attributes: attributes.collect() },
        scope_spans: ScopeSpans { spans },
    };
    ExportTraceServiceRequest { resource_spans }.encode_to_vec()
}
