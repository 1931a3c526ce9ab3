//! Deliberate faults, which show that the tests would notice a broken promise. `tests/injected` lists and runs them.
//!
//! They exist only in a build with `--cfg quorate_injected`. `env::faults` is different: it simulates failures of the machine,
//! which a node must survive.

/// Whether the variable `QUORATE_INJECTED` selects this fault.
#[cfg(quorate_injected)]
pub fn is_injected(fault: &str) -> bool {
    static SELECTED: std::sync::OnceLock<Option<String>> = std::sync::OnceLock::new();
    SELECTED.get_or_init(|| std::env::var("QUORATE_INJECTED").ok()).as_deref() == Some(fault)
}

/// Always false, so the compiler removes the fault.
#[cfg(not(quorate_injected))]
#[inline(always)]
pub const fn is_injected(_fault: &str) -> bool {
    false
}
