//! The users and roles of the cluster as etcd's `Auth` calls see and change them in one keyspace. Pure.
//!
//! Names are those of the whole cluster, while a client of etcd believes that it has a cluster of its own. So the calls
//! reach only what is **local**: roles without a level whose rights are all in this keyspace, and users with only such
//! roles. They cannot make or remove an administrator, or give the user of one tenant rights in another one.

use quorate_api::error::Error;
use quorate_api::etcd::rights::{grant_of, permission_of, range_of};
use quorate_api::wire::proto::etcd::Permission;
use quorate_api::wire::request::EtcdRefusal;
use quorate_base::types::Key;
use quorate_base::types::access::{AccessChange, AccessName, AccessRole, AccessTable, AccessUser, Level};
use quorate_base::types::keyspace::Keyspace;
use quorate_base::types::password::StoredPassword;
use quorate_cluster::placement::access;

/// In etcd, the user and the role that may do everything.
const ROOT: &str = "root";

/// A call that changes users or roles.
#[derive(Debug, Clone)]
pub(crate) enum UsersChange {
    AddUser { user: String, password: Option<StoredPassword> },
    DeleteUser { user: String },
    SetPassword { user: String, password: StoredPassword },
    GrantRole { user: String, role: String },
    RevokeRole { user: String, role: String },
    AddRole { role: String },
    DeleteRole { role: String },
    GrantPermission { role: String, permission: Permission },
    RevokePermission { role: String, key: Key, range_end: Key },
}

