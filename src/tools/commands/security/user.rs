//! Commands for users, their tokens and passwords: create, set, token, revoke, password, list, delete.

use std::io::{BufRead as _, BufReader, Read as _};
use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::{Map, Value as Json, json};

use quorate_base::env::clock::Clock;
use quorate_base::env::rng::Randomness;
use quorate_base::types::access::{
    AccessChange, AccessName, AccessTable, AccessToken, AccessUser, CERTIFIED, Level, TokenHash, is_token,
    new_token,
};
use quorate_base::types::caller::EXTERNAL_PREFIX;
use quorate_base::types::duration;
use quorate_base::types::password::StoredPassword;
use quorate_client::Admin;

use crate::commands::admin::access;
use crate::commands::admin::limit;
use crate::commands::common::context::Context;
use crate::commands::common::failure::{EXIT_NOT_FOUND, Failure};
use crate::commands::common::render::{NONE, table};
use crate::commands::security::{many_users, short_passwords};

/// Longer than any password. The first line of another file is refused.
const PASSWORD_BYTES_MAX: usize = 1_024;

#[derive(Debug, Subcommand)]
pub enum UserCommand {
    /// Create a user with a token or a certificate
    Create(CreateArgs),
    /// Replace the roles or the certificates of a user
    Set(SetArgs),
    /// Create another token for a user
    Token(TokenArgs),
    /// Delete one token of a user
    Revoke(RevokeArgs),
    /// Set the password of a user, for clients of etcd
    Password(PasswordArgs),
    /// Limit the operations per second of a user
    Limit(limit::UserArgs),
    /// List the users
    List(ListArgs),
    /// Delete a user
    Delete(DeleteArgs),
    /// Delete the users that have a role, except some
    Prune(many_users::PruneArgs),
    /// Admit users again that a recovery has suspended
    Resume(many_users::ResumeArgs),
}

pub async fn run(command: UserCommand, context: &Context) -> Result<(), Failure> {
    match command {
        UserCommand::Create(args) => create(args, context).await,
        UserCommand::Set(args) => set(args, context).await,
        UserCommand::Token(args) => token(args, context).await,
        UserCommand::Revoke(args) => revoke(args, context).await,
        UserCommand::Password(args) => password(args, context).await,
        UserCommand::Limit(args) => limit::user(args, context).await,
        UserCommand::List(ListArgs {}) => list(context).await,
        UserCommand::Delete(args) => delete(args, context).await,
        UserCommand::Prune(args) => many_users::prune(args, context).await,
        UserCommand::Resume(args) => many_users::resume(args, context).await,
    }
}

#[derive(Debug, Args)]
#[command(after_help = "\
Prints the token once: the cluster stores only its hash.

From its first user on, a cluster refuses certificates that belong to no user. So the first user is refused
while such certificates are connected. To accept them with all keys, create the user `certified`.

Example:
  quorate role set orders-app --keyspace orders --read --write
  quorate user create orders --role orders-app --token --expires 90d > orders.token
  quorate get --keyspace orders 1001 --access-token-file orders.token")]
pub struct CreateArgs {
    /// Name of the user
    name: String,
    /// Role of the user; can be repeated
    #[arg(long, value_name = "NAME")]
    role: Vec<AccessName>,
    /// Create a token and print it
    #[arg(long)]
    token: bool,
    /// Time until the token expires, such as 90d [default: never]
    #[arg(long, value_name = "TIME", value_parser = duration::parse, requires = "token")]
    expires: Option<Duration>,
    /// Any name of the certificate that stands for this user, such as its common name; can be repeated. For one of a
    /// company's CA, write external:NAME, or external:DNS:NAME to match only a DNS name
    #[arg(long, value_name = "NAME")]
    certificate: Vec<String>,
    /// Read a password for clients of etcd from standard input
    #[arg(long)]
    password: bool,
}

async fn create(args: CreateArgs, context: &Context) -> Result<(), Failure> {
    if args.name == CERTIFIED {
        return accept_certified(true, context).await;
    }
    let name: AccessName = args.name.parse().map_err(Failure::bad_input)?;
    if !args.token && !args.password && args.certificate.is_empty() {
        let reason = "a user needs --token, --password or --certificate; nothing was changed";
        return Err(Failure::bad_input(reason));
    }
    let password = args.password.then(|| read_password(context)).transpose()?;
    let password = password.map(|password| StoredPassword::new(&password, Randomness.bytes()));
    let created = args.token.then(|| NewToken::create(args.expires));
    let user = AccessUser {
        name: name.clone(),
        roles: args.role,
        tokens: created.iter().map(|created| created.stored).collect(),
        certificates: args.certificate.clone(),
        password,
        change: 0,
    };
    let admin = context.admin()?;
    short_passwords::check_user(&user, &admin).await?;
    let was_open = accepts_certified(&admin).await == Some(true);
    put(user, created, &admin, context).await?;
    limit::warn_of_earlier_limit(&name, &admin, context).await;
    report_certified(was_open, &args.certificate, &admin, context).await;
    Ok(())
}

