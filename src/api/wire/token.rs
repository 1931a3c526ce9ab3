//! The token that a client sends with its calls. One from a file can be replaced while the client runs.

use std::fmt;
use std::path::{Path, PathBuf, absolute};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::{Instant, timeout};
use tonic::metadata::{AsciiMetadataValue, MetadataMap};

use quorate_base::env::input;
use quorate_base::env::sync::Locked;
use quorate_base::env::tasks::offload;
use quorate_base::types::access::{TOKEN_BYTES, is_token};

/// How often the file is read while the client makes calls.
const READ_INTERVAL: Duration = Duration::from_secs(1);
/// Calls wait this long for the file, and then use the last token.
const READ_MAX: Duration = Duration::from_millis(250);
const SCHEME: &str = "Bearer ";

/// The token of a user. Clones share it. The last token stays in use while its file is missing, empty or half written.
#[derive(Clone)]
pub struct UserToken(Arc<Shared>);

struct Shared {
    /// `None`: the token never changes.
    path: Option<PathBuf>,
    current: Mutex<CurrentToken>,
    /// Locked during a read, so that concurrent calls share it.
    reading: tokio::sync::Mutex<()>,
}

struct CurrentToken {
    header: AsciiMetadataValue,
    /// Rises with each replacement.
    generation: u64,
    read_at: Instant,
    /// The last generation whose refusal has caused a read.
    refused: Option<u64>,
}

impl UserToken {
    /// A token that never changes; `None` if the text is no token.
    pub fn parse(text: &str) -> Option<UserToken> {
        header_of(text).map(|header| UserToken::new(header, None))
    }

    /// Does not check the format of the token, which is left to the node. `None` if the text is not a valid header value.
    pub(super) fn unchecked(text: &str) -> Option<UserToken> {
        bearer(text).map(|header| UserToken::new(header, None))
    }

    /// The token in a file. Blocks. The error is a reason for messages.
    pub fn read(path: &Path) -> Result<UserToken, String> {
        let header = read_header(path)?;
        // A pipe can be read only once, and the program may change its working directory.
        Ok(UserToken::new(header, absolute(path).ok().filter(|path| path.is_file())))
    }

    fn new(header: AsciiMetadataValue, path: Option<PathBuf>) -> UserToken {
        let current =
            Mutex::new(CurrentToken { header, generation: 0, read_at: Instant::now(), refused: None });
        UserToken(Arc::new(Shared { path, current, reading: tokio::sync::Mutex::default() }))
    }

    /// The headers of a call.
    pub(super) fn headers(&self) -> MetadataMap {
        let mut headers = MetadataMap::new();
        headers.insert("authorization", self.0.current.locked().header.clone());
        headers
    }

    /// A number that rises with each replacement.
    pub(super) fn generation(&self) -> u64 {
        self.0.current.locked().generation
    }

    /// Reads the file if that is due. Cancel-safe: the next call reads it then.
    pub(super) async fn refresh(&self) {
        if !self.is_due() {
            return;
        }
        let _reading = self.0.reading.lock().await;
        if self.is_due() {
            self.read_again().await;
        }
    }

    /// Whether a token that a node has refused has a successor. A token can be revoked right after its replacement, so its first
    /// refusal causes a read that is not due yet. Cancel-safe: the next refusal causes it then.
    pub(super) async fn is_replaced(&self, refused: u64) -> bool {
        let _reading = self.0.reading.lock().await;
        let is_first = self.0.current.locked().refused != Some(refused);
        if self.generation() == refused && (is_first || self.is_due()) {
            self.read_again().await;
            self.0.current.locked().refused = Some(refused);
        }
        self.generation() != refused
    }

    fn is_due(&self) -> bool {
        self.0.path.is_some() && self.0.current.locked().read_at.elapsed() >= READ_INTERVAL
    }

    async fn read_again(&self) {
        let Some(path) = self.0.path.clone() else { return };
        let shared = Arc::clone(&self.0);
        // The thread stores the token, so that a slow read counts too.
        let reading = offload(move || {
            if let Ok(header) = read_header(&path) {
                shared.current.locked().maybe_replace(header);
            }
        });
        let _ = timeout(READ_MAX, reading).await;
        self.0.current.locked().read_at = Instant::now();
    }
}

impl fmt::Debug for UserToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("UserToken")
    }
}

impl CurrentToken {
    fn maybe_replace(&mut self, header: AsciiMetadataValue) {
        // Programs that create users can choose tokens of another length.
        let is_complete = header.len() >= self.header.len().min(SCHEME.len() + TOKEN_BYTES);
        if is_complete && header != self.header {
            self.header = header;
            self.generation += 1;
        }
    }
}

fn read_header(path: &Path) -> Result<AsciiMetadataValue, String> {
    let text = input::read_file(path).map_err(|error| error.to_string())?;
    header_of(&text).ok_or_else(|| "the file has no token; create one with `quorate user token`".to_owned())
}

fn header_of(text: &str) -> Option<AsciiMetadataValue> {
    let text = text.trim();
    if is_token(text) && text.bytes().all(|byte| byte.is_ascii_graphic()) { bearer(text) } else { None }
}

fn bearer(text: &str) -> Option<AsciiMetadataValue> {
    let mut header = format!("{SCHEME}{text}").parse::<AsciiMetadataValue>().ok()?;
    header.set_sensitive(true);
    Some(header)
}
