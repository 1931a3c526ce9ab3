//! Improves the help and the errors of clap. Pure.

use std::ffi::OsString;

use clap::builder::Resettable;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, Command, Error};

use quorate_tools::backup::keys::KEY_PREFIX;

use crate::cli::arguments;

/// Lets clap break the lines of all help texts at the width of the terminal. In the source they have line breaks.
pub fn with_flowing_help(mut command: Command) -> Command {
    if let Some(help) = command.get_after_help().map(ToString::to_string) {
        command = command.after_help(flowing(&help));
    }
    if let Some(help) = command.get_after_long_help().map(ToString::to_string) {
        command = command.after_long_help(flowing(&help));
    }
    command.mut_subcommands(with_flowing_help)
}

/// The visible commands and options, for completions. Their generator would offer the hidden ones too.
pub fn without_hidden(command: &Command) -> Command {
    // Only what a shell needs: rules between options can name hidden ones, or groups.
    let plain =
        |argument: &Arg| argument.clone().conflicts_with(Resettable::Reset).requires(Resettable::Reset);
    let visible = Command::new(command.get_name().to_owned())
        .about(command.get_about().cloned().unwrap_or_default())
        .args(command.get_arguments().filter(|argument| !argument.is_hide_set()).map(plain))
        .subcommands(command.get_subcommands().filter(|inner| !inner.is_hide_set()).map(without_hidden));
    match command.get_version() {
        Some(version) => visible.version(version.to_owned()),
        None => visible,
    }
}

/// Joins the lines of each paragraph. Indented lines stay as they are.
fn flowing(text: &str) -> String {
    let is_prose = |line: &str| !line.is_empty() && !line.starts_with(' ');
    let mut flowing = String::new();
    let mut before = "";
    for line in text.lines() {
        if !flowing.is_empty() {
            flowing.push(if is_prose(before) && is_prose(line) { ' ' } else { '\n' });
        }
        flowing.push_str(line);
        before = line;
    }
    flowing
}

/// Errors repeat arguments, so none of a command for backups may be a key.
pub fn refuse_backup_keys(root: &Command, words: &[OsString]) -> Result<(), Error> {
    let name = arguments::command_of(root, words).and_then(|(command, _)| command.get_bin_name());
    let is_for_backups = name.is_some_and(|name| {
        name.split(' ').any(|word| ["backup", "restore", "history", "revert"].contains(&word))
    });
    match is_for_backups && words.iter().any(|word| word.to_string_lossy().contains(KEY_PREFIX)) {
        true => Err(Error::raw(
            ErrorKind::ValueValidation,
            "an argument is a key; give the name of a key file instead\n",
        )),
        false => Ok(()),
    }
}

/// Names the commands that other stores call `set` and `list`, and leaves options of the environment out of the usage.
pub fn clarify(mut error: Error, root: &Command, words: &[OsString]) -> Error {
    let typed = match error.get(ContextKind::InvalidSubcommand) {
        Some(ContextValue::String(word)) => word.as_str(),
        _ => "",
    };
    let is_first = !words.iter().any(|word| root.find_subcommand(word).is_some());
    let meant = match typed {
        "set" if is_first => Some("put"),
        "undo" | "rollback" if is_first => Some("revert"),
        "list" | "ls" if is_first => Some("scan"),
        _ => None,
    };
    if let Some(meant) = meant {
        error.insert(ContextKind::SuggestedSubcommand, ContextValue::Strings(vec![meant.to_owned()]));
    }
    if is_meant_as_prefix(&error, root, words) {
        let tip = "to list the keys with a prefix, use 'quorate scan --prefix PREFIX'";
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    }
    if let Some(tip) = tip_for_backups(&error, root, words) {
        error.remove(ContextKind::SuggestedSubcommand);
        error.remove(ContextKind::SuggestedArg);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    }
    if error.get(ContextKind::Usage).is_some()
        && let Some((command, _)) = arguments::command_of(root, words)
    {
        let usage = command.clone().render_usage();
        error.insert(ContextKind::Usage, ContextValue::StyledStr(usage));
    }
    error
}

