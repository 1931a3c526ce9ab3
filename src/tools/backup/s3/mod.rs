//! Backups in a bucket of an S3 storage, of AWS or any other one.
//!
//! The settings are the environment variables of other tools: those in `address.rs` and `credentials.rs`.

pub mod signature;
mod address;
mod answer;
mod credentials;

use std::time::Duration;

use bytes::Bytes;
use tokio::time::sleep;

use quorate_api::wire::http_client::{HttpClient, HttpRequest, HttpResponse};
use quorate_base::env::clock::Clock;
use quorate_base::env::rng::Randomness;

use crate::backup::catalog::{Scope, StoredFile};
use crate::backup::s3::address::Address;
use crate::backup::s3::answer::Listing;
use crate::backup::s3::credentials::Source;
use crate::backup::s3::signature::{Request, encode, headers, query};

/// The largest object that S3 accepts in one upload. So whatever was written can be read.
const OBJECT_BYTES_MAX: u64 = 5 << 30;
/// Attempts of a request, with pauses of about 3 s in total.
const ATTEMPTS_MAX: u32 = 5;
/// Attempts of an upload, with pauses of about 40 s in total: after a failure, the whole backup starts anew.
const UPLOAD_ATTEMPTS_MAX: u32 = 10;
const PAUSE_MIN: Duration = Duration::from_millis(200);
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// Errors with the status 400 after which the same request can succeed.
const TEMPORARY_ERRORS: [&str; 8] = [
    // The request arrived too slowly or damaged.
    "RequestTimeout",
    "BadDigest",
    "XAmzContentSHA256Mismatch",
    "IncompleteBody",
    // The token service has too many requests.
    "Throttling",
    "ThrottlingException",
    // The token service reports either of these if it cannot fetch the keys of the token's issuer.
    "IDPCommunicationError",
    "InvalidIdentityToken",
];

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("bucket {bucket}: {cause}")]
pub struct BucketError {
    pub bucket: String,
    /// What happened.
    pub cause: Cause,
}

/// Why a bucket cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Cause {
    /// There is no answer.
    #[error("{endpoint} does not answer: {reason}")]
    Unreachable {
        /// The address of the storage.
        endpoint: String,
        /// The last error.
        reason: String,
    },
    /// The storage has refused a request.
    #[error("the storage answers {status} ({reason})")]
    Refused {
        /// The HTTP status.
        status: u16,
        /// The code and the message of the storage.
        reason: String,
    },
    /// The service for temporary credentials has given none.
    #[error("get credentials from {service}: {reason}")]
    NoCredentials {
        /// Its address.
        service: String,
        /// What happened.
        reason: String,
        /// Whether a later request may succeed.
        is_temporary: bool,
    },
    /// The answer does not come from an S3 storage.
    #[error("{endpoint} does not answer with a list of objects; check AWS_ENDPOINT_URL")]
    NoListing {
        /// The address of the storage.
        endpoint: String,
    },
}

impl BucketError {
    /// Whether the same request may succeed later.
    pub fn is_temporary(&self) -> bool {
        match &self.cause {
            Cause::Unreachable { .. } => true,
            Cause::Refused { status, reason } => is_temporary(*status, reason),
            Cause::NoCredentials { is_temporary, .. } => *is_temporary,
            Cause::NoListing { .. } => false,
        }
    }
}

/// Whether a request can succeed later, after this answer of the storage or of the service for credentials.
fn is_temporary(status: u16, reason: &str) -> bool {
    match status {
        400 => reason.split(':').next().is_some_and(|code| TEMPORARY_ERRORS.contains(&code)),
        408 | 429 | 500.. => true,
        _ => false,
    }
}

/// A folder in a bucket.
#[derive(Debug)]
pub(super) struct Bucket {
    name: String,
    /// What the keys of all files begin with: nothing, or a path that ends in a slash.
    folder: String,
    address: Address,
    region: String,
    credentials: Source,
    http: HttpClient,
    clock: Clock,
}

impl Bucket {
    /// Uses `BUCKET/PATH` with the settings in these variables. The error is a message for the user.
    pub(super) fn open(place: &str, variable: &dyn Fn(&str) -> Option<String>) -> Result<Bucket, String> {
        let (name, folder) = place.split_once('/').unwrap_or((place, ""));
        let is_valid = |letter: char| letter.is_ascii_alphanumeric() || "-._".contains(letter);
        if name.is_empty() || !name.chars().all(is_valid) {
            return Err("the name of the bucket is missing or invalid; use s3://BUCKET/PATH".to_owned());
        }
        // A value that was read from a file often ends with a line break.
        let set = |name: &str| {
            variable(name).map(|value| value.trim().to_owned()).filter(|value| !value.is_empty())
        };
        let credentials = Source::new(&set)?;
        let address = Address::new(name, &set)?;
        let folder = folder.trim_matches('/');
        Ok(Bucket {
            name: name.to_owned(),
            folder: if folder.is_empty() { String::new() } else { format!("{folder}/") },
            http: HttpClient::new(&address.endpoint)?.with_response_bytes_max(OBJECT_BYTES_MAX),
            address,
            region: address::region(&set),
            credentials,
            clock: Clock::system(),
        })
    }

