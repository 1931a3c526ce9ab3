//! A client that reads another server of the etcd API, for `quorate etcd copy`. It changes nothing there.

use std::error::Error as _;
use std::time::Duration;

use futures::stream::BoxStream;
use futures::{StreamExt as _, stream};
use tokio::time::{Instant, sleep, timeout};
use tonic::codegen::http::Uri;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Response, Status};

use crate::wire::codec::TOO_MANY_FIELDS;
use crate::wire::connector::{CONNECTION_WINDOW_BYTES, MESSAGE_BYTES_MAX, STREAM_WINDOW_BYTES, sentence};
use crate::wire::proto::etcd::kv_client::KvClient;
use crate::wire::proto::etcd::lease_client::LeaseClient;
use crate::wire::proto::etcd::watch_client::WatchClient;
use crate::wire::proto::etcd::watch_request::RequestUnion;
use crate::wire::proto::etcd::{
    Event, LeaseLeasesRequest, LeaseTimeToLiveRequest, RangeRequest, RangeResponse, WatchCreateRequest,
    WatchRequest, WatchResponse,
};
use crate::wire::request::EtcdRefusal;
use crate::wire::tls::other_server::{OtherServerTls, TlsPaths};

const CONNECT_MAX: Duration = Duration::from_secs(10);
/// Time limit of one attempt. A page of a large, busy etcd takes seconds.
const ATTEMPT_MAX: Duration = Duration::from_secs(60);
const RETRY_PAUSE: Duration = Duration::from_millis(250);
/// Pings detect a dead connection during a watch. etcd closes connections that send them more often than every 5 s.
const PING_INTERVAL: Duration = Duration::from_secs(20);

/// Why a read has failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SourceError {
    /// The address or the files cannot be used.
    #[error("{0}")]
    Invalid(String),
    #[error("{0}")]
    Unavailable(String),
    /// The server has answered with an error.
    #[error("{0}")]
    Refused(String),
    #[error("the revision has been compacted")]
    Compacted,
    #[error("the response is longer than {MESSAGE_BYTES_MAX} bytes, or has too many entries")]
    TooLong,
}

impl From<Status> for SourceError {
    fn from(status: Status) -> SourceError {
        let message = status.message().to_owned();
        match (status.code(), status.source()) {
            _ if message == EtcdRefusal::Compacted.to_string() => SourceError::Compacted,
            // tonic makes this status itself. Those of etcd with this code name the server.
            (Code::OutOfRange, _) if !message.starts_with("etcdserver") => SourceError::TooLong,
            (Code::InvalidArgument, _) if message.contains(TOO_MANY_FIELDS) => SourceError::TooLong,
            (_, Some(cause)) => SourceError::Unavailable(sentence(cause)),
            (Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled, None) => {
                SourceError::Unavailable(message)
            }
            _refused => SourceError::Refused(message),
        }
    }
}

/// A connection to the server. It is opened again after a failure.
#[derive(Debug, Clone)]
pub struct EtcdSource {
    channel: Channel,
    /// How long a call is repeated while the server is unavailable.
    patience: Duration,
}

impl EtcdSource {
    /// Connects to a URL such as `https://old:2379`.
    pub async fn connect(
        url: &str,
        tls: Option<&TlsPaths>,
        patience: Duration,
    ) -> Result<EtcdSource, SourceError> {
        let endpoint = endpoint(url, tls.is_some()).map_err(SourceError::Invalid)?;
        let tls = tls.map(OtherServerTls::read).transpose().map_err(SourceError::Invalid)?;
        let connected = match tls {
            Some(tls) => endpoint.connect_with_connector(tls).await,
            None => endpoint.connect().await,
        };
        let channel = connected.map_err(|error| SourceError::Unavailable(sentence(&error)))?;
        Ok(EtcdSource { channel, patience })
    }

    pub async fn range(&self, request: &RangeRequest) -> Result<RangeResponse, SourceError> {
        let kv = || KvClient::new(self.channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX);
        self.repeat(async || kv().range(request.clone()).await).await
    }

    /// The ids of all leases.
    pub async fn leases(&self) -> Result<Vec<i64>, SourceError> {
        let listed = self.repeat(async || self.lease_client().lease_leases(LeaseLeasesRequest {}).await);
        Ok(listed.await?.leases.into_iter().map(|lease| lease.id).collect())
    }