/// Stores a user. A new token is the only line on standard output, so that it can go to a file.
async fn put(
    user: AccessUser,
    created: Option<NewToken>,
    admin: &Admin,
    context: &Context,
) -> Result<(), Failure> {
    access::change(AccessChange::PutUser(user.clone()), admin, context).await?;
    let mut object = object(&user);
    let Some(created) = created else {
        return context.print_result(object, &format!("user {}: {}", user.name, roles(&user)));
    };
    object.insert("token".into(), created.text.clone().into());
    if !context.is_json() {
        let id = created.stored.hash;
        let line = format!("token {id} of user {}; it is shown only once", user.name);
        context.environment.notify(line);
    }
    if let Err(error) = context.environment.hide_output_from_others() {
        context
            .environment
            .notify(format!("other users may be able to read the file with the token: {error}"));
    }
    context.print_result(object, &created.text)
}

/// Says that the first user has closed the cluster. In one that stays open, a certificate with a misspelled name has more rights than
/// its user. An external one has none.
async fn report_certified(was_open: bool, certificates: &[String], admin: &Admin, context: &Context) {
    if !was_open {
        return;
    }

    let certificates: Vec<&str> =
        certificates.iter().map(String::as_str).filter(|name| !name.starts_with(EXTERNAL_PREFIX)).collect();
    match accepts_certified(admin).await {
        Some(false) => context.environment.notify("certificates that belong to no user are refused from now on"),
        Some(true) if !certificates.is_empty() => context.environment.notify(format!(
            "a certificate that belongs to no user may read and change all keys, so check the name {}; when every \
             client has a user, run: {}",
            certificates.join(", "),
            context.command("user delete certified", &[])
        )),
        Some(true) | None => {}
    }
}

/// `None` if the cluster does not answer.
async fn accepts_certified(admin: &Admin) -> Option<bool> {
    admin.access(None).await.ok().map(|found| found.table.accepts_certified)
}

/// A token that is not stored yet.
struct NewToken {
    text: String,
    stored: AccessToken,
}

impl NewToken {
    fn create(expires: Option<Duration>) -> NewToken {
        let text = new_token(Randomness.bytes());
        let now_ms = Clock::system().wall_ms();
        let until =
            |time: Duration| now_ms.saturating_add(u64::try_from(time.as_millis()).unwrap_or(u64::MAX));
        let stored = AccessToken { hash: TokenHash::of(&text), expires_ms: expires.map(until) };
        NewToken { text, stored }
    }
}

#[derive(Debug, Args)]
#[command(after_help = "\
The tokens of the user do not change. A certificate that is not listed any more is refused.

Example:
  quorate user set orders --role orders-app --role reports
  quorate user set orders --certificate orders.example.com --create")]
pub struct SetArgs {
    /// Name of the user
    name: AccessName,
    /// Role of the user; replaces all roles; can be repeated
    #[arg(long, value_name = "NAME", required_unless_present = "certificate")]
    role: Vec<AccessName>,
    /// Name of a certificate; replaces all certificates; can be repeated
    #[arg(long, value_name = "NAME")]
    certificate: Vec<String>,
    /// Create the user if it does not exist
    #[arg(long)]
    create: bool,
}

async fn set(args: SetArgs, context: &Context) -> Result<(), Failure> {
    let admin = context.admin()?;
    let mut user = match args.create {
        true => find_or_new(args.name.clone(), &admin).await?,
        false => find(&args.name, &admin).await?,
    };
    if !args.role.is_empty() {
        user.roles = args.role;
        short_passwords::check_user(&user, &admin).await?;
    }
    if !args.certificate.is_empty() {
        user.certificates = args.certificate;
    }
    let certificates = user.certificates.clone();
    let is_new = user.change == 0;
    let was_open = accepts_certified(&admin).await == Some(true);
    put(user, None, &admin, context).await?;
    if is_new {
        limit::warn_of_earlier_limit(&args.name, &admin, context).await;
    }
    report_certified(was_open, &certificates, &admin, context).await;
    Ok(())
}

