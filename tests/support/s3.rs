//! An S3 storage in memory on a loopback address, with or without TLS. It checks signatures, refuses some requests for a
//! moment and cuts some connections. Like buckets with Object Lock, it needs a checksum of each upload, and like Google's
//! storage, it does not delete what is already gone.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::net::SocketAddr;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{DefaultBodyLimit, Query, State};
use axum::http::{HeaderMap, Method, Uri};
use axum::response::Response;
use axum::routing::any;
use axum::serve::Listener;
use bytes::Bytes;
use futures::stream;
use quorate::backup::s3::signature::{Credentials, Request, headers};
use quorate::env::clock::Clock;
use quorate::telemetry::metrics::Port;
use quorate::wire::tls::accept::accept;
use quorate::wire::tls::directory::NodeTls;
use quorate::wire::tls::stream::Stream;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;

/// The only bucket.
pub const BUCKET: &str = "backups";
const REGION: &str = "test-1";
const SECRET: &str = "correct horse";
/// Objects in a page of a list.
const PAGE: usize = 2;
/// The same after [`Storage::make_reliable`], as at AWS.
const USUAL_PAGE: usize = 1_000;
/// Every request with a multiple of these numbers fails.
const REFUSED: u64 = 7;
const CUT: u64 = 11;
/// How they are refused, one after the other. The same request succeeds later.
const REFUSALS: [(u16, &str); 3] = [(503, "SlowDown"), (400, "RequestTimeout"), (400, "BadDigest")];
/// How the first valid requests with a web identity are refused, with the status 400.
const TOKEN_REFUSALS: [&str; 3] = ["IDPCommunicationError", "InvalidIdentityToken", "Throttling"];

/// A running storage. It stops when it is dropped.
pub struct Storage {
    endpoint: String,
    /// The CA of its certificate.
    authority: Option<PathBuf>,
    content: Arc<Mutex<Content>>,
    task: JoinHandle<()>,
}

#[derive(Default)]
struct Content {
    objects: BTreeMap<String, Bytes>,
    /// Objects that are listed, but cannot be read.
    archived: BTreeSet<String>,
    is_reliable: bool,
    requests: u64,
    /// The number of requests so far, at each upload of a manifest.
    requests_at_manifests: Vec<u64>,
    tokens_refused: usize,
    issued: u64,
}

impl Storage {
    /// Starts an empty storage without TLS.
    pub async fn start() -> Storage {
        Storage::start_with(None).await
    }

    /// Starts an empty storage with the certificate in this directory of `quorate cert`.
    pub async fn start_with_tls(directory: &Path) -> Storage {
        let tls = NodeTls::open(directory, Clock::system()).unwrap();
        let mut storage = Storage::start_with(Some(tls)).await;
        storage.authority = Some(directory.join("ca.crt"));
        storage
    }

    async fn start_with(tls: Option<NodeTls>) -> Storage {
        let scheme = if tls.is_some() { "https" } else { "http" };
        let listener = Sockets { listener: TcpListener::bind("127.0.0.1:0").await.unwrap(), tls };
        let endpoint = format!("{scheme}://{}", listener.local_addr().unwrap());
        let content = Arc::<Mutex<Content>>::default();
        let router =
            Router::new().route("/roles/{kind}", any(issue)).fallback(answer).with_state(content.clone());
        let router = router.layer(DefaultBodyLimit::disable());
        let task = tokio::spawn(async move { axum::serve(listener, router).await.unwrap() });
        Storage { endpoint, authority: None, content, task }
    }

