//! Warnings for arguments that are valid, but probably mean something else than intended. Pure.
//!
//! The name of a value in the help text says what kind it is, so a new option needs no code here.

use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command};

use quorate_server::start::config;
use quorate_server::start::options::DECLARATIONS;

/// The selected command, and its arguments. `root` is the built clap command.
pub(super) fn selected<'a>(root: &'a Command, matches: &'a ArgMatches) -> (&'a Command, &'a ArgMatches) {
    let inner = matches.subcommand().and_then(|(name, inner)| Some((root.find_subcommand(name)?, inner)));
    inner.map_or((root, matches), |(command, inner)| selected(command, inner))
}

/// The warnings for the values of all flags and variables. A node logs those for its own options.
pub(super) fn of_values(command: &Command, matches: &ArgMatches) -> Vec<String> {
    let is_of_node = |argument: &Arg| {
        command.get_name() == "serve" && DECLARATIONS.iter().any(|declared| argument.get_id() == declared.key)
    };
    let arguments = command.get_arguments().filter(|argument| !is_of_node(argument));
    arguments.filter_map(|argument| of_argument(argument, matches)).collect()
}

fn of_argument(argument: &Arg, matches: &ArgMatches) -> Option<String> {
    let id = argument.get_id().as_str();
    let value_name = argument.get_value_names()?.first()?.as_str();
    let mut values = matches.try_get_raw(id).ok()??;
    let warning = values.find_map(|value| config::warning(value_name, value.to_str()?))?;

    let variable = argument.get_env().filter(|_| matches.value_source(id) == Some(ValueSource::EnvVariable));
    Some(match (variable, argument.get_long()) {
        (Some(variable), _) => format!("{}: {warning}", variable.display()),
        (None, Some(flag)) => format!("--{flag}: {warning}"),
        (None, None) => warning,
    })
}

#[cfg(test)]
mod tests {
    use std::any::TypeId;
    use std::path::PathBuf;
    use std::time::Duration;

    use clap::CommandFactory;

    use quorate_base::types::Ttl;

    use super::*;
    use crate::cli::Cli;

    #[test]
    fn the_value_of_each_duration_and_path_has_a_name_that_gets_a_warning() {
        let examples =
            [(TypeId::of::<Duration>(), "5M"), (TypeId::of::<Ttl>(), "5M"), (TypeId::of::<PathBuf>(), "~/a")];
        let mut commands = vec![Cli::command()];
        while let Some(command) = commands.pop() {
            for argument in command.get_arguments() {
                let parsed = argument.get_value_parser().type_id();
                if let Some((_, example)) = examples.iter().find(|(kind, _)| parsed == *kind) {
                    let name = &argument.get_value_names().unwrap()[0];
                    assert!(config::warning(name, example).is_some(), "{}: {name}", command.get_name());
                }
            }
            commands.extend(command.get_subcommands().cloned());
        }
    }
}
