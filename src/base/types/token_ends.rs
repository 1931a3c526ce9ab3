//! Decides when a node warns that the last token of a user expires. Pure.
//!
//! It warns during the last fifth of the lifetime, so short-lived tokens that are replaced in time cause no warning. The table does
//! not say when a token was created: the lifetime begins when the node receives it. Tokens in a node's first table count as long-lived.

use std::collections::HashMap;

use crate::types::access::{AccessTable, AccessUser, TokenHash};

const DAY_MS: u64 = 24 * 3_600 * 1_000;
/// As in the alert for certificates.
const WARNING_MS_MAX: u64 = 21 * DAY_MS;
/// A token that is not replaced within this time after its end was probably meant to end.
const EXPIRED_MS_MAX: u64 = DAY_MS;

/// The last token of a user, which expires soon or has just expired.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ExpiringToken {
    /// Negative after its end.
    pub left_s: i64,
    pub user: String,
}

/// The ends of the tokens in one table.
#[derive(Debug, Default)]
pub struct TokenEnds {
    /// When each token was received; 0 if that is unknown.
    received_ms: HashMap<TokenHash, u64>,
    last: Vec<LastToken>,
}

#[derive(Debug)]
struct LastToken {
    user: String,
    due_ms: u64,
    expires_ms: u64,
}

impl TokenEnds {
    /// `earlier` belongs to the table that the node has used until now.
    pub fn new(table: &AccessTable, earlier: Option<&TokenEnds>, now_ms: u64) -> TokenEnds {
        let mut received_ms = HashMap::new();
        for token in table.users.iter().flat_map(|user| &user.tokens) {
            let at_ms =
                earlier.map_or(0, |earlier| earlier.received_ms.get(&token.hash).copied().unwrap_or(now_ms));
            received_ms.insert(token.hash, at_ms);
        }

        let last = table.users.iter().filter_map(|user| last_token(user, &received_ms)).collect();
        TokenEnds { received_ms, last }
    }

    /// The tokens that need a warning now.
    pub fn expiring(&self, now_ms: u64) -> Vec<ExpiringToken> {
        let due = self
            .last
            .iter()
            .filter(|last| (last.due_ms..last.expires_ms.saturating_add(EXPIRED_MS_MAX)).contains(&now_ms));
        let expiring = due.map(|last| ExpiringToken {
            left_s: last.expires_ms.wrapping_sub(now_ms).cast_signed().div_euclid(1_000),
            user: last.user.clone(),
        });
        expiring.collect()
    }
}

/// `None` if the user has no token, or one that never expires.
fn last_token(user: &AccessUser, received_ms: &HashMap<TokenHash, u64>) -> Option<LastToken> {
    let token = user.tokens.iter().max_by_key(|token| token.expires_ms.unwrap_or(u64::MAX))?;
    let expires_ms = token.expires_ms?;
    let lifetime_ms = expires_ms.saturating_sub(*received_ms.get(&token.hash)?);
    let due_ms = expires_ms - WARNING_MS_MAX.min(lifetime_ms / 5);
    Some(LastToken { user: user.name.to_string(), due_ms, expires_ms })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::access::AccessToken;

    const CREATED_MS: u64 = 20_000 * DAY_MS;

    /// The days with a warning, for a user whose tokens end on these days. The table changes every day.
    fn warned_days(ends: &[Option<u64>], mut earlier: Option<TokenEnds>) -> Vec<u64> {
        let tokens = ends.iter().map(|end| AccessToken {
            hash: TokenHash::of(&format!("{end:?}")),
            expires_ms: end.map(|day| CREATED_MS + day * DAY_MS),
        });
        let user = AccessUser {
            name: "shop".parse().unwrap(),
            roles: Vec::new(),
            tokens: tokens.collect(),
            certificates: Vec::new(),
            password: None,
            change: 1,
        };
        let table = AccessTable { users: vec![user], ..AccessTable::default() };

        let mut days = Vec::new();
        for day in 0..400 {
            let now_ms = CREATED_MS + day * DAY_MS;
            let current = TokenEnds::new(&table, earlier.as_ref(), now_ms);
            if !current.expiring(now_ms).is_empty() {
                days.push(day);
            }
            earlier = Some(current);
        }
        days
    }

    #[test]
    fn the_last_token_is_reported_from_its_last_fifth_until_a_day_after_its_end() {
        let running = || Some(TokenEnds::default());
        assert_eq!(warned_days(&[Some(10)], running()), [8, 9, 10]);
        assert_eq!(warned_days(&[Some(10), Some(5)], running()), [8, 9, 10]);
        assert_eq!(warned_days(&[Some(365)], running())[0], 344);
        assert!(warned_days(&[Some(10), None], running()).is_empty());
        assert_eq!(warned_days(&[Some(2)], None), [0, 1, 2], "a restart hides no warning");
    }
}