#[derive(Debug, Args)]
#[command(after_help = "\
A user can have 4 tokens. To replace one without an interruption, create another one, give it to the
application, and delete the former one.

Example:
  quorate user token orders --expires 90d > orders.token
  quorate user revoke orders 5ea24b01")]
pub struct TokenArgs {
    /// Name of the user
    name: AccessName,
    /// Time until the token expires, such as 90d [default: never]
    #[arg(long, value_name = "TIME", value_parser = duration::parse)]
    expires: Option<Duration>,
}

async fn token(args: TokenArgs, context: &Context) -> Result<(), Failure> {
    let admin = context.admin()?;
    let mut user = find(&args.name, &admin).await?;
    let created = NewToken::create(args.expires);
    // Expired tokens make room.
    let now_ms = Clock::system().wall_ms();
    user.tokens.retain(|token| token.is_valid(now_ms));
    user.tokens.push(created.stored);
    put(user, Some(created), &admin, context).await
}

#[derive(Debug, Args)]
#[command(after_help = "\
Example:
  quorate user list
  quorate user revoke orders 5ea24b01")]
pub struct RevokeArgs {
    /// Name of the user
    name: AccessName,
    /// ID of the token, as printed by `quorate user list`
    token: String,
}

async fn revoke(args: RevokeArgs, context: &Context) -> Result<(), Failure> {
    let admin = context.admin()?;
    let mut user = find(&args.name, &admin).await?;
    let before = user.tokens.len();
    user.tokens.retain(|token| token.hash.to_string() != args.token);
    if user.tokens.len() == before {
        let reason = format!("user {} has no token {}; nothing was changed", args.name, args.token);
        return Err(Failure::not_found(reason));
    }
    put(user, None, &admin, context).await
}

#[derive(Debug, Args)]
#[command(after_help = "\
Reads the password from the first line of standard input. Clients of etcd send it with the name of the
user. All others use a token or a certificate. Clients must log in again, unless the password is the same
as before. The password of a user with a level needs at least 16 characters.

Example:
  quorate user password kube < kube.password
  ETCDCTL_USER=kube:$(cat kube.password) etcdctl get greeting")]
pub struct PasswordArgs {
    /// Name of the user
    name: AccessName,
}

async fn password(args: PasswordArgs, context: &Context) -> Result<(), Failure> {
    let admin = context.admin()?;
    let mut user = find(&args.name, &admin).await?;
    let password = read_password(context)?;
    let former = user.password.replace(StoredPassword::new(&password, Randomness.bytes()));
    short_passwords::check_user(&user, &admin).await?;

    // Another salt would end the tokens of all clients.
    if former.is_some_and(|former| former.token_for(&password).is_some()) {
        user.password = former;
    }
    put(user, None, &admin, context).await
}

/// Reads a password. The cluster receives only its hash.
fn read_password(context: &Context) -> Result<String, Failure> {
    let mut line = String::new();
    let stdin = context.environment.take_stdin()?.take(PASSWORD_BYTES_MAX as u64 + 2);
    BufReader::new(stdin).read_line(&mut line)?;
    let password = line.split(['\r', '\n']).next().unwrap_or_default();
    let reason = match password.len() {
        0 => "standard input has no password",
        PASSWORD_BYTES_MAX.. => "the password is too long",
        _ if is_token(password) => "a password must not begin like a token",
        _ => {
            if password.trim() != password {
                context.environment.notify(
                    "warning: the password begins or ends with white space, which clients must send too",
                );
            }
            return Ok(password.to_owned());
        }
    };
    Err(Failure::bad_input(format!("{reason}; nothing was changed")))
}

async fn find_or_new(name: AccessName, admin: &Admin) -> Result<AccessUser, Failure> {
    let found = admin.access(None).await?.table.user(&name).cloned();
    Ok(found.unwrap_or(AccessUser {
        name,
        roles: Vec::new(),
        tokens: Vec::new(),
        certificates: Vec::new(),
        password: None,
        change: 0,
    }))
}

async fn find(name: &AccessName, admin: &Admin) -> Result<AccessUser, Failure> {
    let table = admin.access(None).await?.table;
    if let Some(user) = table.user(name) {
        return Ok(user.clone());
    }
    // Below the level `admin`, the list has only the user and the roles of the caller.
    let has_all = table.users.len() > 1 || table.roles.iter().any(|role| role.level == Level::Admin);
    let reason = match has_all {
        true => "",
        false => ", or you lack the level admin, which this command needs",
    };
    Err(Failure::not_found(format!("there is no user {name}{reason}; nothing was changed")))
}

