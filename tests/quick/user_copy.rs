//! Placement accepts the copy of any table into any other one, and the copy gives no certificate more rights.

#![allow(clippy::unwrap_used, reason = "a test")]

use quorate::placement::access::changed;
use quorate::types::access::{
    AccessChange, AccessName, AccessRole, AccessTable, AccessToken, AccessUser, Level, TokenHash,
};
use quorate::types::password::StoredPassword;
use quorate::user_copy::changes::next_changes;
use quorate::user_copy::outcome::{Mode, Names, Outcome};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

/// Few names, so that the tables conflict often.
fn name(random: &mut StdRng) -> AccessName {
    format!("n{}", random.random_range(0..5)).parse().unwrap()
}

fn any_table(random: &mut StdRng, password: Option<StoredPassword>) -> AccessTable {
    let mut table = AccessTable::default();
    for number in 1..random.random_range(1..30) {
        let change = match random.random_range(0..12) {
            0 => AccessChange::AcceptCertified(random.random()),
            1 => AccessChange::DeleteUser(name(random)),
            2..6 => AccessChange::PutRole(AccessRole {
                name: name(random),
                keys: Vec::new(),
                level: Level::ALL[random.random_range(2..4)],
            }),
            _ => AccessChange::PutUser(AccessUser {
                name: name(random),
                roles: vec![name(random)],
                tokens: vec![AccessToken {
                    hash: TokenHash([random.random_range(0..12); 32]),
                    expires_ms: None,
                }],
                certificates: vec![format!("c{}", random.random_range(0..8))],
                password,
                change: 0,
            }),
        };
        table = changed(table.clone(), change, number).unwrap_or(table);
    }
    table
}

/// Copies until nothing is left to change. It is interrupted after every `steps` changes.
fn copy(source: &AccessTable, mut target: AccessTable, mode: Mode<'_>, steps: usize) -> AccessTable {
    for number in 100..200 {
        let changes = next_changes(&Outcome::of(source, &target, mode).unwrap(), &target);
        if changes.is_empty() {
            target.users.iter_mut().for_each(|user| user.change = 0);
            return target;
        }
        for change in changes.into_iter().take(steps) {
            target = changed(target, change, number).unwrap();
        }
    }
    panic!("the copy does not end");
}

fn check(source: &AccessTable, before: &AccessTable, mode: Mode<'_>) {
    let outcome = Outcome::of(source, before, mode).unwrap();
    let after = copy(source, before.clone(), mode, usize::MAX);
    assert_eq!(copy(source, before.clone(), mode, 1), after, "interruptions change the result");
    assert_eq!(after.accepts_certified, source.accepts_certified && before.accepts_certified);

    let known = |table: &AccessTable| -> Vec<String> {
        table
            .users
            .iter()
            .flat_map(|user| &user.certificates)
            .chain(&table.refused_certificates)
            .cloned()
            .collect()
    };
    assert!(
        known(source).iter().all(|name| known(&after).contains(name)),
        "a certificate has become certified"
    );

    for user in source
        .users
        .iter()
        .filter(|user| !outcome.kept.contains(&user.name) && !outcome.skipped.contains_key(&user.name))
    {
        assert_eq!(after.user(&user.name), Some(&AccessUser { password: None, change: 0, ..user.clone() }));
        assert!(source.roles_of(user).eq(after.roles_of(user)), "{} has other rights", user.name);
    }

    for user in before.users.iter() {
        match mode {
            Mode::Standby { copied, caller } if caller != Some(&user.name) => {
                let is_deleted = copied.users.contains(user.name.as_str())
                    && !outcome.copied.users.contains(user.name.as_str());
                assert_eq!(after.user(&user.name).is_none(), is_deleted);
            }
            Mode::Standby { .. } | Mode::Restore => {
                assert_eq!(after.user(&user.name), Some(&AccessUser { change: 0, ..user.clone() }));
                assert!(before.roles_of(user).eq(after.roles_of(user)));
            }
        }
    }
}

#[test]
fn any_table_is_copied_despite_conflicts_and_interruptions() {
    for seed in 0..1_000 {
        println!("seed {seed}");
        let random = &mut StdRng::seed_from_u64(seed);
        let source = any_table(random, Some(StoredPassword::HIDDEN));
        let target = any_table(random, None);
        check(&source, &target, Mode::Restore);

        let mut names = || (0..3).map(|_| name(random).to_string()).collect();
        let copied = Names { users: names(), roles: names() };
        let caller = target.users.first().map(|user| &user.name).filter(|_| seed % 2 == 0);
        check(&source, &target, Mode::Standby { copied: &copied, caller });
    }
}

#[test]
fn too_many_roles_are_refused_before_any_change() {
    let table = |prefix: &str| {
        let role = |number| AccessRole {
            name: format!("{prefix}{number}").parse().unwrap(),
            keys: Vec::new(),
            level: Level::None,
        };
        AccessTable { roles: (0..501).map(role).collect(), ..AccessTable::default() }
    };
    assert!(Outcome::of(&table("a"), &table("b"), Mode::Restore).unwrap_err().contains("more than 1000"));
}
