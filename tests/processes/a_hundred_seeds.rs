//! The simulation runs beside the real processes, which leave half of the processor to it. The name makes this test
//! start first.

use std::time::Duration;

use super::simulation::fault::{FIRST_OF_BANK, FIRST_OF_RECOVERY};
use super::simulation::seeds;

/// A slow machine runs fewer seeds.
const LIMIT: Duration = Duration::from_secs(600);

#[test]
fn keep_all_promises() {
    // Of this thread and those that it starts.
    rustix::process::nice(19).unwrap();
    for seed in seeds::REPEATED {
        assert!(seeds::is_deterministic(seed));
    }
    assert_eq!(seeds::run(FIRST_OF_BANK, 10, None).failed, 0);
    assert_eq!(seeds::run(FIRST_OF_RECOVERY, 10, None).failed, 0);
    let total = seeds::run(1, 100, Some(LIMIT));
    println!("{total}");
    assert_eq!(total.failed, 0);
    assert!(total.missing().is_empty(), "not covered: {:?}", total.missing());
}
