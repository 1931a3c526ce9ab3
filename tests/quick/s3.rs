//! Backups in a bucket of a storage that fails from time to time.

use std::collections::BTreeMap;
use std::path::Path;

use bytes::Bytes;
use quorate::backup::catalog::Scope;
use quorate::backup::store::Store;
use quorate::commands::security::cert;
use quorate::commands::security::cert::authority::Holder;
use quorate::env::clock::Clock;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio::process::Command;

use crate::support::s3::Storage;

type Variables = BTreeMap<&'static str, String>;

fn open(url: &str, variables: &Variables) -> Result<Store, String> {
    Store::open(url, &|name| variables.get(name).cloned())
}

#[tokio::test]
async fn files_survive_refused_requests_and_cut_connections() {
    let storage = Storage::start().await;
    let store = open("s3://backups/a/b/", &storage.variables()).unwrap();
    let other = open("s3://backups", &storage.variables()).unwrap();
    other.write("a/other", Bytes::new()).await.unwrap();
    assert_eq!(store.list().await.unwrap(), Vec::<String>::new());
    let names: Vec<String> = (0..5).map(|number| format!("c/{number}.data")).collect();
    for name in &names {
        store.write(name, Bytes::from(name.clone())).await.unwrap();
    }
    assert_eq!(store.list().await.unwrap(), names);
    assert_eq!(other.list().await.unwrap().len(), 6);
    for name in &names {
        assert_eq!(store.read(name).await.unwrap().unwrap(), name);
        store.delete(name).await.unwrap();
        // As after an answer that was lost.
        store.delete(name).await.unwrap();
        assert_eq!(store.read(name).await.unwrap(), None);
    }
    assert_eq!(storage.keys(), ["a/other"]);
}

#[tokio::test]
async fn a_listing_from_a_backup_has_the_files_of_that_backup() {
    let storage = Storage::start().await;
    let store = open("s3://backups", &storage.variables()).unwrap();
    let names = ["c/1-7/file", "c/2-7/file", "c/3-7/file"];
    for name in names {
        store.write(name, Bytes::new()).await.unwrap();
    }

    for (scope, first) in [(Scope::from_backup("c", "2-7"), 1), (Scope::after_backup("c", "2-7"), 2)] {
        let files = store.listing(&scope).await.unwrap().files;
        assert_eq!(files.into_iter().map(|file| file.name).collect::<Vec<_>>(), names[first..]);
    }
}

#[tokio::test]
async fn the_credentials_of_a_role_are_fetched_and_renewed_before_their_end() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("token");
    for (file_variable, url_variable, kind) in [
        ("AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ENDPOINT_URL_STS", "web"),
        ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", "AWS_CONTAINER_CREDENTIALS_FULL_URI", "container"),
    ] {
        let storage = Storage::start().await;
        let mut variables = storage.variables();
        variables.retain(|name, _| ["AWS_ENDPOINT_URL", "AWS_REGION"].contains(name));
        let service = format!("{}/roles/{kind}", variables["AWS_ENDPOINT_URL"]);
        variables.insert("AWS_ROLE_ARN", "arn:r".to_owned());
        variables.extend([(file_variable, file.display().to_string()), (url_variable, service.clone())]);
        let store = open("s3://backups", &variables).unwrap();
        std::fs::write(&file, "expired").unwrap();
        assert_eq!(
            store.list().await.unwrap_err().to_string(),
            format!(
                "bucket backups: get credentials from {service}: it answers 403 (AccessDenied: for the test)"
            )
        );
        std::fs::write(&file, "proof\r\n").unwrap();
        for name in ["a", "b", "c"] {
            store.write(name, Bytes::new()).await.unwrap();
        }
        assert_eq!((storage.keys().len(), storage.issued()), (3, 2));
    }
}

#[tokio::test]
async fn line_breaks_after_variables_are_ignored() {
    let storage = Storage::start().await;
    let mut variables = storage.variables();
    variables.values_mut().for_each(|value| value.push_str("\r\n"));
    assert_eq!(open("s3://backups", &variables).unwrap().list().await.unwrap(), Vec::<String>::new());
}