    /// The variables with which this storage is used.
    pub fn variables(&self) -> BTreeMap<&'static str, String> {
        let mut variables = BTreeMap::from([
            ("AWS_ENDPOINT_URL", self.endpoint.clone()),
            ("AWS_REGION", REGION.to_owned()),
            ("AWS_ACCESS_KEY_ID", "tester".to_owned()),
            ("AWS_SECRET_ACCESS_KEY", SECRET.to_owned()),
            ("AWS_SESSION_TOKEN", "token".to_owned()),
        ]);
        let authority = self.authority.as_ref();
        variables.extend(authority.map(|file| ("SSL_CERT_FILE", file.to_str().unwrap().to_owned())));
        variables
    }

    /// How often temporary credentials were given out.
    pub fn issued(&self) -> u64 {
        self.content.lock().unwrap().issued
    }

    /// Adds an empty object.
    pub fn add(&self, key: &str) {
        self.content.lock().unwrap().objects.insert(key.to_owned(), Bytes::new());
    }

    /// Moves an object to an archive class.
    pub fn archive(&self, key: &str) {
        self.content.lock().unwrap().archived.insert(key.to_owned());
    }

    /// Ends the failures and the short pages, so that requests can be counted.
    pub fn make_reliable(&self) {
        self.content.lock().unwrap().is_reliable = true;
    }

    /// The number of all requests from the end of each backup to the end of the next one.
    pub fn requests_between_manifests(&self) -> Vec<u64> {
        let content = self.content.lock().unwrap();
        content.requests_at_manifests.windows(2).map(|pair| pair[1] - pair[0]).collect()
    }

    /// The keys of all objects.
    pub fn keys(&self) -> Vec<String> {
        self.content.lock().unwrap().objects.keys().cloned().collect()
    }
}

/// Accepts one connection after the other.
struct Sockets {
    listener: TcpListener,
    tls: Option<NodeTls>,
}

