//! What people type because they know another store, and the tip that they get. Pure.
//!
//! These are not aliases: the commands of other stores differ in their options and results.

use self::Guess::{Command, Failure, Refused, Word};

/// A mistake that a tip answers.
#[derive(Debug, Clone, Copy)]
pub(super) enum Guess<'a> {
    /// The first words of a command that does not exist.
    Command(&'a str),
    /// A command, and an option that it refuses. In the table, an empty command stands for all.
    Refused(&'a str, &'a str),
    /// A command that has got a word too many.
    Word(&'a str),
    /// A part of the error of a command that has run.
    Failure(&'a str),
}

/// The first row that matches counts.
const TIPS: &[(&[Guess<'static>], &str)] = &[
    (&[Command("set")], "to store a value, use 'quorate put KEY VALUE'"),
    (&[Command("setnx")], "to store a new key, use 'quorate cas KEY VALUE --expect-absent'"),
    (
        &[Command("del"), Command("rm"), Command("remove"), Command("unset")],
        "to delete keys, use 'quorate delete KEY' or 'quorate delete --prefix PREFIX'",
    ),
    (&[Command("keys")], "to list keys, use 'quorate scan --keys-only --prefix PREFIX'"),
    (
        &[Command("list"), Refused("get", "--prefix"), Word("scan")],
        "to list the keys with a prefix, use 'quorate scan --prefix PREFIX'",
    ),
    (&[Command("count"), Command("dbsize")], "to count keys, use 'quorate scan --count --prefix PREFIX'"),
    (&[Command("incr"), Command("incrby")], "to add to a number, use 'quorate add KEY 1'"),
    (&[Command("decr"), Command("decrby")], "to subtract from a number, use 'quorate add KEY -1'"),
    (
        &[Command("expire"), Command("setex"), Command("lease"), Refused("put", "--lease")],
        "to let a key expire, use 'quorate put KEY VALUE --ttl 30s'",
    ),
    (&[Command("ttl")], "to see the time to live, use 'quorate get KEY -o json'"),
    (&[Command("undo"), Command("rollback")], "to undo a mistake, use 'quorate revert'"),
    (&[Command("member add")], "to add a node, start it with 'quorate serve --join ADDRESS'"),
    (&[Command("member remove")], "to take a node out, use 'quorate node decommission NODE'"),
    (&[Command("member"), Command("members")], "to list the nodes, use 'quorate node list'"),
    (&[Command("endpoint")], "to check the nodes, use 'quorate status'"),
    (
        &[Command("snapshot restore"), Command("backup restore")],
        "to restore a backup, use 'quorate restore PLACE'",
    ),
    (&[Command("snapshot status")], "to check a backup, use 'quorate backup verify PLACE'"),
    (&[Command("snapshot"), Command("backup save")], "to make a backup, use 'quorate backup create PLACE'"),
    (
        &[Refused("restore", "--at"), Refused("revert", "--at"), Refused("backup verify", "--at")],
        "to choose a moment, use '--to TIME'",
    ),
    (&[Refused("delete", "--prefix")], "the prefix follows the option: 'quorate delete --prefix PREFIX'"),
    (&[Refused("watch", "--prefix")], "the prefix follows the option: 'quorate watch --prefix PREFIX'"),
    (&[Refused("revert", "--prefix")], "the prefix follows the option: 'quorate revert --prefix PREFIX'"),
    (&[Refused("", "-w"), Refused("", "--write-out")], "for JSON, use '-o json'"),
    // For a write, etcd names the service that it lacks. The other ports of a node give no reason.
    (
        &[
            Failure("is not a compatible Quorate node"),
            Failure("unknown service quorate."),
            Failure("Operation is not implemented"),
        ],
        "if an endpoint is a port for etcd clients or for other nodes, use the one for clients, 7400 by default",
    ),
];

/// The tip for what was typed.
pub(super) fn tip(typed: Guess<'_>) -> Option<&'static str> {
    let row = TIPS.iter().find(|(guesses, _)| guesses.iter().any(|guess| matches(*guess, typed)));
    row.map(|(_, tip)| *tip)
}

fn matches(guess: Guess<'_>, typed: Guess<'_>) -> bool {
    match guess {
        Command(first) => {
            matches!(typed, Command(words) if format!("{words} ").starts_with(&format!("{first} ")))
        }
        Refused(command, option) => {
            matches!(typed, Refused(name, refused) if refused == option && (command.is_empty() || name == command))
        }
        Word(command) => matches!(typed, Word(name) if name == command),
        Failure(part) => matches!(typed, Failure(message) if message.contains(part)),
    }
}
