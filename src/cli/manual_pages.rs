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
    let page = with_values(&String::from_utf8_lossy(&page), command);
    fs::write(directory.join(manual.get_filename()), with_breaks(&page))?;
    let mut visible = command.get_subcommands().filter(|inner| !inner.is_hide_set());
    visible.try_for_each(|inner| write_with_subcommands(inner, directory))
}

/// The library names options in the synopsis without their values. Only there does a bracket follow a name.
fn with_values(page: &str, command: &Command) -> String {
    let mut page = page.to_owned();
    for option in command.get_opts() {
        let (Some(name), Some([value, ..])) = (option.get_long(), option.get_value_names()) else { continue };
        let name = format!(r"\fB--{name}\fR").replace('-', r"\-");
        let is_optional = option.get_num_args().is_some_and(|count| count.min_values() == 0);
        let value = if is_optional { format!(r"[=\fI{value}\fR]") } else { format!(r" \fI{value}\fR") };
        page = page.replace(&format!("{name}]"), &format!("{name}{value}]"));
        page = page.replace(&format!("<{name}>"), &format!("{name}{value}"));
    }
    page
}

/// Indented lines are tables and examples. roff would continue them with the text that follows.
fn with_breaks(page: &str) -> String {
    let end_of = |line: &str| if line.starts_with(' ') { "\n.br\n" } else { "\n" };
    page.lines().flat_map(|line| [line, end_of(line)]).collect()
}