    pub(super) async fn list(&self, scope: &Scope) -> Result<Vec<StoredFile>, BucketError> {
        let [prefix, after] = [&scope.prefix, &scope.after].map(|text| format!("{}{text}", self.folder));
        let (mut files, mut next) = (Vec::new(), None::<String>);
        loop {
            let mut parameters = vec![("list-type", "2"), ("prefix", prefix.as_str())];
            match &next {
                Some(next) => parameters.push(("continuation-token", next.as_str())),
                None if scope.after.is_empty() => {}
                None => parameters.push(("start-after", after.as_str())),
            }
            let answer = self.send("GET", "", &query(&parameters), Bytes::new()).await?;
            let listing = Listing::read(&String::from_utf8_lossy(&self.accepted(answer)?));
            let listing = listing.ok_or_else(|| {
                let endpoint = self.address.endpoint.clone();
                self.error(Cause::NoListing { endpoint })
            })?;
            files.extend(listing.objects.iter().filter_map(|object| {
                // A storage may ignore `start-after`.
                let name = object.name.strip_prefix(&self.folder).filter(|name| scope.contains(name))?;
                Some(StoredFile { name: name.to_owned(), bytes: object.bytes })
            }));
            next = listing.next;
            if next.is_none() {
                return Ok(files);
            }
        }
    }

    pub(super) async fn read(&self, name: &str) -> Result<Option<Bytes>, BucketError> {
        let answer = self.send("GET", name, "", Bytes::new()).await?;
        if is_missing(&answer) { Ok(None) } else { self.accepted(answer).map(Some) }
    }

    pub(super) async fn write(&self, name: &str, content: Bytes) -> Result<(), BucketError> {
        self.accepted(self.send("PUT", name, "", content).await?).map(drop)
    }

    pub(super) async fn delete(&self, name: &str) -> Result<(), BucketError> {
        let answer = self.send("DELETE", name, "", Bytes::new()).await?;
        // Not every storage accepts that a repeated request finds nothing.
        if is_missing(&answer) { Ok(()) } else { self.accepted(answer).map(drop) }
    }

    /// Sends a request about a file, or about the bucket if `name` is empty. Repeats it after a temporary error,
    /// because every request can be repeated.
    async fn send(
        &self,
        method: &'static str,
        name: &str,
        query: &str,
        body: Bytes,
    ) -> Result<HttpResponse, BucketError> {
        let file = if name.is_empty() { String::new() } else { format!("{}{name}", self.folder) };
        let path = encode(&format!("{}/{file}", self.address.path), "/");
        let mut attempts_left = if method == "PUT" { UPLOAD_ATTEMPTS_MAX } else { ATTEMPTS_MAX };
        let mut pause = PAUSE_MIN;
        loop {
            let answer = self.attempt(method, &path, query, body.clone()).await;
            attempts_left -= 1;
            let is_final = match &answer {
                Ok(answer) => answer.status < 400 || !is_temporary(answer.status, &reason(answer)),
                Err(error) => !error.is_temporary(),
            };
            if is_final || attempts_left == 0 {
                return answer;
            }
            // Uploads that have failed together must not be repeated together.
            sleep(pause.mul_f64(0.5 + Randomness.below(1_000) as f64 / 1_000.0)).await;
            pause = (pause * 2).min(PAUSE_MAX);
        }
    }

    async fn attempt(
        &self,
        method: &'static str,
        path: &str,
        query: &str,
        body: Bytes,
    ) -> Result<HttpResponse, BucketError> {
        let Address { endpoint, host, .. } = &self.address;
        let request = Request { method, host, path, query, body: &body };
        let credentials =
            self.credentials.get(self.clock.wall_ms()).await.map_err(|cause| self.error(cause))?;
        let headers = headers(request, &self.region, &credentials, self.clock.wall_ms());
        let headers = headers.into_iter().map(|(name, value)| (name.to_owned(), value)).collect();
        let query = if query.is_empty() { String::new() } else { format!("?{query}") };
        let url = format!("{endpoint}{path}{query}");
        let answer = self.http.send(HttpRequest { method, url, headers, body }).await;
        answer.map_err(|reason| self.error(Cause::Unreachable { endpoint: endpoint.clone(), reason }))
    }

    /// The body of an answer, unless it is an error.
    fn accepted(&self, answer: HttpResponse) -> Result<Bytes, BucketError> {
        match answer.status {
            200..300 => Ok(answer.body),
            status => Err(self.error(Cause::Refused { status, reason: reason(&answer) })),
        }
    }

    fn error(&self, cause: Cause) -> BucketError {
        BucketError { bucket: self.name.clone(), cause }
    }
}

/// Whether the storage has no such file.
fn is_missing(answer: &HttpResponse) -> bool {
    answer.status == 404 && reason(answer).starts_with("NoSuchKey")
}

fn reason(answer: &HttpResponse) -> String {
    answer::reason(&String::from_utf8_lossy(&answer.body))
}
