//! The directory of `quorate cert`: the certificate authority (CA) and one directory for each certificate, which
//! a node or a client uses with `--tls-dir`.

use std::path::{Path, PathBuf};
use std::{fs, io};

use sha2::{Digest, Sha256};

use quorate_api::wire::tls::certificate::{Certificate, is_signed_by, read_pem};
use quorate_api::wire::tls::files::{AUTHORITIES_FILE, CERTIFICATE_FILE, KEY_FILE};
use quorate_api::wire::tls::pem;
use quorate_base::env::files::{DiskFiles, Files};
use quorate_base::env::input;

use crate::commands::common::failure::Failure;
use crate::commands::security::cert::authority;
use crate::commands::security::cert::authority::{Holder, Issued};

/// The private key of the CA.
const AUTHORITY_KEY_FILE: &str = "ca.key";

/// The directory.
pub struct Store {
    dir: PathBuf,
}

/// The CA: its certificates, the current one first, and the key of the current one.
pub struct Authority {
    /// All certificates that nodes and clients trust, in PEM format.
    trusted: String,
    /// The current certificate and its key.
    current: Issued,
    /// The current certificate in DER format.
    der: Vec<u8>,
}

impl Authority {
    /// The SHA-256 fingerprint of the current certificate, as other programs show it.
    pub fn fingerprint(&self) -> String {
        let bytes = Sha256::digest(&self.der);
        bytes.iter().map(|byte| format!("{byte:02X}")).collect::<Vec<String>>().join(":")
    }
}

/// What happened to a certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// It was created.
    Created,
    /// It was replaced, for this reason.
    Renewed(&'static str),
    /// It is still suitable.
    Kept,
}

impl Store {
    /// The store in `dir`. Changes nothing.
    pub fn new(dir: &Path) -> Store {
        Store { dir: dir.to_owned() }
    }

