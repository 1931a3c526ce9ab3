//! Recognizes a file name that promises another format than an export has. Pure.

use quorate_base::types::command::shell_word;

/// Extensions, and the command that converts JSON Lines to their format.
const CONVERTED: [(&[&str], &str); 10] = [
    (&["csv"], "jq -r '[.key, .value] | @csv'"),
    (&["tsv"], "jq -r '[.key, .value] | @tsv'"),
    (&["gz", "gzip", "tgz"], "gzip"),
    (&["zst", "zstd"], "zstd"),
    (&["xz"], "xz"),
    (&["bz2"], "bzip2"),
    (&["lz4"], "lz4"),
    (&["zip"], "zip"),
    (&["gpg", "pgp"], "gpg --symmetric"),
    (&["age", "enc"], "age --passphrase"),
];
/// Extensions of formats for which no common command does that.
const OTHERS: [&str; 12] =
    ["7z", "avro", "db", "parquet", "sql", "sqlite", "tar", "xls", "xlsx", "xml", "yaml", "yml"];

/// The warning for an export to a file with this name.
pub(super) fn warning(file: &str) -> Option<String> {
    let extension = file.rsplit_once('.')?.1.to_lowercase();
    let converted = CONVERTED.iter().find(|(extensions, _)| extensions.contains(&extension.as_str()));
    let way = match converted {
        Some((_, command)) => format!("leave out the file and add: | {command} > {}", shell_word(file)),
        None if OTHERS.contains(&extension.as_str()) => "convert the file with another program".to_owned(),
        None => return None,
    };
    Some(format!(
        "warning: {file} gets plain JSON Lines, although its name ends with .{extension}; for that format, {way}"
    ))
}
