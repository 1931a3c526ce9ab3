//! Checks passwords. Each check takes processor time and memory, so few run at once, and guessing is limited.
//!
//! A user that does not exist is treated like one with another password, so that callers cannot find out names.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::sync::Mutex;
use std::time::Duration;

use sha2::{Digest, Sha256};
use tokio::sync::Semaphore;
use tokio::time::Instant;

use quorate_api::error::{Error, Result};
use quorate_base::env::rng::Randomness;
use quorate_base::env::sync::Locked;
use quorate_base::env::tasks::offload;
use quorate_base::types::password::StoredPassword;

/// Checks that run at the same time. Further ones wait; the listener limits their number.
const CHECKS_MAX: usize = 2;
/// Different wrong passwords for one user from one address in an interval. Full: the user is refused from there until
/// its end. A client that repeats a former password does not lock out the others.
const WRONG_MAX: usize = 10;
/// The interval. The duration of the checks limits how many passwords are remembered in it.
const INTERVAL: Duration = Duration::from_secs(60);
/// Most characters of a name in an error. No user has a longer one.
const NAME_CHARS_MAX: usize = 64;

/// Checks the passwords of callers.
pub struct Passwords {
    checks: Semaphore,
    state: Mutex<Memory>,
    /// Makes the remembered digests useless to others.
    key: [u8; 32],
}

/// A digest with [`Passwords::key`].
type Keyed = [u8; 32];

#[derive(Default)]
struct Memory {
    /// The right passwords of users with their tokens.
    right: HashMap<String, (Keyed, String)>,
    /// The wrong passwords by user and address.
    wrong: HashMap<Keyed, HashSet<Keyed>>,
    since: Option<Instant>,
}

/// One attempt of a caller.
struct Attempt<'a> {
    user: &'a str,
    /// User and address.
    caller: Keyed,
    /// The password, and what is stored for the user.
    password: Keyed,
}

impl Default for Passwords {
    fn default() -> Passwords {
        Passwords { checks: Semaphore::new(CHECKS_MAX), state: Mutex::default(), key: Randomness.bytes() }
    }
}

impl Passwords {
    /// Checks the password of a user that calls from an address, and returns its token. `stored` is `None` if there is no
    /// such user, or it has no password.
    ///
    /// # Errors
    /// [`Error::Unauthenticated`] if it is wrong, or too many were wrong before.
    pub async fn check(
        &self,
        user: &str,
        address: Option<IpAddr>,
        stored: Option<StoredPassword>,
        password: &str,
    ) -> Result<String> {
        let stored = stored.unwrap_or(StoredPassword::HIDDEN);
        let address = address.map(|address| address.to_string()).unwrap_or_default();
        let attempt = Attempt {
            user,
            caller: self.digest(&[address.as_bytes(), user.as_bytes()]),
            password: self.digest(&[&stored.salt, stored.bytes(), password.as_bytes()]),
        };
        let _running = self.checks.acquire().await.map_err(|error| Error::Internal(error.to_string()))?;
        // After waiting: the same client may have sent the same password several times.
        if let Some(known) = self.state.locked().known(&attempt) {
            return known;
        }
        let password = password.to_owned();
        let token = offload(move || stored.token_for(&password)).await;
        let mut memory = self.state.locked();
        match token {
            Some(token) => {
                memory.right.insert(user.to_owned(), (attempt.password, token.clone()));
                Ok(token)
            }
            None => {
                memory.wrong.entry(attempt.caller).or_default().insert(attempt.password);
                Err(refused(user, "the password is wrong"))
            }
        }
    }

    fn digest(&self, parts: &[&[u8]]) -> Keyed {
        let mut digest = Sha256::new().chain_update(self.key);
        for part in parts {
            digest.update(part.len().to_be_bytes());
            digest.update(part);
        }
        digest.finalize().into()
    }
}

impl Memory {
    /// The result that needs no new check.
    fn known(&mut self, attempt: &Attempt<'_>) -> Option<Result<String>> {
        let now = Instant::now();
        if self.since.is_none_or(|since| now >= since + INTERVAL) {
            self.since = Some(now);
            self.wrong.clear();
        }
        if let Some((password, token)) = self.right.get(attempt.user)
            && *password == attempt.password
        {
            return Some(Ok(token.clone()));
        }
        let wrong = self.wrong.get(&attempt.caller)?;
        if wrong.contains(&attempt.password) {
            return Some(Err(refused(attempt.user, "the password is wrong")));
        }
        let is_over = wrong.len() >= WRONG_MAX;
        is_over.then(|| Err(refused(attempt.user, "too many wrong passwords; retry in a minute")))
    }
}

/// The error for the log. It names the user, which the caller has not proven to be.
pub(crate) fn refused(user: &str, reason: &str) -> Error {
    let user: String = user.chars().take(NAME_CHARS_MAX).collect();
    Error::Unauthenticated { reason: format!("user {user:?}: {reason}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn guessing_is_limited_and_a_repeated_password_does_not_lock_out_the_right_one() {
        let passwords = Passwords::default();
        let stored = StoredPassword::of("right", [1; 16]).without_secret();
        let token = stored.token_for("right").unwrap();
        let address = Some(IpAddr::from([127, 0, 0, 1]));
        let check = async |address, password: &str| {
            let checked = passwords.check("ann", address, Some(stored), password).await;
            checked.map_err(|error| error.to_string())
        };
        for _ in 0..=WRONG_MAX {
            assert!(check(address, "former").await.unwrap_err().contains("\"ann\": the password is wrong"));
        }
        assert_eq!(check(address, "right").await, Ok(token.clone()));
        for guess in 1..WRONG_MAX {
            assert!(check(address, &guess.to_string()).await.unwrap_err().contains("is wrong"));
        }
        assert!(check(address, "other").await.unwrap_err().contains("too many"));
        assert!(check(None, "other").await.unwrap_err().contains("is wrong"));
        // The client that is connected already is not locked out.
        assert_eq!(check(address, "right").await, Ok(token));
        let changed = StoredPassword::of("new", [2; 16]);
        let former = passwords.check("ann", None, Some(changed), "right").await;
        assert!(former.is_err(), "a former password is not remembered");
    }

    #[tokio::test]
    async fn a_missing_user_is_refused_like_one_with_another_password() {
        let passwords = Passwords::default();
        let stored = StoredPassword::of("right", [1; 16]);
        for user in [Some(stored), None] {
            let refused = passwords.check("ann", None, user, "wrong").await;
            assert_eq!(refused, Err(super::refused("ann", "the password is wrong")));
        }
        assert_eq!(
            passwords.state.locked().wrong.values().map(HashSet::len).sum::<usize>(),
            2,
            "both were computed"
        );
    }
}