impl Listener for Sockets {
    type Io = Stream<TcpStream>;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Stream<TcpStream>, SocketAddr) {
        loop {
            let (socket, address) = self.listener.accept().await.unwrap();
            // A client that does not trust the certificate ends the handshake.
            if let Ok((stream, _)) = accept(self.tls.as_ref(), Port::Http, socket).await {
                return (stream, address);
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

impl Drop for Storage {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Gives out credentials for the token `proof`: at `/roles/web` as STS does, otherwise as the agent of a container. The
/// first ones end in a minute.
async fn issue(
    State(content): State<Arc<Mutex<Content>>>,
    uri: Uri,
    headers: HeaderMap,
    form: String,
) -> Response {
    let is_web = uri.path() == "/roles/web";
    let expected = "Action=AssumeRoleWithWebIdentity&RoleArn=arn%3Ar&RoleSessionName=quorate&Version=2011-06-15&\
                    WebIdentityToken=proof";
    let is_proven =
        if is_web { form == expected } else { headers.get("authorization").is_some_and(|it| it == "proof") };
    if !is_proven {
        return Response::builder().status(403).body(Body::from(error(403, "AccessDenied").1)).unwrap();
    }
    let mut content = content.lock().unwrap();
    if is_web && let Some(code) = TOKEN_REFUSALS.get(content.tokens_refused) {
        content.tokens_refused += 1;
        return Response::builder().status(400).body(Body::from(error(400, code).1)).unwrap();
    }
    content.issued += 1;
    let end_ms = Clock::system().wall_ms() + if content.issued == 1 { 60_000 } else { 3_600_000 };
    let end = humantime::format_rfc3339_seconds(std::time::UNIX_EPOCH + Duration::from_millis(end_ms));
    Response::new(Body::from(match is_web {
        true => format!(
            "<Credentials><AccessKeyId>tester</AccessKeyId><SecretAccessKey>{SECRET}</SecretAccessKey>\
             <SessionToken>token</SessionToken><Expiration>{end}</Expiration></Credentials>"
        ),
        false => format!(
            r#"{{"AccessKeyId":"tester","SecretAccessKey":"{SECRET}","Token":"token","Expiration":"{end}"}}"#
        ),
    }))
}

async fn answer(
    State(content): State<Arc<Mutex<Content>>>,
    method: Method,
    uri: Uri,
    headers: HeaderMap,
    body: Bytes,
) -> Response {
    let mut content = content.lock().unwrap();
    content.requests += 1;
    if !content.is_reliable && content.requests.is_multiple_of(CUT) {
        let parts = [Ok(Bytes::from_static(b"<")), Err(io::Error::other("cut"))];
        return Response::new(Body::from_stream(stream::iter(parts)));
    }
    let (status, code) = REFUSALS[(content.requests / REFUSED) as usize % REFUSALS.len()];
    let (status, body) = match !content.is_reliable && content.requests.is_multiple_of(REFUSED) {
        true => error(status, code),
        false if method == Method::PUT && !headers.contains_key("content-md5") => {
            error(400, "InvalidRequest")
        }
        false if !is_signed(&method, &uri, &headers, &body) => error(403, "SignatureDoesNotMatch"),
        false => content.answer(&method, &uri, body),
    };
    Response::builder().status(status).body(Body::from(body)).unwrap()
}

fn error(status: u16, code: &str) -> (u16, Bytes) {
    (status, format!("<Error><Code>{code}</Code><Message>for the test</Message></Error>").into())
}

fn is_signed(method: &Method, uri: &Uri, given: &HeaderMap, body: &[u8]) -> bool {
    let text = |name: &str| given.get(name).map_or("", |value| value.to_str().unwrap());
    let credentials =
        Credentials { id: "tester".to_owned(), secret: SECRET.to_owned(), token: Some("token".to_owned()) };
    let request = Request {
        method: if *method == Method::GET {
            "GET"
        } else if *method == Method::PUT {
            "PUT"
        } else {
            "DELETE"
        },
        host: text("host"),
        path: uri.path(),
        query: uri.query().unwrap_or_default(),
        body,
    };
    let expected = headers(request, REGION, &credentials, time_ms(text("x-amz-date")));
    expected.iter().all(|(name, value)| text(name) == value)
}

/// The time in a header such as `20130524T000000Z`.
fn time_ms(text: &str) -> u64 {
    let part = |from: usize, to: usize| text.get(from..to).unwrap_or("01");
    let date = format!("{}-{}-{}", part(0, 4), part(4, 6), part(6, 8));
    let time = format!("{date}T{}:{}:{}Z", part(9, 11), part(11, 13), part(13, 15));
    let time = humantime::parse_rfc3339(&time).unwrap_or(std::time::UNIX_EPOCH);
    u64::try_from(time.duration_since(std::time::UNIX_EPOCH).unwrap().as_millis()).unwrap()
}

impl Content {
    fn answer(&mut self, method: &Method, uri: &Uri, body: Bytes) -> (u16, Bytes) {
        let path = uri.path().strip_prefix('/').unwrap();
        let Some((BUCKET, key)) = path.split_once('/') else {
            return error(404, "NoSuchBucket");
        };
        match *method {
            Method::GET if key.is_empty() => (200, self.list(uri)),
            Method::GET if self.archived.contains(key) => error(403, "InvalidObjectState"),
            Method::GET => match self.objects.get(key) {
                Some(object) => (200, object.clone()),
                None => error(404, "NoSuchKey"),
            },
            Method::PUT => {
                self.requests_at_manifests.extend(key.ends_with("/manifest.json").then_some(self.requests));
                self.objects.insert(key.to_owned(), body);
                (200, Bytes::new())
            }
            _ => match self.objects.remove(key) {
                Some(_) => (204, Bytes::new()),
                None => error(404, "NoSuchKey"),
            },
        }
    }

    fn list(&self, uri: &Uri) -> Bytes {
        let Query(query) = Query::<HashMap<String, String>>::try_from_uri(uri).unwrap();
        assert_eq!(query["list-type"], "2");
        let after = query.get("continuation-token").or(query.get("start-after")).cloned().unwrap_or_default();
        let page = if self.is_reliable { USUAL_PAGE } else { PAGE };
        // Like SeaweedFS, and unlike AWS, it skips a folder whose name is `start-after`.
        let skipped = format!("{after}/");
        let keys = self.objects.range((Bound::Excluded(after), Bound::Unbounded)).map(|(key, _)| key);
        let keys: Vec<&String> = keys
            .filter(|key| key.starts_with(&query["prefix"]) && !key.starts_with(&skipped))
            .take(page + 1)
            .collect();
        let is_truncated = keys.len() > page;
        let mut xml = format!("<ListBucketResult><IsTruncated>{is_truncated}</IsTruncated>");
        for key in keys.iter().take(page) {
            xml += &format!("<Contents><Key>{key}</Key><Size>{}</Size></Contents>", self.objects[*key].len());
        }
        if is_truncated {
            xml += &format!("<NextContinuationToken>{}</NextContinuationToken>", keys[page - 1]);
        }
        xml.into()
    }
}