/// Why a call has failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum UsersError {
    /// As etcd would have.
    #[error(transparent)]
    Refused(#[from] EtcdRefusal),
    #[error(transparent)]
    Other(#[from] Error),
}

type Result<T> = std::result::Result<T, UsersError>;

/// The table of the cluster, seen from a keyspace.
pub(crate) struct Users {
    pub(super) table: AccessTable,
    pub(super) keyspace: Keyspace,
}

impl Users {
    pub(crate) fn user_names(&self) -> Vec<String> {
        let local = self.table.users.iter().filter(|user| self.is_local_user(user));
        local.map(|user| user.name.to_string()).collect()
    }

    pub(crate) fn role_names(&self) -> Vec<String> {
        let local = self.table.roles.iter().filter(|role| self.is_local_role(role));
        local.map(|role| role.name.to_string()).collect()
    }

    pub(crate) fn roles_of(&self, user: &str) -> Result<Vec<String>> {
        Ok(self.table.roles_of(self.user(user)?).map(|role| role.name.to_string()).collect())
    }

    pub(crate) fn permissions_of(&self, role: &str) -> Result<Vec<Permission>> {
        Ok(self.role(role)?.keys.iter().filter_map(|grant| permission_of(grant, &self.keyspace)).collect())
    }

    /// The table after a call, as the change with this number. It passes the same checks as a change by a command.
    pub(super) fn after(&self, change: &UsersChange, number: u64) -> Result<AccessTable> {
        let mut steps = self.steps(change)?.into_iter();
        Ok(steps.try_fold(self.table.clone(), |table, step| access::changed(table, step, number))?)
    }

    /// The changes of which a call consists, in order.
    pub(super) fn steps(&self, change: &UsersChange) -> Result<Vec<AccessChange>> {
        let step = match change {
            UsersChange::AddUser { user, password } => AccessChange::PutUser(self.new_user(user, *password)?),
            UsersChange::DeleteUser { user } => AccessChange::DeleteUser(self.user(user)?.name.clone()),
            UsersChange::SetPassword { user, password } => {
                AccessChange::PutUser(AccessUser { password: Some(*password), ..self.user(user)?.clone() })
            }
            UsersChange::GrantRole { user, role } => AccessChange::PutUser(self.with_role(user, role)?),
            UsersChange::RevokeRole { user, role } => {
                let user = self.user(user)?;
                let granted = user.roles.iter().find(|granted| granted.as_str() == role);
                without_role(user, granted.ok_or(EtcdRefusal::RoleNotGranted)?)
            }
            UsersChange::AddRole { role } => AccessChange::PutRole(self.new_role(role)?),
            UsersChange::DeleteRole { role } => {
                // As in etcd, its users lose it.
                let name = &self.changeable_role(role)?.name;
                let users = self.holders(name).map(|user| without_role(user, name));
                return Ok(users.chain([AccessChange::DeleteRole(name.clone())]).collect());
            }
            UsersChange::GrantPermission { role, permission } => {
                AccessChange::PutRole(self.with_permission(role, permission)?)
            }
            UsersChange::RevokePermission { role, key, range_end } => {
                AccessChange::PutRole(self.without_permission(role, key, range_end)?)
            }
        };
        Ok(vec![step])
    }

    /// As in etcd, a certificate with the name of the user belongs to it, even if it has a password.
    fn new_user(&self, name: &str, password: Option<StoredPassword>) -> Result<AccessUser> {
        let name = new_name("user", name, EtcdRefusal::UserEmpty)?;
        if self.table.user(&name).is_some() {
            return Err(EtcdRefusal::UserExists.into());
        }
        let certificates = vec![name.to_string()];
        Ok(AccessUser { name, roles: Vec::new(), tokens: Vec::new(), certificates, password, change: 0 })
    }

    fn new_role(&self, name: &str) -> Result<AccessRole> {
        let name = new_name("role", name, EtcdRefusal::RoleEmpty)?;
        match self.table.roles.iter().any(|role| role.name == name) {
            true => Err(EtcdRefusal::RoleExists.into()),
            false => Ok(AccessRole { name, keys: Vec::new(), level: Level::None }),
        }
    }

    fn with_role(&self, user: &str, role: &str) -> Result<AccessUser> {
        let mut user = self.user(user)?.clone();
        let role = &self.role(role)?.name;
        if !user.roles.contains(role) {
            user.roles.push(role.clone());
        }
        Ok(user)
    }

    /// Replaces a permission on the same range.
    fn with_permission(&self, role: &str, permission: &Permission) -> Result<AccessRole> {
        let mut role = self.changeable_role(role)?.clone();
        let grant =
            grant_of(permission, &self.keyspace).map_err(|reason| Error::invalid("permission", reason))?;
        role.keys.retain(|known| known.range != grant.range);
        role.keys.push(grant);
        role.keys.sort_by(|one, other| one.range.start.cmp(&other.range.start));
        Ok(role)
    }

    fn without_permission(&self, role: &str, key: &Key, range_end: &Key) -> Result<AccessRole> {
        let mut role = self.changeable_role(role)?.clone();
        let (range, before) = (range_of(key, range_end, &self.keyspace), role.keys.len());
        role.keys.retain(|known| known.range != range);
        if role.keys.len() < before { Ok(role) } else { Err(EtcdRefusal::PermissionNotGranted.into()) }
    }

    fn user(&self, name: &str) -> Result<&AccessUser> {
        refuse_root("user", name)?;
        let user = self.table.users.iter().find(|user| user.name.as_str() == name);
        let user = user.ok_or(EtcdRefusal::UserNotFound)?;
        if self.is_local_user(user) { Ok(user) } else { Err(self.not_local("user", &user.name)) }
    }

    fn role(&self, name: &str) -> Result<&AccessRole> {
        refuse_root("role", name)?;
        let role = self.table.roles.iter().find(|role| role.name.as_str() == name);
        let role = role.ok_or(EtcdRefusal::RoleNotFound)?;
        if self.is_local_role(role) { Ok(role) } else { Err(self.not_local("role", &role.name)) }
    }

    /// A change of a role is one of its users too. A role without rights is local in every keyspace, but they may not be.
    fn changeable_role(&self, name: &str) -> Result<&AccessRole> {
        let role = self.role(name)?;
        match self.holders(&role.name).find(|user| !self.is_local_user(user)) {
            Some(user) => Err(self.not_local("user", &user.name)),
            None => Ok(role),
        }
    }

    fn holders<'a>(&'a self, role: &'a AccessName) -> impl Iterator<Item = &'a AccessUser> {
        self.table.users.iter().filter(move |user| user.roles.contains(role))
    }

    fn is_local_user(&self, user: &AccessUser) -> bool {
        self.table.roles_of(user).all(|role| self.is_local_role(role))
    }

    fn is_local_role(&self, role: &AccessRole) -> bool {
        role.level == Level::None
            && role.keys.iter().all(|grant| permission_of(grant, &self.keyspace).is_some())
    }

    fn not_local(&self, what: &str, name: &AccessName) -> UsersError {
        let keyspace = &self.keyspace.name;
        let reason = format!(
            "{name} has rights outside of the keyspace {keyspace}; choose another name, or use `quorate {what}`"
        );
        Error::invalid(what, reason).into()
    }
}

/// Whether a change gives any caller other rights or credentials.
pub(super) fn concerns_callers(before: &AccessTable, after: &AccessTable) -> bool {
    let is_held = |role: &AccessRole| after.users.iter().any(|user| user.roles.contains(&role.name));
    before.users != after.users
        || after.roles.iter().any(|role| !before.roles.contains(role) && is_held(role))
}

/// Whether a table has the records that a change from `before` to `after` makes, and none that it removes.
pub(super) fn has_change(table: &AccessTable, before: &AccessTable, after: &AccessTable) -> bool {
    fn agrees<T: PartialEq>(now: &[T], before: &[T], after: &[T]) -> bool {
        let mut changed = before.iter().chain(after).filter(|it| before.contains(it) != after.contains(it));
        changed.all(|it| now.contains(it) == after.contains(it))
    }
    // Placement stores passwords without their secrets.
    let users = |table: &AccessTable| {
        let stored = |user: &AccessUser| user.password.map(StoredPassword::without_secret);
        Vec::from_iter(table.users.iter().map(|user| AccessUser { password: stored(user), ..user.clone() }))
    };
    before != after
        && agrees(&users(table), &users(before), &users(after))
        && agrees(&table.roles, &before.roles, &after.roles)
}

fn without_role(user: &AccessUser, role: &AccessName) -> AccessChange {
    let roles = user.roles.iter().filter(|kept| *kept != role).cloned().collect();
    AccessChange::PutUser(AccessUser { roles, ..user.clone() })
}

fn new_name(what: &str, name: &str, if_empty: EtcdRefusal) -> Result<AccessName> {
    refuse_root(what, name)?;
    match name {
        "" => Err(if_empty.into()),
        name => Ok(name.parse().map_err(|reason: String| Error::invalid(what, reason))?),
    }
}

fn refuse_root(what: &str, name: &str) -> Result<()> {
    let reason = "root is not needed and cannot be used; for an administrator of all keyspaces, create a role with \
                  `quorate role set NAME --level admin`";
    if name == ROOT { Err(Error::invalid(what, reason).into()) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Calls in the keyspaces of tenants, on one table.
    #[derive(Default)]
    struct Cluster(AccessTable, u64);

    impl Cluster {
        fn seen_from(&self, keyspace: &str) -> Users {
            Users { table: self.0.clone(), keyspace: Keyspace::for_etcd(keyspace.parse().unwrap()) }
        }

        /// The result in words.
        fn call(&mut self, keyspace: &str, change: UsersChange) -> String {
            self.1 += 1;
            let after = self.seen_from(keyspace).after(&change, self.1);
            after.map(|table| self.0 = table).map_or_else(|error| error.to_string(), |()| "done".to_owned())
        }

        /// A user with a role of the same name, which may read a key.
        fn add(&mut self, keyspace: &str, name: &str) {
            let user = UsersChange::AddUser { user: name.into(), password: None };
            for change in [user, UsersChange::AddRole { role: name.into() }, permit(name), grant(name, name)]
            {
                assert_eq!(self.call(keyspace, change), "done");
            }
        }
    }

    fn permit(role: &str) -> UsersChange {
        let permission = Permission { key: "a".into(), ..Default::default() };
        UsersChange::GrantPermission { role: role.into(), permission }
    }

    fn grant(user: &str, role: &str) -> UsersChange {
        UsersChange::GrantRole { user: user.into(), role: role.into() }
    }

    /// All calls that would give something to `name`, or take something from it. `own` is local.
    fn changes_of(name: &str, own: &str) -> Vec<UsersChange> {
        vec![
            permit(name),
            grant(name, own),
            grant(own, name),
            UsersChange::SetPassword { user: name.into(), password: StoredPassword::HIDDEN },
            UsersChange::RevokeRole { user: name.into(), role: name.into() },
            UsersChange::RevokePermission { role: name.into(), key: "a".into(), range_end: Key::new() },
            UsersChange::DeleteRole { role: name.into() },
            UsersChange::DeleteUser { user: name.into() },
        ]
    }

    #[test]
    fn calls_in_one_keyspace_do_not_reach_the_users_and_roles_of_another_one() {
        let mut cluster = Cluster::default();
        cluster.add("acme", "ann");
        cluster.add("blue", "bob");
        let blue = cluster.seen_from("blue");
        assert_eq!((blue.user_names(), blue.role_names()), (vec!["bob".to_owned()], vec!["bob".to_owned()]));
        for change in changes_of("ann", "bob") {
            let refusal = cluster.call("blue", change);
            assert!(refusal.contains("ann has rights outside of the keyspace blue"), "{refusal}");
        }
        assert_eq!(cluster.call("acme", UsersChange::AddRole { role: "empty".into() }), "done");
        assert_eq!(cluster.call("acme", grant("ann", "empty")), "done");
        assert!(cluster.call("blue", permit("empty")).contains("ann has rights outside"));
    }

    #[test]
    fn administrators_are_neither_made_nor_changed() {
        let mut cluster = Cluster::default();
        cluster.add("acme", "admin");
        cluster.add("acme", "ann");
        cluster.0.roles[0].level = Level::Admin;
        for change in changes_of("admin", "ann") {
            assert!(cluster.call("acme", change).contains("admin has rights outside"));
        }
        assert!(cluster.call("acme", grant("ann", "root")).contains("root is not needed"));
    }

    #[test]
    fn a_change_whose_answer_was_lost_is_recognized_after_other_changes() {
        let mut cluster = Cluster::default();
        let add = |role: &str| UsersChange::AddRole { role: role.into() };
        let before = cluster.0.clone();
        let after = cluster.seen_from("acme").after(&add("own"), 1).unwrap();
        cluster.call("acme", add("other"));
        assert!(!has_change(&cluster.0, &before, &after));
        cluster.call("acme", add("own"));
        assert!(has_change(&cluster.0, &before, &after));
    }

    #[test]
    fn only_changes_of_users_and_of_their_roles_concern_callers() {
        let mut cluster = Cluster::default();
        cluster.add("acme", "ann");
        let revoke =
            UsersChange::RevokePermission { role: "ann".into(), key: "a".into(), range_end: Key::new() };
        let add = UsersChange::AddRole { role: "new".into() };
        for (change, expected) in
            [(add, false), (permit("new"), false), (revoke, true), (grant("ann", "new"), true)]
        {
            let before = cluster.0.clone();
            assert_eq!(cluster.call("acme", change), "done");
            assert_eq!(concerns_callers(&before, &cluster.0), expected);
        }
    }
}
