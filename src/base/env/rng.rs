//! Random numbers. All other modules get them from here.
//!
//! They come from the operating system. A simulation seeds its thread, so that all random numbers on the
//! thread can be repeated.

use std::cell::RefCell;
use std::convert::Infallible;
use std::marker::PhantomData;

use rand::rngs::{SmallRng, StdRng};
use rand::{Rng as _, SeedableRng as _, TryRng};

thread_local! {
    static SEEDED: RefCell<Option<StdRng>> = const { RefCell::new(None) };
}

/// Source of random numbers of the current thread. It has no state of its own.
#[derive(Debug, Clone, Copy, Default)]
pub struct Randomness;

impl Randomness {
    /// Fills `bytes` with random bytes.
    pub fn fill(self, bytes: &mut [u8]) {
        SEEDED.with_borrow_mut(|seeded| match seeded {
            Some(rng) => rng.fill_bytes(bytes),
            None => rand::rng().fill_bytes(bytes),
        });
    }

    /// `COUNT` random bytes.
    pub fn bytes<const COUNT: usize>(self) -> [u8; COUNT] {
        let mut bytes = [0; COUNT];
        self.fill(&mut bytes);
        bytes
    }

    /// A random number.
    pub fn number(self) -> u64 {
        u64::from_le_bytes(self.bytes())
    }

    /// A random number below `end`; 0 if `end` is 0. The bias is below `end / 2^64`.
    pub fn below(self, end: u64) -> u64 {
        scale(self.number(), end)
    }
}

impl TryRng for Randomness {
    type Error = Infallible;

    fn try_next_u32(&mut self) -> Result<u32, Infallible> {
        Ok(u32::from_le_bytes(self.bytes()))
    }

    fn try_next_u64(&mut self) -> Result<u64, Infallible> {
        Ok(self.number())
    }

    fn try_fill_bytes(&mut self, bytes: &mut [u8]) -> Result<(), Infallible> {
        self.fill(bytes);
        Ok(())
    }
}

/// Seeds the current thread until the scope is dropped: all random numbers on it follow from `seed`. This
/// applies to all tasks of a single-threaded runtime. Scopes do not nest: the end of an inner scope also ends
/// the outer one.
#[must_use = "the scope ends when it is dropped"]
pub fn seed_thread(seed: u64) -> SeedScope {
    SEEDED.set(Some(StdRng::seed_from_u64(seed)));
    SeedScope { stays_on_thread: PhantomData }
}

/// Whether the current thread was seeded by a simulation.
pub fn is_seeded() -> bool {
    SEEDED.with_borrow(Option::is_some)
}

/// Ends the seeding of [`seed_thread`] when it is dropped.
#[derive(Debug)]
pub struct SeedScope {
    stays_on_thread: PhantomData<*const ()>,
}

impl Drop for SeedScope {
    fn drop(&mut self) {
        SEEDED.set(None);
    }
}

/// A seeded random number generator, independent of the thread. For tests that must be repeatable.
#[derive(Debug, Clone)]
pub struct Seeded(SmallRng);

impl Seeded {
    /// A generator with this seed.
    pub fn new(seed: u64) -> Seeded {
        Seeded(SmallRng::seed_from_u64(seed))
    }

    /// The next random number.
    pub fn number(&mut self) -> u64 {
        self.0.next_u64()
    }

    /// The next random number, below `end`; 0 if `end` is 0.
    pub fn below(&mut self, end: u64) -> u64 {
        scale(self.number(), end)
    }

    /// Fills `bytes` with random bytes.
    pub fn fill(&mut self, bytes: &mut [u8]) {
        self.0.fill_bytes(bytes);
    }
}

fn scale(number: u64, end: u64) -> u64 {
    let product = u128::from(number) * u128::from(end);
    u64::try_from(product >> 64).expect("a product of two 64-bit numbers has 128 bits")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_seeded_thread_repeats_its_numbers() {
        let draw = || [Randomness.number(), Randomness.below(1 << 40), Randomness.number()];
        let seeded = |seed| {
            let _scope = seed_thread(seed);
            draw()
        };
        assert_eq!(seeded(7), seeded(7));
        assert_ne!(seeded(7), seeded(8));
        assert_ne!(draw(), draw());
    }

    #[test]
    fn below_returns_every_number_below_the_limit() {
        let mut stream = Seeded::new(1);
        let drawn: std::collections::BTreeSet<u64> = (0..200).map(|_| stream.below(5)).collect();
        assert_eq!(drawn, (0..5).collect());
        assert_eq!(stream.below(0), 0);
    }
}
