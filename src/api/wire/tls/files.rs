//! The files of a `--tls-dir`: certificate, private key and CA.

use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use quorate_base::env::input;

/// The certificate of the node or client, followed by intermediate ones.
pub const CERTIFICATE_FILE: &str = "tls.crt";
/// The private key of the certificate.
pub const KEY_FILE: &str = "tls.key";
/// The certificates of the CAs that are trusted.
pub const AUTHORITIES_FILE: &str = "ca.crt";

/// The content of the files.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct TlsFiles {
    /// `None`: a client without a certificate.
    pub(super) own: Option<OwnFiles>,
    pub(super) authorities: Vec<u8>,
}

/// The certificate and its private key.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct OwnFiles {
    pub(super) certificate: Vec<u8>,
    pub(super) key: Vec<u8>,
}

impl TlsFiles {
    /// Reads the files. The error is a reason for messages.
    pub(super) fn read(dir: &Path) -> Result<TlsFiles, String> {
        TlsFiles::read_with(dir, None)
    }

    /// The same for an `--external-tls-dir`, in which the CAs are optional.
    pub(super) fn read_external(dir: &Path) -> Result<TlsFiles, String> {
        TlsFiles::read_with(dir, Some(Vec::new()))
    }

    fn read_with(dir: &Path, default_authorities: Option<Vec<u8>>) -> Result<TlsFiles, String> {
        let [certificate, key, authorities] =
            [CERTIFICATE_FILE, KEY_FILE, AUTHORITIES_FILE].map(|name| read(dir, name));
        let own = match (certificate?, key?) {
            (Some(certificate), Some(key)) => Some(OwnFiles { certificate, key }),
            (None, None) => None,
            (Some(_), None) => return Err(format!("{KEY_FILE} is missing")),
            (None, Some(_)) => return Err(format!("{CERTIFICATE_FILE} is missing")),
        };
        let authorities =
            authorities?.or(default_authorities).ok_or_else(|| format!("{AUTHORITIES_FILE} is missing"))?;
        Ok(TlsFiles { own, authorities })
    }
}

fn read(dir: &Path, name: &str) -> Result<Option<Vec<u8>>, String> {
    input::get_bytes(&dir.join(name)).map_err(|error| format!("{name}: {error}"))
}

/// Whether users other than the owner and the group can read the private key.
pub fn is_key_readable_by_others(dir: &Path) -> io::Result<bool> {
    Ok(std::fs::metadata(dir.join(KEY_FILE))?.permissions().mode() & 0o004 != 0)
}
