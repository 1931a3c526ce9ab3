//! The users and roles that this node enforces.
//!
//! Placement sends the table with its answers to the node's reports. It is saved next to the log, so that rights
//! hold while placement has no leader, also after a restart. Without a table, only the holders of node
//! certificates are admitted.

use std::collections::{HashMap, HashSet};
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, OnceLock, RwLock};

use tracing::warn;

use quorate_api::error::{Error, Result};
use quorate_api::wire::convert::access::{decode_table, keeps_certified};
use quorate_api::wire::tls::clients::OpenClients;
use quorate_base::env::clock::Clock;
use quorate_base::env::files::Files;
use quorate_base::env::sync::Locked;
use quorate_base::injected::is_injected;
use quorate_base::types::access::{AccessName, AccessTable, AccessToken, Level, StoredAccess, TokenHash};
use quorate_base::types::caller::{Credentials, DNS_PREFIX, EXTERNAL_PREFIX};
use quorate_base::types::command::shell_word;
use quorate_base::types::password::StoredPassword;
use quorate_base::types::rights::Rights;
use quorate_base::types::token_ends::{ExpiringToken, TokenEnds};

use crate::node::members::saved_list;
use crate::node::members::saved_list::SavedList;

const FILE: &str = "access";
/// The certificates without a user that a node names in an answer, or logs for one table. Full: it leaves the others out.
const CERTIFIED_NAMED_MAX: usize = 100;

/// A caller that was recognized, and its rights.
#[derive(Debug, Clone)]
pub struct Subject {
    /// Its name in the log: `root`, `certified` or the name of a user.
    pub name: String,
    /// Its record; `None` for `root` and `certified`.
    pub user: Option<AccessName>,
    /// What it may do.
    pub rights: Rights,
}

impl Subject {
    fn of(name: &str, user: Option<AccessName>, rights: Rights) -> Arc<Subject> {
        Arc::new(Subject { name: name.to_owned(), user, rights })
    }
}

/// The users and roles.
pub struct Access {
    current: RwLock<Current>,
    /// Set with TLS. The node then needs the table to be ready.
    clients: OnceLock<Arc<OpenClients>>,
    root: Arc<Subject>,
    /// The short password with which each user has last logged in. Earlier releases have not marked such passwords.
    short_logins: Mutex<HashMap<String, StoredPassword>>,
    clock: Clock,
    saved: SavedList,
}

#[derive(Default)]
struct Current {
    /// `None` until placement has answered, or if the file was damaged.
    known: Option<Arc<Known>>,
    /// The number of the table in the file.
    saved: u64,
}

impl Access {
    /// Opens the table saved in `directory`. Blocks on the disk.
    pub fn open(files: Arc<dyn Files>, directory: &Path, clock: Clock) -> io::Result<Access> {
        let saved = SavedList::new(files, directory, FILE);
        let earlier = saved.read::<StoredAccess>()?.pop();
        let access = Access {
            current: RwLock::default(),
            clients: OnceLock::new(),
            root: Subject::of("root", None, Rights::on_all_keys(Level::Admin)),
            short_logins: Mutex::default(),
            clock,
            saved,
        };
        if let Some(earlier) = earlier
            && access.replace(&earlier)
        {
            access.confirm(earlier.number);
        }
        Ok(access)
    }

    /// The caller that may do everything: a node, for requests that it makes itself.
    pub fn root(&self) -> &Subject {
        &self.root
    }

    /// The number of the table in use, if it is saved too; otherwise 0, so that placement sends it again.
    pub fn number(&self) -> u64 {
        self.current.read().expect("nothing panics under this lock").saved
    }

    /// The saved table; an empty one if there is none. Blocks on the disk.
    pub fn saved(&self) -> io::Result<StoredAccess> {
        Ok(self.saved.read()?.pop().unwrap_or_default())
    }

    /// For a node with TLS, which is ready only when it can recognize users.
    pub fn require(&self, clients: Arc<OpenClients>) {
        self.clients.get_or_init(|| clients);
    }

    /// Whether all users are recognized that the node must know.
    pub fn is_ready(&self) -> bool {
        self.is_known() || self.clients.get().is_none()
    }

    /// Whether this node has ever received a table that it can use.
    pub fn is_known(&self) -> bool {
        self.known().is_some()
    }

