//! Shell commands in messages, quoted so that users can copy them. Pure.

/// A word of a POSIX shell, quoted if necessary.
pub fn shell_word(text: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "%+,-./:=@_".contains(c);
    match !text.is_empty() && text.chars().all(is_plain) {
        true => text.to_owned(),
        false => format!("'{}'", text.replace('\'', r"'\''")),
    }
}

/// The command with additional flags.
pub fn command_with(command: &str, flags: &[(&str, String)]) -> String {
    let flags = flags.iter().map(|(name, value)| match value.starts_with('-') {
        true => format!(" --{name}={}", shell_word(value)),
        false => format!(" --{name} {}", shell_word(value)),
    });
    command.to_owned() + &flags.collect::<String>()
}

/// The warning for a path whose `~` no shell has replaced, as in a file, in quotes, or after `=`.
pub fn tilde_warning(path: &str) -> Option<String> {
    path.starts_with('~').then(|| {
        format!(
            "{path} is in the working directory, because only a shell replaces ~; for the home directory, write its \
             full path; for the working directory, write ./{path}"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_with_special_characters_are_quoted() {
        let flags = [("name", "n1"), ("token", "it's $HOME"), ("join", ""), ("log", "-x")];
        let flags = flags.map(|(name, value)| (name, value.to_owned()));
        assert_eq!(
            command_with("quorate serve", &flags),
            r"quorate serve --name n1 --token 'it'\''s $HOME' --join '' --log=-x"
        );
    }
}
