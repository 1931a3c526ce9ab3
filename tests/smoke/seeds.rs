//! A few seeds of each kind of simulated run. `tests/all` runs the ones that follow.

use crate::simulation::fault::{FIRST_OF_BANK, FIRST_OF_RECOVERY};
use crate::simulation::seeds;

fn check(first: u64, count: u64) {
    let total = seeds::run(first, count);
    println!("{total}");
    assert_eq!((total.passed, total.failed), (count, 0));
}

#[test]
fn the_mixed_workload_keeps_all_promises() {
    check(1, 4);
}

#[test]
fn the_bank_keeps_its_sum() {
    check(FIRST_OF_BANK, 1);
}

#[test]
fn a_recovery_keeps_what_its_plan_promises() {
    check(FIRST_OF_RECOVERY, 1);
}