    /// Replaces the table by the answer of placement; `None` if the present one is the latest. It is used
    /// at once. Returns whether it was also saved, so that it can be confirmed to placement.
    pub async fn learn(&self, answer: Option<StoredAccess>) -> bool {
        let stored = match answer {
            Some(stored) => stored,
            None if self.is_known() => return false,
            None => StoredAccess::default(),
        };
        if !self.replace(&stored) {
            return false;
        }
        match self.saved.write(|| vec![stored.clone()]).await {
            Ok(()) => {
                self.confirm(stored.number);
                true
            }
            Err(error) => {
                warn!(%error, "users and roles not saved; they are received again");
                false
            }
        }
    }

    fn confirm(&self, number: u64) {
        self.current.write().expect("nothing panics under this lock").saved = number;
    }

    /// Returns whether the table can be used. If not, it is never confirmed, since placement's next answer would
    /// otherwise be that this node has the latest one.
    fn replace(&self, stored: &StoredAccess) -> bool {
        let known = match decode_table(stored) {
            Ok(table) => {
                let earlier = self.known();
                let earlier = earlier.as_ref().map(|known| &known.token_ends);
                let token_ends = TokenEnds::new(&table, earlier, self.clock.wall_ms());
                Some(Arc::new(Known::of(table, keeps_certified(stored), token_ends)))
            }
            Err(error) => {
                warn!(%error, number = stored.number, "users and roles cannot be read; only node certificates are admitted");
                None
            }
        };
        let is_known = known.is_some();
        let mut current = self.current.write().expect("nothing panics under this lock");
        *current = Current { known, saved: 0 };
        is_known
    }

    fn known(&self) -> Option<Arc<Known>> {
        self.current.read().expect("nothing panics under this lock").known.clone()
    }

    fn required(&self) -> Result<Arc<Known>> {
        let reason = "this node has not received it from placement yet; retry";
        self.known().ok_or_else(|| Error::unavailable("the list of users", reason))
    }

    /// Whether a certificate without a user may use all keys. `None` while the table is not known.
    pub fn accepts_certified(&self) -> Option<bool> {
        self.known().map(|known| known.certified.is_some())
    }

    /// The names of each connected certificate that counts as `certified`. `None` without TLS.
    pub fn connected_certified(&self) -> Option<Vec<Vec<String>>> {
        let connected = self.clients.get()?.certificates().into_iter();
        let known = self.known();
        let is_certified =
            |names: &Vec<String>| known.as_ref().is_some_and(|known| known.is_certified(names));
        Some(connected.filter(is_certified).take(CERTIFIED_NAMED_MAX).collect())
    }

    /// The users that will soon have no valid token.
    pub fn expiring_tokens(&self) -> Vec<ExpiringToken> {
        self.known().map(|known| known.token_ends.expiring(self.clock.wall_ms())).unwrap_or_default()
    }

    /// The password of a user, if both exist.
    pub fn password(&self, user: &str) -> Result<Option<StoredPassword>> {
        Ok(self.required()?.passwords.get(user).copied())
    }

    /// Records that the present password of a user is short.
    pub fn record_short_password(&self, user: &str, password: StoredPassword) {
        self.short_logins.locked().insert(user.to_owned(), password);
    }

    /// The users that have a level and a password that is known to be short.
    pub fn users_with_short_passwords(&self) -> Vec<String> {
        let Some(known) = self.known() else { return Vec::new() };
        let logins = self.short_logins.locked();
        let is_short = |user: &String| {
            let password = known.passwords.get(user);
            password.is_some_and(|password| password.is_known_short() || logins.get(user) == Some(password))
        };

        let with_level = known.users.iter().filter(|user| user.rights.level() > Level::None);
        with_level.map(|user| user.name.clone()).filter(is_short).collect()
    }

