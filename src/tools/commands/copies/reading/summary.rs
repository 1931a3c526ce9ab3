//! Says how a table was read: what was guessed, and each line that has not become a record. Pure.

use serde_json::{Value as Json, json};

use crate::commands::common::render::counted;
use crate::commands::copies::reading::cells::Quotes;

#[derive(Debug, Clone, Default)]
pub struct TableSummary {
    pub(super) header_line: u64,
    pub(super) columns: usize,
    /// Below the header. Rows whose cells are all empty count too.
    pub(super) empty_lines: u64,
    /// Each of several joined files has one.
    pub(super) repeated_headers: u64,
    pub(super) multiline_cells: Occurrences,
    /// Rows with white space around a cell of their key.
    pub(super) padded_keys: Occurrences,
    pub(super) rows_of_totals: Occurrences,
    /// The meaning that was guessed, and the line that has shown it.
    pub(super) quotes: Option<(Quotes, u64)>,
    pub(super) is_first_column_left_out: bool,
    pub(super) are_spaces_removed: bool,
    /// The last row has no line end, and its last cell is a part of the record.
    pub may_be_cut_off: bool,
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Occurrences {
    count: u64,
    first_line: Option<u64>,
}

impl Occurrences {
    pub(super) fn add(&mut self, count: usize, line: u64) {
        if count > 0 {
            self.count += count as u64;
            self.first_line.get_or_insert(line);
        }
    }

    fn text(self, thing: &str, property: &str) -> String {
        let first = self.first_line.map(|line| format!(" (first in line {line})")).unwrap_or_default();
        format!("{} {property}{first}", counted(self.count, thing))
    }
}

impl TableSummary {
    /// Adds the summary to both forms of a command's result.
    pub fn add_to(&self, object: &mut Json, line: &mut String) {
        object["table"] = json!({
            "header_line": self.header_line,
            "columns": self.columns,
            "skipped_lines": self.skipped().iter().map(|(count, _)| count).sum::<u64>(),
            "multiline_cells": self.multiline_cells.count,
            "remarks": self.remarks(),
        });
        line.push_str("; ");
        line.push_str(&self.text());
    }

    pub fn text(&self) -> String {
        let skipped = self.skipped();
        let total: u64 = skipped.iter().map(|(count, _)| count).sum();
        let kinds = skipped.iter().filter(|(count, _)| *count > 0);
        let kinds: Vec<String> = kinds.map(|(count, kind)| format!("{count} {kind}")).collect();
        let kinds = if kinds.is_empty() { String::new() } else { format!(" ({})", kinds.join(", ")) };

        let always = format!(
            "header in line {} with {}, {} skipped{kinds}, {}",
            self.header_line,
            counted(self.columns, "column"),
            counted(total, "line"),
            self.multiline_cells.text("cell", "with several lines")
        );
        [vec![always], self.remarks()].concat().join("; ")
    }

    fn skipped(&self) -> [(u64, &'static str); 3] {
        [
            (self.header_line - 1, "above the header"),
            (self.empty_lines, "empty"),
            (self.repeated_headers, "like the header"),
        ]
    }

    fn remarks(&self) -> Vec<String> {
        let mut remarks = Vec::new();
        if let Some((quotes, line)) = self.quotes {
            remarks.push(format!("read as with --quotes {}, because of line {line}", quotes.as_str()));
        }
        if self.is_first_column_left_out {
            remarks.push("the first column has no name, and is left out".to_owned());
        }
        if self.are_spaces_removed {
            remarks.push("the space after each separator is left out".to_owned());
        }
        if self.padded_keys.count > 0 {
            remarks.push(self.padded_keys.text("key", "with spaces around a cell"));
        }
        if self.rows_of_totals.count > 0 {
            remarks.push(self.rows_of_totals.text("row", "that may hold totals, taken as data"));
        }
        if self.may_be_cut_off {
            remarks.push("the last row has no line end, and may be cut off".to_owned());
        }
        remarks
    }
}