#[derive(Debug, Args)]
#[command(after_help = "\
Without the level admin, only your own user is listed. `certified` stands for all certificates of the CA
that belong to no user.

Example:
  quorate user list
  quorate user list -o json")]
pub struct ListArgs {}

async fn list(context: &Context) -> Result<(), Failure> {
    let table = context.admin()?.access(None).await?.table;
    if context.is_json() {
        let users: Vec<Json> = table.users.iter().map(object).map(Json::from).collect();
        let refused = &table.refused_certificates;
        let accepts = table.accepts_certified;
        return context
            .print_json(json!({ "users": users, "certified": accepts, "refused_certificates": refused }));
    }
    print_table(&table, context)
}

fn print_table(users: &AccessTable, context: &Context) -> Result<(), Failure> {
    let mut table = table(&["NAME", "ROLES", "TOKENS", "CERTIFICATES", "PASSWORD"]);
    let now_ms = Clock::system().wall_ms();
    for user in &users.users {
        let tokens = user.tokens.iter().map(|token| described(token, now_ms));
        let password = if user.password.is_some() { "set" } else { NONE };
        let certificates = joined(user.certificates.iter());
        table.add_row([
            user.name.to_string(),
            roles(user),
            joined(tokens),
            certificates,
            password.to_owned(),
        ]);
    }
    if users.accepts_certified {
        table.add_row([CERTIFIED, "all keys, level operate", NONE, "all others", NONE]);
    }
    context.environment.print(format!("{table}\n"))
}

fn described(token: &AccessToken, now_ms: u64) -> String {
    let days = |ms: u64| ms.div_ceil(24 * 60 * 60 * 1_000);
    match token.expires_ms {
        None => token.hash.to_string(),
        Some(expires_ms) if expires_ms <= now_ms => format!("{} (expired)", token.hash),
        Some(expires_ms) => format!("{} ({} d left)", token.hash, days(expires_ms - now_ms)),
    }
}

#[derive(Debug, Args)]
#[command(after_help = "\
The user is refused on every connected node within 2 seconds. Its certificates stay refused. The user
`certified` stands for all certificates of the CA that belong to no user. Node certificates always have all
rights.

Example:
  quorate user delete orders
  quorate user delete certified")]
pub struct DeleteArgs {
    /// Name of the user
    name: String,
    /// Succeed also if the user does not exist
    #[arg(long)]
    if_exists: bool,
}

async fn delete(DeleteArgs { name, if_exists }: DeleteArgs, context: &Context) -> Result<(), Failure> {
    if name == CERTIFIED {
        return accept_certified(false, context).await;
    }
    let name: AccessName = name.parse().map_err(Failure::bad_input)?;
    let line = match access::change(AccessChange::DeleteUser(name.clone()), &context.admin()?, context).await
    {
        Ok(()) => format!("deleted user {name}"),
        Err(failure) if if_exists && failure.exit_code == EXIT_NOT_FOUND => {
            format!("user {name} does not exist")
        }
        Err(failure) => return Err(failure),
    };
    context.print_result(json!({ "name": name.as_str() }), &line)
}

async fn accept_certified(accepts: bool, context: &Context) -> Result<(), Failure> {
    access::change(AccessChange::AcceptCertified(accepts), &context.admin()?, context).await?;
    let line = match accepts {
        true => "certificates that belong to no user are accepted",
        false => "certificates that belong to no user are refused",
    };
    context.print_result(json!({ "name": CERTIFIED, "accepted": accepts }), line)
}

fn roles(user: &AccessUser) -> String {
    joined(user.roles.iter())
}

fn joined(words: impl Iterator<Item = impl ToString>) -> String {
    let words: Vec<String> = words.map(|word| word.to_string()).collect();
    match words.is_empty() {
        true => NONE.to_owned(),
        false => words.join(", "),
    }
}

fn object(user: &AccessUser) -> Map<String, Json> {
    let tokens = user
        .tokens
        .iter()
        .map(|token| json!({ "id": token.hash.to_string(), "expires_ms": token.expires_ms }));
    let mut object = Map::new();
    object.insert("name".into(), user.name.as_str().into());
    object.insert("roles".into(), user.roles.iter().map(AccessName::as_str).collect::<Vec<_>>().into());
    object.insert("tokens".into(), tokens.collect::<Vec<Json>>().into());
    object.insert("certificates".into(), user.certificates.clone().into());
    object.insert("password".into(), user.password.is_some().into());
    object
}