    /// The time to live with which a lease was granted, in seconds; `None` if it has ended.
    pub async fn granted_ttl_s(&self, id: i64) -> Result<Option<i64>, SourceError> {
        let request = LeaseTimeToLiveRequest { id, keys: false };
        let found = self.repeat(async || self.lease_client().lease_time_to_live(request).await).await?;
        Ok((found.granted_ttl > 0).then_some(found.granted_ttl))
    }

    /// The events of a watch, in whole revisions.
    pub async fn watch(
        &self,
        create: WatchCreateRequest,
    ) -> Result<BoxStream<'static, Result<Vec<Event>, SourceError>>, SourceError> {
        let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let requests = || stream::iter([create.clone()]).chain(stream::pending());
        let client = || WatchClient::new(self.channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX);
        let responses = self.repeat(async || client().watch(requests()).await).await?;
        Ok(responses.map(|response| events_of(response?)).boxed())
    }

    fn lease_client(&self) -> LeaseClient<Channel> {
        LeaseClient::new(self.channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    async fn repeat<T>(&self, call: impl AsyncFn() -> Result<Response<T>, Status>) -> Result<T, SourceError> {
        let until = Instant::now() + self.patience;
        loop {
            let late = |_elapsed| Err(Status::deadline_exceeded("no answer in time"));
            match timeout(ATTEMPT_MAX, call()).await.unwrap_or_else(late).map_err(SourceError::from) {
                Err(SourceError::Unavailable(_)) if Instant::now() < until => sleep(RETRY_PAUSE).await,
                answer => return answer.map(Response::into_inner),
            }
        }
    }
}

fn events_of(response: WatchResponse) -> Result<Vec<Event>, SourceError> {
    match response.canceled {
        false => Ok(response.events),
        true if response.compact_revision > 0 => Err(SourceError::Compacted),
        true => Err(SourceError::Refused(response.cancel_reason)),
    }
}

/// The error is a reason for messages.
fn endpoint(url: &str, has_tls: bool) -> Result<Endpoint, String> {
    let no_url = || "expected http://HOST:PORT or https://HOST:PORT".to_owned();
    let uri: Uri = url.parse().map_err(|_| no_url())?;
    let authority = uri.authority().filter(|authority| authority.port_u16().is_some() && uri.path() == "/");
    let authority = authority.ok_or_else(no_url)?;
    match (uri.scheme_str(), has_tls) {
        (Some("http"), false) | (Some("https"), true) => {}
        (Some("http"), true) => return Err("certificates need a URL with https://".to_owned()),
        (Some("https"), false) => return Err("https:// needs --cacert".to_owned()),
        _other => return Err(no_url()),
    }
    // The connector adds TLS.
    let endpoint = Endpoint::from_shared(format!("http://{authority}")).map_err(|_| no_url())?;
    Ok(endpoint
        .connect_timeout(CONNECT_MAX)
        .http2_keep_alive_interval(PING_INTERVAL)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES))
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use crate::wire::codec::decode;
    use crate::wire::proto::etcd::{LeaseLeasesResponse, LeaseStatus};

    use super::*;

    #[test]
    fn one_response_can_have_100_000_events_or_leases() {
        let events = WatchResponse { events: vec![Event::default(); 100_000], ..Default::default() };
        assert!(decode::<WatchResponse>(events.encode_to_vec().into()).unwrap() == events);

        let leases = LeaseLeasesResponse { header: None, leases: vec![LeaseStatus::default(); 100_000] };
        assert!(decode::<LeaseLeasesResponse>(leases.encode_to_vec().into()).unwrap() == leases);
    }

    #[test]
    fn a_response_with_millions_of_events_is_too_long() {
        let one = WatchResponse { events: vec![Event::default()], ..Default::default() }.encode_to_vec();
        let refused = decode::<WatchResponse>(one.repeat(2_000_000).into()).unwrap_err();
        assert_eq!(SourceError::from(refused), SourceError::TooLong);
    }

    #[test]
    fn the_scheme_must_fit_the_certificates() {
        let refusal = |url, has_tls| endpoint(url, has_tls).err().unwrap_or_default();
        assert_eq!(refusal("http://old:2379", false), "");
        assert_eq!(refusal("https://[::1]:2379/", true), "");
        assert_eq!(refusal("https://old:2379", false), "https:// needs --cacert");
        assert_eq!(refusal("http://old:2379", true), "certificates need a URL with https://");
        for url in ["", "old:2379", "http://old", "http://old:2379/v3", "http://a:1,http://b:1"] {
            assert!(refusal(url, false).starts_with("expected http://"), "{url}");
        }
    }
}
