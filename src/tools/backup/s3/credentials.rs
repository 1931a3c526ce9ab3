//! Where the credentials for a bucket come from: variables, the web identity of a pod, or the agent of a container.
//!
//! A service is asked only if its variables are set. The metadata service of a machine is never asked, since the
//! credentials of a machine are not meant for everything that runs on it.

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::UNIX_EPOCH;

use bytes::Bytes;
use serde::Deserialize;

use quorate_api::wire::http_client::{HttpClient, HttpRequest};
use quorate_base::env::input;
use quorate_base::env::sync::Locked;
use quorate_base::env::tasks::offload;

use crate::backup::s3::address::{Variable, token_service};
use crate::backup::s3::signature::{Credentials, query};
use crate::backup::s3::{Cause, answer, is_temporary};

/// Temporary credentials are replaced so long before their end. A request takes no longer.
const RENEWAL_MS: u64 = 5 * 60 * 1_000;
/// The addresses of the agents of ECS and EKS. The first one has the relative paths.
const AGENTS: [&str; 3] = ["169.254.170.2", "169.254.170.23", "fd00:ec2::23"];

#[derive(Debug)]
pub(super) enum Source {
    Fixed(Arc<Credentials>),
    Temporary(Box<Service>),
}

/// A service that gives out temporary credentials.
#[derive(Debug)]
pub(super) struct Service {
    url: String,
    proof: Proof,
    http: HttpClient,
    /// The last credentials, and their end in milliseconds since 1970.
    last: Mutex<Option<(Arc<Credentials>, u64)>>,
}

/// How the program identifies itself to the service. Files are read for each request, since Kubernetes replaces them.
enum Proof {
    WebIdentity { role: String, session: String, file: PathBuf },
    ContainerFile(PathBuf),
    Container(Option<String>),
}

impl std::fmt::Debug for Proof {
    /// Without the token.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Proof")
    }
}

/// Temporary credentials, with the names that the agents use.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Issued {
    access_key_id: String,
    secret_access_key: String,
    token: String,
    expiration: String,
}

impl Source {
    /// The first source whose variables are set, in the order of other tools. The error is a message for the user.
    pub(super) fn new(variable: Variable<'_>) -> Result<Source, String> {
        let plain = |name: &str| match variable(name) {
            Some(value) if value.contains(char::is_control) => {
                Err(format!("the variable {name} contains a line break or another control character"))
            }
            value => Ok(value),
        };
        let required = |name: &str| plain(name)?.ok_or_else(|| format!("the variable {name} is not set"));
        let has_keys = variable("AWS_ACCESS_KEY_ID").is_some();
        let (url, proof) = if !has_keys && let Some(file) = variable("AWS_WEB_IDENTITY_TOKEN_FILE") {
            let session = variable("AWS_ROLE_SESSION_NAME").unwrap_or_else(|| "quorate".to_owned());
            let proof = Proof::WebIdentity { role: required("AWS_ROLE_ARN")?, session, file: file.into() };
            (token_service(variable), proof)
        } else if !has_keys && let Some(url) = agent(variable)? {
            match variable("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE") {
                Some(file) => (url, Proof::ContainerFile(file.into())),
                None => (url, Proof::Container(plain("AWS_CONTAINER_AUTHORIZATION_TOKEN")?)),
            }
        } else {
            let (id, secret) = (required("AWS_ACCESS_KEY_ID")?, required("AWS_SECRET_ACCESS_KEY")?);
            return Ok(Source::Fixed(Arc::new(Credentials {
                id,
                secret,
                token: plain("AWS_SESSION_TOKEN")?,
            })));
        };
        let http = match proof {
            Proof::WebIdentity { .. } => HttpClient::new(&url)?,
            Proof::ContainerFile(_) | Proof::Container(_) => HttpClient::without_proxy(&url)?,
        };
        Ok(Source::Temporary(Box::new(Service { url, proof, http, last: Mutex::default() })))
    }

    /// Credentials for a request that begins now.
    pub(super) async fn get(&self, now_ms: u64) -> Result<Arc<Credentials>, Cause> {
        let service = match self {
            Source::Fixed(credentials) => return Ok(Arc::clone(credentials)),
            Source::Temporary(service) => service,
        };
        let last = service.last.locked().clone();
        let valid_for = |ms| last.clone().filter(|(_, end_ms)| now_ms + ms < *end_ms).map(|(it, _)| it);
        if let Some(credentials) = valid_for(RENEWAL_MS) {
            return Ok(credentials);
        }
        match service.ask().await {
            Ok(new) => Ok(Arc::clone(&service.last.locked().insert(new).0)),
            Err(cause) => valid_for(0).ok_or(cause),
        }
    }
}