    /// The name and the rights of a caller.
    ///
    /// # Errors
    /// [`Error::Unauthenticated`] if it is not known; [`Error::Unavailable`] while the table is not known.
    pub fn subject(&self, credentials: &Credentials) -> Result<Arc<Subject>> {
        let known = || self.required();
        let found = match credentials {
            Credentials::Plaintext | Credentials::Node | Credentials::NodeCertificate { .. } => {
                Ok(self.root.clone())
            }
            Credentials::Certificate { names, .. } => known()?.of_certificate(names),
            Credentials::ExternalCertificate { names, .. } => known()?.of_external(names),
            Credentials::Token(hash) => known()?.of_token(hash, self.clock.wall_ms()),
            Credentials::Missing => Err(
                "the call has neither a token nor a certificate; for commands, use --access-token-file or \
                     --tls-dir"
                    .to_owned(),
            ),
        };
        found.map_err(|reason| Error::Unauthenticated { reason })
    }
}

/// The table, arranged for searching.
struct Known {
    users: Vec<Arc<Subject>>,
    suspended: HashSet<usize>,
    /// Index in `users` by token.
    tokens: HashMap<TokenHash, (AccessToken, usize)>,
    token_ends: TokenEnds,
    /// By the name of the user.
    passwords: HashMap<String, StoredPassword>,
    /// Index in `users` by the name of a certificate; `None`: refused.
    certificates: HashMap<String, Option<usize>>,
    certified: Option<Arc<Subject>>,
    /// The certificates that were logged. `None` unless the cluster is going to refuse those without a user.
    announced: Option<Mutex<HashSet<String>>>,
}

impl Known {
    fn of(table: AccessTable, keeps_certified: bool, token_ends: TokenEnds) -> Known {
        let mut known = Known {
            users: Vec::new(),
            suspended: HashSet::new(),
            tokens: HashMap::new(),
            token_ends,
            passwords: HashMap::new(),
            certificates: table.refused_certificates.iter().map(|name| (name.clone(), None)).collect(),
            certified: table
                .accepts_certified
                .then(|| Subject::of("certified", None, Rights::on_all_keys(Level::Operate))),
            announced: (table.has_had_users() && !keeps_certified).then(Mutex::default),
        };
        for (at, user) in table.users.iter().enumerate() {
            let roles: Vec<_> = table.roles_of(user).collect();
            let rights = Rights::of(roles.iter().copied());
            known.users.push(Subject::of(user.name.as_str(), Some(user.name.clone()), rights));
            known.tokens.extend(user.tokens.iter().map(|token| (token.hash, (*token, at))));
            if user.is_suspended() {
                known.suspended.insert(at);
            }
            if let Some(password) = &user.password {
                let token = AccessToken { hash: password.token_hash(), expires_ms: None };
                known.tokens.insert(token.hash, (token, at));
                known.passwords.insert(user.name.to_string(), *password);
            }
            known.certificates.extend(user.certificates.iter().map(|name| (name.clone(), Some(at))));
            user.certificates.iter().for_each(|name| known.maybe_narrow(name, at));
        }
        known
    }

    /// `external:DNS:NAME` replaces `external:NAME`, unless another user lists that. Stored users can list both.
    fn maybe_narrow(&mut self, name: &str, user: usize) {
        let Some(host) = name.strip_prefix(EXTERNAL_PREFIX).and_then(|name| name.strip_prefix(DNS_PREFIX))
        else {
            return;
        };
        let wider = format!("{EXTERNAL_PREFIX}{host}");
        if self.certificates.get(&wider).copied().flatten().is_none_or(|owner| owner == user) {
            self.certificates.remove(&wider);
        }
    }

    fn admitted(&self, user: usize) -> Result<Arc<Subject>, String> {
        let subject = &self.users[user];
        if self.suspended.contains(&user) {
            let name = &subject.name;
            return Err(format!(
                "user {name} is suspended since a recovery; an administrator can run `quorate user resume {name}`"
            ));
        }
        Ok(Arc::clone(subject))
    }

    fn of_token(&self, hash: &TokenHash, now_ms: u64) -> Result<Arc<Subject>, String> {
        match self.tokens.get(hash) {
            Some((token, user)) if token.is_valid(now_ms) => self.admitted(*user),
            Some((_, user)) => {
                let user = &self.users[*user].name;
                Err(format!("the token has expired; create another one with `quorate user token {user}`"))
            }
            None => Err("the token is unknown or was deleted".to_owned()),
        }
    }