    /// The directory of a certificate.
    pub fn directory(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// The file with the certificates of the CA.
    pub fn authorities_file(&self) -> PathBuf {
        self.dir.join(AUTHORITIES_FILE)
    }

    /// The file with the private key of the CA.
    pub fn authority_key_file(&self) -> PathBuf {
        self.dir.join(AUTHORITY_KEY_FILE)
    }

    /// The stored CA; `None` if there is none yet.
    pub fn authority(&self) -> Result<Option<Authority>, Failure> {
        let (file, key_file) = (self.authorities_file(), self.authority_key_file());
        let (trusted, key) = (read(&file)?, read(&key_file)?);
        let (trusted, key) = match (trusted, key) {
            (None, None) => return Ok(None),
            (Some(trusted), Some(key)) => (trusted, key),
            (Some(_), None) => return Err(missing(&key_file, &file)),
            (None, Some(_)) => return Err(missing(&file, &key_file)),
        };
        let certificates = read_pem(trusted.as_bytes()).map_err(|reason| bad_file(&file, &reason))?;
        let der = certificates[0].to_vec();
        if !authority::fits(&key, &der).map_err(|reason| bad_file(&key_file, &reason))? {
            return Err(bad_file(
                &key_file,
                "is not the key of the first certificate in ca.crt; restore the files, or create another CA with `quorate cert ca --replace`",
            ));
        }
        let current = Issued { certificate: first_pem(&trusted), key };
        Ok(Some(Authority { trusted, current, der }))
    }

    /// Creates a CA. Nodes and clients continue to trust the certificates in `earlier`.
    pub fn create_authority(&self, earlier: &str, now_s: i64) -> Result<Authority, Failure> {
        let current = authority::new_authority(now_s).map_err(not_created)?;
        DiskFiles.create_dir_all(&self.dir).map_err(|error| failed(&self.dir, &error))?;
        write(&self.authority_key_file(), &current.key)?;
        let trusted = format!("{}{earlier}", current.certificate);
        self.trust(&trusted)?;
        let der = read_pem(current.certificate.as_bytes()).map_err(Failure::error)?[0].to_vec();
        Ok(Authority { trusted, current, der })
    }

    /// The certificates that nodes and clients trust now, in PEM format. Empty if there is no CA.
    pub fn trusted(&self) -> Result<String, Failure> {
        Ok(read(&self.authorities_file())?.unwrap_or_default())
    }

    /// Removes all but the current certificate of the CA. Refused while a certificate needs an older one.
    pub fn forget_older(&self, authority: &Authority) -> Result<(), Failure> {
        for dir in self.directories()? {
            let file = dir.join(CERTIFICATE_FILE);
            let Some(text) = read(&file)? else { continue };
            let certificates = read_pem(text.as_bytes()).map_err(|reason| bad_file(&file, &reason))?;
            let is_current = is_signed_by(&certificates[0], &authority.der);
            if !is_current.map_err(|reason| bad_file(&file, &reason))? {
                return Err(bad_file(
                    &file,
                    "was issued by an older CA; renew it first with `quorate cert node` or `quorate cert client`",
                ));
            }
        }
        self.trust(&authority.current.certificate)
    }

    /// Creates the certificate of `name`, or renews it if that is due. `hosts` are additional names and
    /// addresses of a node; `None` keeps those that it has.
    pub fn issue(
        &self,
        authority: &Authority,
        holder: Holder,
        name: &str,
        hosts: Option<&[String]>,
        now_s: i64,
    ) -> Result<(Outcome, Certificate), Failure> {
        let dir = self.directory(name);
        let found = existing(&dir, authority)?;
        if found.as_ref().is_some_and(|found| found.certificate.is_node() != (holder == Holder::Node)) {
            let other = if holder == Holder::Node { "client" } else { "node" };
            let reason = format!("has the certificate of a {other}; choose another name");
            return Err(bad_file(&dir, &reason));
        }
        let hosts = match (holder, hosts, &found) {
            (Holder::Client, ..) => Vec::new(),
            (Holder::Node, None, Some(found)) => found.certificate.hosts.clone(),
            (Holder::Node, given, _) => authority::node_hosts(name, given.unwrap_or_default()),
        };
        let outcome = match found {
            None => Outcome::Created,
            Some(found) => match renewal(&found, &hosts, now_s) {
                Some(reason) => Outcome::Renewed(reason),
                None => {
                    write(&dir.join(AUTHORITIES_FILE), &authority.trusted)?;
                    return Ok((Outcome::Kept, found.certificate));
                }
            },
        };
        let issued =
            authority::issue(&authority.current, holder, name, &hosts, now_s).map_err(not_created)?;
        DiskFiles.create_dir_all(&dir).map_err(|error| failed(&dir, &error))?;
        write(&dir.join(KEY_FILE), &issued.key)?;
        write(&dir.join(CERTIFICATE_FILE), &issued.certificate)?;
        write(&dir.join(AUTHORITIES_FILE), &authority.trusted)?;
        let der = read_pem(issued.certificate.as_bytes()).map_err(Failure::error)?;
        Ok((outcome, Certificate::parse(&der[0]).map_err(Failure::error)?))
    }

    /// Writes `ca.crt`, here and beside each certificate.
    fn trust(&self, trusted: &str) -> Result<(), Failure> {
        write(&self.authorities_file(), trusted)?;
        self.directories()?.iter().try_for_each(|dir| write(&dir.join(AUTHORITIES_FILE), trusted))
    }

    /// The directories that contain a certificate.
    fn directories(&self) -> Result<Vec<PathBuf>, Failure> {
        let entries = fs::read_dir(&self.dir).map_err(|error| failed(&self.dir, &error))?;
        let paths = entries.flatten().map(|entry| entry.path());
        Ok(paths.filter(|path| path.join(CERTIFICATE_FILE).exists()).collect())
    }
}

/// A stored certificate.
struct Existing {
    certificate: Certificate,
    is_of_current_authority: bool,
}

fn existing(dir: &Path, authority: &Authority) -> Result<Option<Existing>, Failure> {
    let file = dir.join(CERTIFICATE_FILE);
    let Some(text) = read(&file)? else {
        return Ok(None);
    };
    let found = read_pem(text.as_bytes()).and_then(|certificates| {
        Ok(Existing {
            certificate: Certificate::parse(&certificates[0])?,
            is_of_current_authority: is_signed_by(&certificates[0], &authority.der)?,
        })
    });
    found.map(Some).map_err(|reason| bad_file(&file, &reason))
}

/// Why a certificate must be renewed; `None` if it is still suitable.
fn renewal(found: &Existing, hosts: &[String], now_s: i64) -> Option<&'static str> {
    let Certificate { hosts: has, begins_s, expires_s, .. } = &found.certificate;
    let same_hosts = has.len() == hosts.len() && hosts.iter().all(|host| has.contains(host));
    if !found.is_of_current_authority {
        Some("it was issued by an older CA")
    } else if !same_hosts {
        Some("its names have changed")
    } else if now_s >= begins_s + (expires_s - begins_s) / 2 {
        Some("half of its lifetime has passed")
    } else {
        None
    }
}

/// The first certificate in a PEM file.
fn first_pem(text: &str) -> String {
    const END: &str = "-----END CERTIFICATE-----";
    text.split_inclusive(END).next().unwrap_or_default().to_owned() + "\n"
}

fn read(path: &Path) -> Result<Option<String>, Failure> {
    let bytes = input::get_bytes(path).map_err(|error| failed(path, &error))?;
    let text = bytes.as_deref().map(pem::text).transpose();
    text.map_err(|reason| bad_file(path, &reason))
}

fn write(path: &Path, text: &str) -> Result<(), Failure> {
    DiskFiles.write_atomically(path, text.as_bytes()).map_err(|error| failed(path, &error))
}

fn missing(path: &Path, other: &Path) -> Failure {
    Failure::bad_input(format!("{} is missing, but {} exists; restore it", path.display(), other.display()))
}

fn bad_file(path: &Path, reason: &str) -> Failure {
    Failure::bad_input(format!("{} {reason}", path.display()))
}

fn failed(path: &Path, error: &io::Error) -> Failure {
    Failure::error(format!("{}: {error}", path.display()))
}

fn not_created(error: rcgen::Error) -> Failure {
    Failure::error(format!("create a certificate: {error}"))
}