impl Service {
    async fn ask(&self) -> Result<(Arc<Credentials>, u64), Cause> {
        let request = self.request().await.map_err(|reason| self.failed(reason, false))?;
        let response = self.http.send(request).await.map_err(|reason| self.failed(reason, true))?;
        let text = String::from_utf8_lossy(&response.body);
        if response.status != 200 {
            let (status, reason) = (response.status, answer::reason(&text));
            return Err(self.failed(format!("it answers {status} ({reason})"), is_temporary(status, &reason)));
        }
        let issued = match self.proof {
            Proof::WebIdentity { .. } => Issued::of_xml(&text),
            Proof::ContainerFile(_) | Proof::Container(_) => serde_json::from_str(&text).ok(),
        };
        let credentials = issued.and_then(Issued::into_credentials);
        credentials.ok_or_else(|| self.failed("its answer has no credentials".to_owned(), false))
    }

    async fn request(&self) -> Result<HttpRequest, String> {
        let (method, header, body) = match &self.proof {
            Proof::WebIdentity { role, session, file } => {
                let form = query(&[
                    ("Action", "AssumeRoleWithWebIdentity"),
                    ("Version", "2011-06-15"),
                    ("RoleArn", role),
                    ("RoleSessionName", session),
                    ("WebIdentityToken", &read_token(file.clone()).await?),
                ]);
                ("POST", Some(("content-type", "application/x-www-form-urlencoded".to_owned())), form.into())
            }
            Proof::ContainerFile(file) => {
                ("GET", Some(("authorization", read_token(file.clone()).await?)), Bytes::new())
            }
            Proof::Container(token) => {
                ("GET", token.clone().map(|token| ("authorization", token)), Bytes::new())
            }
        };
        let headers = header.into_iter().map(|(name, value)| (name.to_owned(), value)).collect();
        Ok(HttpRequest { method, url: self.url.clone(), headers, body })
    }

    fn failed(&self, reason: String, is_temporary: bool) -> Cause {
        Cause::NoCredentials { service: self.url.clone(), reason, is_temporary }
    }
}

impl Issued {
    fn of_xml(xml: &str) -> Option<Issued> {
        let text = |element| answer::texts(xml, element).next().map(|text| text.trim().to_owned());
        Some(Issued {
            access_key_id: text("AccessKeyId")?,
            secret_access_key: text("SecretAccessKey")?,
            token: text("SessionToken")?,
            expiration: text("Expiration")?,
        })
    }

    fn into_credentials(self) -> Option<(Arc<Credentials>, u64)> {
        let end = humantime::parse_rfc3339(&self.expiration).ok()?.duration_since(UNIX_EPOCH).ok()?;
        let credentials =
            Credentials { id: self.access_key_id, secret: self.secret_access_key, token: Some(self.token) };
        Some((Arc::new(credentials), u64::try_from(end.as_millis()).ok()?))
    }
}

async fn read_token(file: PathBuf) -> Result<String, String> {
    let read = move || match input::read_file(&file) {
        Ok(token) => Ok(token.trim().to_owned()),
        Err(error) => Err(format!("read the token in {}: {error}", file.display())),
    };
    offload(read).await
}

/// The address of the agent of a container. Without TLS, the token must not leave the machine.
fn agent(variable: Variable<'_>) -> Result<Option<String>, String> {
    if let Some(path) = variable("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI") {
        return Ok(Some(format!("http://{}/{}", AGENTS[0], path.trim_start_matches('/'))));
    }
    let Some(url) = variable("AWS_CONTAINER_CREDENTIALS_FULL_URI") else {
        return Ok(None);
    };
    let is_local = |host: &str| {
        host == "localhost" || AGENTS.contains(&host) || host.parse().is_ok_and(|it: IpAddr| it.is_loopback())
    };
    if url.starts_with("https://") || (url.starts_with("http://") && is_local(&HttpClient::host(&url)?)) {
        return Ok(Some(url));
    }
    Err("AWS_CONTAINER_CREDENTIALS_FULL_URI must begin with https://, or with http:// and name this machine or the \
         agent of ECS or EKS"
        .to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Only computes addresses.
    #[test]
    fn an_agent_without_tls_must_be_on_this_machine() {
        let agent_at = |url: &str| agent(&|name| name.ends_with("FULL_URI").then(|| url.to_owned()));
        for url in
            ["http://localhost:1/a", "http://[::1]/a", "http://169.254.170.23/v1", "https://example.org"]
        {
            assert_eq!(agent_at(url).unwrap().as_deref(), Some(url));
        }
        for url in
            ["http://example.org", "http://127.0.0.1@example.org/", "http://127.0.0.1.example.org", "a"]
        {
            assert!(agent_at(url).unwrap_err().contains("must begin with https://"), "{url}");
        }
        assert_eq!(agent(&|_| None), Ok(None));
    }
}