    /// The first name that is known decides. So a certificate stays refused after its user was deleted, even if another
    /// user has one of its later names.
    fn of_certificate(&self, names: &[String]) -> Result<Arc<Subject>, String> {
        let found = names.iter().find_map(|name| Some((name, self.certificates.get(name)?)));
        match (found, &self.certified) {
            (Some((name, _)), _) if name.starts_with(EXTERNAL_PREFIX) => {
                Err(format!("certificate {name} has the name of an external one, but is of the cluster's CA"))
            }
            (Some((_, Some(user))), _) => self.admitted(*user),
            (Some((name, None)), _) => {
                Err(format!("certificate {name} was removed from its user, or the user was deleted"))
            }
            (None, Some(certified)) => {
                self.maybe_announce_refusal(names);
                Ok(certified.clone())
            }
            (None, None) => {
                let name = names.first().map(String::as_str).unwrap_or_default();
                Err(format!(
                    "certificate {name} belongs to no user; create one with `quorate user create NAME --certificate {name}`"
                ))
            }
        }
    }

    fn is_certified(&self, names: &[String]) -> bool {
        self.certified.is_some() && !names.iter().any(|name| self.certificates.contains_key(name))
    }

    /// Logs each certificate once.
    fn maybe_announce_refusal(&self, names: &[String]) {
        let Some((announced, name)) = self.announced.as_ref().zip(names.first()) else {
            return;
        };
        let mut announced = announced.locked();
        if announced.len() < CERTIFIED_NAMED_MAX && announced.insert(name.clone()) {
            warn!(
                certificate = name,
                "certificate belongs to no user, and will be refused when all nodes are upgraded and none has --accept-certified; create a user for it"
            );
        }
    }

    /// The first name that is known decides here too. Without one, the certificate is refused.
    fn of_external(&self, names: &[String]) -> Result<Arc<Subject>, String> {
        let found = names
            .iter()
            .find_map(|name| Some((name, self.certificates.get(&format!("{EXTERNAL_PREFIX}{name}"))?)));
        match found {
            Some((_, Some(user))) => self.admitted(*user),
            Some((name, None)) => {
                Err(format!("external certificate {name} was removed from its user, or the user was deleted"))
            }
            None if is_injected("external-is-certified") => self.of_certificate(&[]),
            None => Err(self.advice_for_external(names)),
        }
    }

    fn advice_for_external(&self, names: &[String]) -> String {
        let is_for_dns =
            |name: &&String| self.certificates.contains_key(&format!("{EXTERNAL_PREFIX}{DNS_PREFIX}{name}"));
        if let Some(name) = names.iter().find(is_for_dns) {
            return format!(
                "external certificate {name} belongs to no user; it needs that name as a DNS name"
            );
        }

        let entry = |name: &str| shell_word(&format!("{EXTERNAL_PREFIX}{name}"));
        let namesake =
            names.iter().find_map(|name| Some((name, &self.users[(*self.certificates.get(name)?)?].name)));
        match (namesake, names.first()) {
            (Some((name, user)), _) => format!(
                "external certificate {name} belongs to no user; user {user} lists that name for the cluster's CA, and would need --certificate {}",
                entry(name)
            ),
            (None, Some(name)) => format!(
                "external certificate {name} belongs to no user; create one with `quorate user create NAME --certificate {}`",
                entry(name)
            ),
            (None, None) => "the external certificate has no name, so it belongs to no user; a name with :// counts only as a URI".to_owned(),
        }
    }
}

/// Whether a table is saved in a directory: `Some(1)`, or `None` without a file. An error describes a damaged file.
pub fn inspect(files: &dyn Files, directory: &Path) -> Result<Option<usize>, String> {
    saved_list::inspect::<StoredAccess>(files, directory, FILE)
}

