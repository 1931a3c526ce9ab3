//! Limits the writes that an import, a restore or a standby has in progress.
//!
//! A leader proposes a second entry at once only if it has 1 MiB of writes for it. So a shard needs some MiB in progress to
//! sync one entry while it applies another. On a slow cluster or link, so many writes would time out and be sent again.
//! Therefore the limit follows the time that writes take, which includes their waits after `Overloaded`.

use std::sync::Mutex;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::Instant;

use quorate_base::env::sync::Locked;

const WRITES_MIN: usize = 8;
/// Half the number of requests at which a busy node suspects a flood.
const WRITES_MAX: usize = 64;
/// A faster write raises the limit by one, and a slower one lowers it. A quarter of the time for a first attempt.
const PROMPT: Duration = Duration::from_millis(500);

/// The permits for the writes of one command. Full: further writes wait, in their order.
pub struct Window {
    free: Semaphore,
    /// Number of free and taken permits.
    size: Mutex<usize>,
}

impl Default for Window {
    fn default() -> Window {
        Window { free: Semaphore::new(WRITES_MIN), size: Mutex::new(WRITES_MIN) }
    }
}

impl Window {
    /// How many writes may be in progress now.
    pub fn size(&self) -> usize {
        *self.size.locked()
    }

    /// Runs a write as soon as it has a permit. As cancel-safe as the write.
    pub async fn run<T>(&self, write: impl Future<Output = T>) -> T {
        let permit = self.free.acquire().await.expect("the semaphore is never closed");
        let began = Instant::now();
        let result = write.await;
        let is_prompt = began.elapsed() < PROMPT;
        let mut size = self.size.locked();
        if is_prompt && *size < WRITES_MAX {
            *size += 1;
            self.free.add_permits(1);
        } else if !is_prompt && *size > WRITES_MIN {
            *size -= 1;
            permit.forget();
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures::StreamExt;
    use futures::stream::FuturesUnordered;
    use tokio::time::sleep;

    use super::*;

    /// Runs many writes that take this time each. Returns how many were in progress at once during the last ones.
    async fn in_progress(window: &Window, time: Duration) -> usize {
        let (running, most) = (&Cell::new(0_usize), &Cell::new(0_usize));
        let write = move |number: usize| async move {
            running.set(running.get() + 1);
            most.set(if number < 300 { 0 } else { running.get().max(most.get()) });
            sleep(time).await;
            running.set(running.get() - 1);
        };
        let mut writes: FuturesUnordered<_> = (0..500).map(|number| window.run(write(number))).collect();
        while writes.next().await.is_some() {}
        most.get()
    }

    #[tokio::test(start_paused = true)]
    async fn prompt_writes_open_the_window_and_slow_ones_close_it() {
        let window = Window::default();
        assert_eq!(in_progress(&window, PROMPT / 2).await, WRITES_MAX);
        assert_eq!(in_progress(&window, PROMPT * 2).await, WRITES_MIN);
    }
}
