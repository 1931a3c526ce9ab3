//! The token with which a command identifies its user. It is never an argument, which other users of the machine
//! could read.

use std::path::Path;

use quorate_api::wire::token::UserToken;

/// A variable with a token.
const VARIABLE: &str = "QUORATE_ACCESS_TOKEN";

/// A token, and where it comes from.
#[derive(Debug, Clone)]
pub struct Token {
    /// For the calls of all channels.
    pub shared: UserToken,
    /// The file from which it is read.
    pub(crate) path: Option<String>,
}

/// Reads the token in a file.
pub(crate) fn read(path: &str) -> Result<Token, String> {
    Ok(Token { shared: UserToken::read(Path::new(path))?, path: Some(path.to_owned()) })
}

/// The token in the environment; `None` if the variable is empty. Any other value is refused: the command would use a
/// certificate instead, which may have more rights.
pub(crate) fn of_environment() -> Result<Option<Token>, String> {
    match std::env::var_os(VARIABLE) {
        Some(value) if !value.is_empty() => {
            let token = value.to_str().and_then(UserToken::parse).map(|shared| Token { shared, path: None });
            let reason = "has no token; unset it, or create a token with `quorate user token`";
            token.map(Some).ok_or_else(|| format!("{VARIABLE} {reason}"))
        }
        Some(_) | None => Ok(None),
    }
}
