//! Improves the help and the errors of clap. Pure.

use std::ffi::OsString;

use clap::builder::Resettable;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, Command, Error};

use quorate_tools::backup::keys::KEY_PREFIX;

use crate::cli::guesses::Guess;
use crate::cli::{arguments, guesses};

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

/// Adds the tip for a guessed command or option, and leaves options of the environment out of the usage.
pub fn clarify(mut error: Error, root: &Command, words: &[OsString]) -> Error {
    if let Some(tip) = tip(&error, root, words) {
        // The tips of clap name what only looks similar.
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

fn tip(error: &Error, root: &Command, words: &[OsString]) -> Option<&'static str> {
    if error.kind() == ErrorKind::InvalidSubcommand {
        return guesses::tip(Guess::Command(&arguments::plain_words(root, words).to_lowercase()));
    }

    let Some(ContextValue::String(refused)) = error.get(ContextKind::InvalidArg) else {
        return None;
    };
    let name = arguments::command_of(root, words).and_then(|(command, _)| command.get_bin_name());
    let name = name.and_then(|name| name.strip_prefix("quorate ")).unwrap_or_default();
    match error.kind() {
        ErrorKind::UnknownArgument if !refused.starts_with('-') => guesses::tip(Guess::Word(name)),
        // An option without its value is named as `--prefix <KEY>`.
        ErrorKind::UnknownArgument | ErrorKind::InvalidValue => {
            guesses::tip(Guess::Refused(name, refused.split(' ').next()?))
        }
        _ => None,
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

    fn refusal(typed: &str) -> String {
        let words: Vec<OsString> = format!("quorate {typed}").split(' ').map(OsString::from).collect();
        crate::cli::parse(words).unwrap_err().to_string()
    }

    #[test]
    fn a_guessed_command_or_option_gets_only_the_right_tip() {
        for (typed, tip) in [
            ("set status up", "'quorate put "),
            ("DEL a", "'quorate delete KEY'"),
            ("--endpoints a:1 rm a", "'quorate delete KEY'"),
            ("keys *", "'quorate scan --keys-only"),
            ("list", "'quorate scan --prefix"),
            ("get --prefix a/", "'quorate scan --prefix"),
            ("get a/ --prefix", "'quorate scan --prefix"),
            ("scan a/", "'quorate scan --prefix"),
            ("incr a", "'quorate add "),
            ("expire a 5", "--ttl"),
            ("count", "'quorate scan --count"),
            ("member list", "'quorate node list'"),
            ("snapshot save a.db", "'quorate backup create"),
            ("snapshot restore a.db", "'quorate restore PLACE'"),
            ("backup restore b", "'quorate restore PLACE'"),
            ("restore b --at 5m", "'--to TIME'"),
            ("backup verify b --at=5m", "'--to TIME'"),
            ("delete user/ --prefix", "'quorate delete --prefix PREFIX'"),
            ("get a -w json", "'-o json'"),
            ("-w json status", "'-o json'"),
            ("node list --write-out=json", "'-o json'"),
        ] {
            let error = refusal(typed);
            assert!(error.contains(tip) && error.matches("tip:").count() == 1, "{typed}: {error}");
        }

        for typed in ["rule ls", "get a b", "counter"] {
            assert!(!refusal(typed).contains("use 'quorate"), "{typed}");
        }
    }
}
