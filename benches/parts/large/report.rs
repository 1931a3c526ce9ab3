//! Prints each figure as soon as it is known, and collects the parts that have failed.

use std::fmt::Display;
use std::time::Duration;

use super::args::Args;
use crate::Failed;
use crate::measure::requests::Data;
use crate::measure::speed::Comparison;
use crate::stores::Store;
use crate::stores::usage::disk_bytes;

/// The names of the parts that have failed. The run continues, since filling the stores again takes minutes.
#[derive(Default)]
pub(super) struct Failures(Vec<String>);

impl Failures {
    /// Prints an error at once. Returns whether the part has succeeded.
    pub(super) fn note(&mut self, part: &str, result: Result<(), Failed>) -> bool {
        let Err(error) = result else { return true };
        eprintln!("error: {part}: {error}");
        self.0.push(part.to_owned());
        false
    }

    pub(super) fn into_result(self) -> Result<(), Failed> {
        if self.0.is_empty() { Ok(()) } else { Err(format!("failed: {}", self.0.join("; ")).into()) }
    }
}

/// Begins a table for [`Comparison::print`].
pub(crate) fn begin_speeds() {
    println!();
    Comparison::print_header(&["request"]);
}

/// Begins a table for the functions below.
pub(crate) fn begin_figures() {
    println!("\n| store | figure | value |\n|---|---|---|");
}

pub(crate) fn print(store: &Store, figure: &str, value: impl Display) {
    println!("| {} | {figure} | {value} |", store.name);
}

pub(crate) fn print_time(store: &Store, figure: &str, time: Duration) {
    print(store, figure, format!("{time:.2?}"));
}

/// The node that uses most.
pub(crate) fn print_memory(store: &Store, when: &str) -> Result<(), Failed> {
    let most = store.memory_bytes()?.into_iter().max().unwrap_or(0);
    print(store, &format!("memory of a node {when}"), format!("{} MiB", most >> 20));
    Ok(())
}

/// The first node.
pub(super) fn print_disk(store: &Store, args: &Args, when: &str) -> Result<(), Failed> {
    let bytes = disk_bytes(&store.directory.join("n1"))?;
    let times = bytes as f64 / (args.keys * (Data::key(0).len() + args.value_bytes) as u64) as f64;
    let value = format!("{} MiB, {times:.2} times the data", bytes >> 20);
    print(store, &format!("disk space of a node {when}"), value);
    Ok(())
}
