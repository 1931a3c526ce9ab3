//! Writes the help of all commands as manual pages.

use std::path::Path;
use std::{fs, io};

use clap::Command;
use clap_mangen::Man;

use quorate_tools::commands::common::failure::Failure;

use crate::cli::usage;

pub(super) fn write(root: Command, directory: &Path) -> Result<(), Failure> {
    let mut root = usage::with_flowing_help(root).disable_help_subcommand(true);
    root.build();
    let written = fs::create_dir_all(directory).and_then(|()| write_with_subcommands(&root, directory));
    written.map_err(|error| Failure::error(format!("write manual pages to {}: {error}", directory.display())))
}

fn write_with_subcommands(command: &Command, directory: &Path) -> io::Result<()> {
    let manual = Man::new(command.clone()).source(concat!("quorate ", env!("CARGO_PKG_VERSION")));
    let mut page = Vec::new();
    manual.render(&mut page)?;
    fs::write(directory.join(manual.get_filename()), with_breaks(&String::from_utf8_lossy(&page)))?;
    let mut visible = command.get_subcommands().filter(|inner| !inner.is_hide_set());
    visible.try_for_each(|inner| write_with_subcommands(inner, directory))
}

/// Indented lines are tables and examples. roff would continue them with the text that follows.
fn with_breaks(page: &str) -> String {
    let end_of = |line: &str| if line.starts_with(' ') { "\n.br\n" } else { "\n" };
    page.lines().flat_map(|line| [line, end_of(line)]).collect()
}