/// Whether these bytes are a saved table. Checks that encoding it again gives the same. For the decoder tests.
pub fn is_access(bytes: &[u8]) -> bool {
    saved_list::is_list::<StoredAccess>(FILE, bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_api::wire::convert::access::encode_table;
    use quorate_base::env::files::DiskFiles;
    use quorate_base::types::access::{AccessRole, AccessUser};
    use quorate_base::types::password::PasswordHash;

    fn open(directory: &Path) -> Access {
        Access::open(Arc::new(DiskFiles), directory, Clock::manual(100)).unwrap()
    }

    fn stored(number: u64, table: AccessTable) -> StoredAccess {
        StoredAccess { number, table: encode_table(table).unwrap() }
    }

    fn table() -> AccessTable {
        let token = |text, expires_ms| AccessToken { hash: TokenHash::of(text), expires_ms };
        AccessTable {
            users: vec![AccessUser {
                name: "ann".parse().unwrap(),
                roles: vec!["viewer".parse().unwrap()],
                tokens: vec![token("qt_1", None), token("qt_2", Some(100)), token("qt_3", Some(101))],
                certificates: vec!["ann.example".to_owned()],
                password: Some(StoredPassword { salt: [1; 16], hash: PasswordHash::OfPassword([2; 32]) }),
                change: 1,
            }],
            roles: vec![AccessRole { name: "viewer".parse().unwrap(), keys: Vec::new(), level: Level::View }],
            accepts_certified: true,
            refused_certificates: vec!["old".to_owned()],
        }
    }

    fn named(access: &Access, credentials: &Credentials) -> String {
        match access.subject(credentials) {
            Ok(subject) => format!("{} {}", subject.name, subject.rights.level()),
            Err(error) => error.to_string(),
        }
    }

    /// `names` are separated by spaces.
    fn certificate(names: &str) -> Credentials {
        let names = names.split(' ').map(str::to_owned).collect();
        Credentials::Certificate { names, serial: "01".to_owned() }
    }

    #[tokio::test]
    async fn callers_are_recognized_by_token_and_certificate() {
        let dir = tempfile::tempdir().unwrap();
        let access = open(dir.path());
        let token = |text| Credentials::Token(TokenHash::of(text));
        assert!(named(&access, &token("qt_1")).contains("not received it"));
        assert_eq!(named(&access, &Credentials::Node), "root admin");
        access.learn(Some(stored(1, table()))).await;
        assert_eq!(named(&access, &token("qt_1")), "ann view");
        assert!(named(&access, &token("qt_2")).contains("has expired"));
        assert_eq!(named(&access, &token("qt_3")), "ann view");
        assert!(named(&access, &token("qt_4")).contains("unknown or was deleted"));
        let password = access.password("ann").unwrap().unwrap();
        let of_password = Credentials::Token(password.token_hash());
        assert_eq!(named(&access, &of_password), "ann view");
        assert_eq!(named(&access, &certificate("ann.example")), "ann view");
        assert_eq!(named(&access, &certificate("other")), "certified operate");
        assert!(named(&access, &certificate("old")).contains("was deleted"));
        assert_eq!(named(&access, &certificate("other ann.example old")), "ann view");
        assert!(named(&access, &certificate("other old ann.example")).contains("was deleted"));
        assert!(named(&access, &Credentials::Missing).contains("neither a token nor a certificate"));
        access.learn(Some(stored(2, AccessTable { accepts_certified: false, ..table() }))).await;
        assert!(named(&access, &certificate("other")).contains("belongs to no user"));
    }

    #[tokio::test]
    async fn a_short_password_of_an_earlier_release_is_named_from_its_login_until_it_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let access = open(dir.path());
        let mut table = table();
        access.learn(Some(stored(1, table.clone()))).await;
        assert!(access.users_with_short_passwords().is_empty());

        access.record_short_password("ann", access.password("ann").unwrap().unwrap());
        assert_eq!(access.users_with_short_passwords(), ["ann"]);

        table.users[0].password = Some(StoredPassword::HIDDEN);
        access.learn(Some(stored(2, table))).await;
        assert!(access.users_with_short_passwords().is_empty());
    }

    #[tokio::test]
    async fn the_table_survives_a_restart_and_a_damaged_file_admits_only_root() {
        let dir = tempfile::tempdir().unwrap();
        let access = open(dir.path());
        assert!(access.learn(None).await, "there are no users");
        assert!(!access.learn(None).await);
        assert_eq!(named(&open(dir.path()), &certificate("other")), "certified operate");
        access.learn(Some(stored(7, table()))).await;
        let again = open(dir.path());
        assert_eq!((again.number(), named(&again, &certificate("ann.example"))), (7, "ann view".to_owned()));
        std::fs::write(dir.path().join(FILE), "damaged").unwrap();
        let damaged = open(dir.path());
        assert_eq!(damaged.number(), 0);
        assert!(!damaged.is_known());
        assert!(named(&damaged, &certificate("other")).contains("not received it"));
    }
}