/// Replaces the tips for `backup restore`, and for `--at` instead of `--to`, which name what only looks similar.
fn tip_for_backups(error: &Error, root: &Command, words: &[OsString]) -> Option<&'static str> {
    let is_refused =
        |kind, word: &str| matches!(error.get(kind), Some(ContextValue::String(it)) if it == word);
    if is_refused(ContextKind::InvalidSubcommand, "restore") && words.iter().any(|word| word == "backup") {
        return Some("to restore a backup, use 'quorate restore PLACE'");
    }
    let name = arguments::command_of(root, words)?.0.get_bin_name()?;
    let reads_backup = [" restore", " revert", " backup verify"].iter().any(|end| name.ends_with(end));
    (reads_backup && is_refused(ContextKind::InvalidArg, "--at"))
        .then_some("to choose a moment, use '--to TIME'")
}

/// Whether the refused arguments are `get --prefix a/`, as in etcdctl, or `scan a/`.
fn is_meant_as_prefix(error: &Error, root: &Command, words: &[OsString]) -> bool {
    let (Some(ContextValue::String(refused)), Some((command, at))) =
        (error.get(ContextKind::InvalidArg), arguments::command_of(root, words))
    else {
        return false;
    };
    error.kind() == ErrorKind::UnknownArgument
        && match command.get_name() {
            "get" => words[at..].iter().any(|word| word == "--prefix"),
            "scan" => !refused.starts_with('-'),
            _ => false,
        }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_paragraphs_flow() {
        let text = "A sentence of\ntwo lines.\n\nExample:\n  quorate get a\n  quorate get b";
        assert_eq!(flowing(text), text.replacen("of\n", "of ", 1));
    }

    #[test]
    fn a_backup_key_among_the_arguments_is_not_repeated() {
        let parse = |typed: &str| {
            let line = format!("quorate {typed} {KEY_PREFIX}secret");
            crate::cli::parse(line.split(' ').map(OsString::from).collect())
                .map_err(|error| error.to_string())
        };
        for typed in ["backup verify", "backup verify b", "backup new-key", "restore b --key-file"] {
            assert_eq!(
                parse(typed).unwrap_err(),
                "error: an argument is a key; give the name of a key file instead\n"
            );
        }
        assert_eq!(parse("put backup").err(), None);
    }

    #[test]
    fn commands_of_other_stores_get_a_hint() {
        for (typed, hint) in [("set a b", Some("'put'")), ("ls", Some("'scan'")), ("rule ls", None)] {
            let words: Vec<OsString> = format!("quorate {typed}").split(' ').map(OsString::from).collect();
            let error = crate::cli::parse(words).unwrap_err().to_string();
            let has = |word: &str| error.contains(word);
            assert_eq!(has("'put'") || has("'scan'"), hint.is_some_and(has), "{typed}: {error}");
            assert_eq!(hint.is_some_and(has), hint.is_some(), "{typed}: {error}");
        }
    }

    #[test]
    fn mistakes_around_restore_get_only_the_right_tip() {
        for (typed, tip) in [
            ("backup restore b", "'quorate restore PLACE'"),
            ("restore b --at 5m", "'--to TIME'"),
            ("backup verify b --at=5m", "'--to TIME'"),
        ] {
            let words: Vec<OsString> = format!("quorate {typed}").split(' ').map(OsString::from).collect();
            let error = crate::cli::parse(words).unwrap_err().to_string();
            assert!(error.contains(tip) && error.matches("tip:").count() == 1, "{typed}: {error}");
        }
    }

    #[test]
    fn attempts_to_read_a_prefix_name_the_command() {
        for (typed, has_hint) in
            [("get --prefix a/", true), ("get a/ --prefix", true), ("scan a/", true), ("get a b", false)]
        {
            let words: Vec<OsString> = format!("quorate {typed}").split(' ').map(OsString::from).collect();
            let error = crate::cli::parse(words).unwrap_err().to_string();
            assert_eq!(error.contains("quorate scan --prefix"), has_hint, "{typed}: {error}");
        }
    }
}
