//! How many ranges a backup or a restore handles at the same time. Pure.
//!
//! More ranges use more nodes and more cores of the command, but each has files in memory.

const MIB: u64 = 1024 * 1024;
/// More would exceed the network of one machine.
const RANGES_MAX: u64 = 32;
/// The ranges may use this part of the command's memory.
const MEMORY_DIVISOR: u64 = 4;

/// The most ranges of a backup, in a command that may use this much memory.
pub fn of_backup(memory_bytes: Option<u64>) -> usize {
    fitting(memory_bytes, 40 * MIB).max(6)
}

/// The same for a restore.
pub fn of_restore(memory_bytes: Option<u64>) -> usize {
    fitting(memory_bytes, 80 * MIB).max(12)
}

fn fitting(memory_bytes: Option<u64>, range_bytes: u64) -> usize {
    (memory_bytes.unwrap_or(0) / MEMORY_DIVISOR / range_bytes).min(RANGES_MAX) as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_grow_only_into_a_quarter_of_the_memory() {
        let memories = [None, Some(512 * MIB), Some(2 << 30), Some(8 << 30), Some(1 << 40)];
        assert_eq!(memories.map(of_backup), [6, 6, 12, 32, 32]);
        assert_eq!(memories.map(of_restore), [12, 12, 12, 25, 32]);
    }
}
