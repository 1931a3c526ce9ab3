//! The token with which a command identifies its user. It is never an argument, which other users of the machine
//! could read.

use std::fmt;
use std::path::Path;

use quorate_base::types::access::is_token;

use crate::commands::common::input;

/// A variable with a token.
const VARIABLE: &str = "QUORATE_ACCESS_TOKEN";

/// The text of a token.
#[derive(Clone, PartialEq, Eq)]
pub struct Token {
    text: String,
    /// The file from which it was read.
    pub(crate) path: Option<String>,
}

impl Token {
    /// The text, for the header of calls.
    pub fn as_str(&self) -> &str {
        &self.text
    }

    fn parse(text: &str) -> Option<Token> {
        let text = text.trim();
        let is_complete = is_token(text) && text.bytes().all(|byte| byte.is_ascii_graphic());
        is_complete.then(|| Token { text: text.to_owned(), path: None })
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Token")
    }
}

/// Reads the token in a file.
pub(crate) fn read(path: &str) -> Result<Token, String> {
    let content = input::read_file(Path::new(path)).map_err(|error| error.to_string())?;
    Token::parse(&content)
        .map(|token| Token { path: Some(path.to_owned()), ..token })
        .ok_or_else(|| "the file has no token; create one with `quorate user token`".to_owned())
}

/// The token in the environment; `None` if the variable is empty. Any other value is refused: the command would use a
/// certificate instead, which may have more rights.
pub(crate) fn of_environment() -> Result<Option<Token>, String> {
    match std::env::var_os(VARIABLE) {
        Some(value) if !value.is_empty() => {
            let token = value.to_str().and_then(Token::parse);
            let reason = "has no token; unset it, or create a token with `quorate user token`";
            token.map(Some).ok_or_else(|| format!("{VARIABLE} {reason}"))
        }
        Some(_) | None => Ok(None),
    }
}