#[tokio::test]
async fn errors_name_the_bucket_and_the_cause() {
    let storage = Storage::start().await;
    let check = async |url: &str, name: &'static str, value: &str, expected: &str| {
        let mut variables = storage.variables();
        variables.insert(name, value.to_owned());
        let error = match open(url, &variables) {
            Ok(store) => store.list().await.unwrap_err().to_string(),
            Err(reason) => reason,
        };
        assert!(error.starts_with(expected), "{error}");
    };
    let secret = "AWS_SECRET_ACCESS_KEY";
    check("s3://backups", secret, "", "the variable AWS_SECRET_ACCESS_KEY is not set").await;
    let id = "AWS_ACCESS_KEY_ID";
    check("s3://backups", id, "a\nb", "the variable AWS_ACCESS_KEY_ID contains a line break").await;
    let refused = "bucket backups: the storage answers 403 (SignatureDoesNotMatch: for the test)";
    check("s3://backups", secret, "wrong", refused).await;
    let missing = "bucket others: the storage answers 404 (NoSuchBucket: for the test)";
    check("s3://others", "AWS_REGION", "test-1", missing).await;
    // Nothing listens at a port that was free a moment ago.
    let free = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
    let endpoint = format!("http://{free}");
    let unreachable = format!("bucket backups: {endpoint} does not answer: ");
    check("s3://backups", "AWS_ENDPOINT_URL", &endpoint, &unreachable).await;
}

/// A new CA and a certificate of it.
fn certificate(directory: &Path) -> cert::store::Store {
    let (store, now_s) = (cert::store::Store::new(directory), (Clock::system().wall_ms() / 1_000) as i64);
    let authority = store.create_authority("", now_s).unwrap();
    store.issue(&authority, Holder::Node, "storage", None, now_s).unwrap();
    store
}

/// A file of a backup that is not finished.
const FILE: &str = "0123456789abcdef0123456789abcdef/20261220T020003.120Z-1597676574/00001.data";

/// Lists the bucket in another process, since CAs and proxies are named in variables of the process.
async fn list(variables: &Variables, code: i32, expected: &str) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
    for name in ["SSL_CERT_DIR", "ALL_PROXY", "HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY"] {
        command.env_remove(name).env_remove(name.to_lowercase());
    }
    command.args(["backup", "list", "s3://backups"]).envs(variables);
    let output = command.output().await.unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(output.status.code() == Some(code) && text.contains(expected), "{text}");
}

#[tokio::test]
async fn a_storage_with_tls_needs_a_certificate_of_a_trusted_ca() {
    let directory = tempfile::tempdir().unwrap();
    let [own, other] = ["own", "other"].map(|name| certificate(&directory.path().join(name)));
    let storage = Storage::start_with_tls(&own.directory("storage")).await;
    storage.add(FILE);
    let check = async |authorities: &Path, code: i32, expected: &str| {
        let mut variables = storage.variables();
        variables.insert("SSL_CERT_FILE", authorities.to_str().unwrap().to_owned());
        list(&variables, code, expected).await;
    };
    check(&own.authorities_file(), 0, "unfinished").await;
    check(&other.authorities_file(), 2, "UnknownIssuer").await;
    check(&directory.path().join("missing"), 3, "there are no CA certificates").await;
}

/// Starts a proxy that needs a password and connects to one server only, which it calls `storage`. Returns its address.
async fn start_proxy(server: String) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        loop {
            let (mut client, _) = listener.accept().await.unwrap();
            let mut request = Vec::new();
            while !request.ends_with(b"\r\n\r\n") {
                request.push(client.read_u8().await.unwrap());
            }
            let request = String::from_utf8(request).unwrap().to_lowercase();
            let is_accepted = request.starts_with("connect storage:443 ")
                && request.contains("proxy-authorization: basic dxnlcjpwyxnz\r\n");
            if !is_accepted {
                client.write_all(b"HTTP/1.1 403 Forbidden\r\n\r\n").await.unwrap();
                continue;
            }
            client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.unwrap();
            let mut server = TcpStream::connect(&server).await.unwrap();
            // The client ends its connections at any time.
            let _ = copy_bidirectional(&mut client, &mut server).await;
        }
    });
    address.to_string()
}

/// Only the proxy knows the name of the storage.
#[tokio::test]
async fn a_storage_is_reached_through_the_configured_proxy() {
    let directory = tempfile::tempdir().unwrap();
    let own = certificate(directory.path());
    let storage = Storage::start_with_tls(&own.directory("storage")).await;
    storage.add(FILE);
    let mut variables = storage.variables();
    let address = variables["AWS_ENDPOINT_URL"].strip_prefix("https://").unwrap().to_owned();
    let proxy = start_proxy(address).await;
    variables.insert("SSL_CERT_FILE", own.authorities_file().to_str().unwrap().to_owned());
    variables.insert("AWS_ENDPOINT_URL", "https://storage".to_owned());
    variables.insert("https_proxy", format!("http://user:pass@{proxy}"));
    list(&variables, 0, "unfinished").await;

    // Without TLS, the proxy gets the whole request.
    let storage = Storage::start().await;
    storage.add(FILE);
    let mut variables = storage.variables();
    let proxy = variables.insert("AWS_ENDPOINT_URL", "http://storage".to_owned()).unwrap();
    variables.insert("HTTP_PROXY", proxy);
    list(&variables, 0, "unfinished").await;
}
