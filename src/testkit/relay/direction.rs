//! One direction of a connection: reads segments, delays them, and writes or discards them as the rule of the
//! link demands.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use quorate_base::env::rng::Seeded;

use crate::relay::bit_flips::BitFlips;
use crate::relay::timing::Timing;
use crate::relay::{Link, Passage, Rule, Rules, rule_of, wait_for_change};

/// Maximum size of a segment, which is the size of one read.
const SEGMENT_BYTES: usize = 16 * 1024;
/// Segments in transit. Full: reading stops, which slows down the sender.
const SEGMENTS_WAITING_MAX: usize = 256;

/// The connection must be reset.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Broken;

/// One direction of a connection.
#[derive(Debug)]
pub(super) struct Direction {
    link: Link,
    rules: watch::Receiver<Rules>,
    bit_flips: Arc<BitFlips>,
    randomness: Seeded,
}

/// A part of the data with its arrival time.
#[derive(Debug)]
struct Segment {
    arrives: Instant,
    content: Content,
}

#[derive(Debug)]
enum Content {
    Bytes(Bytes),
    /// The sender closed its direction.
    End,
    /// The connection of the sender broke.
    Broken,
}

impl Direction {
    pub(super) fn new(
        link: Link,
        rules: watch::Receiver<Rules>,
        bit_flips: Arc<BitFlips>,
        seed: u64,
    ) -> Direction {
        Direction { link, rules, bit_flips, randomness: Seeded::new(seed) }
    }

    /// Relays all data until the sender closes its direction, then closes the other end.
    pub(super) async fn run(self, from: ReadHalf<'_>, to: WriteHalf<'_>) -> Result<(), Broken> {
        let (sender, waiting) = mpsc::channel(SEGMENTS_WAITING_MAX);
        let arrivals = Arrivals { link: self.link, rules: self.rules.clone(), waiting, to };
        tokio::try_join!(self.read_segments(from, sender), arrivals.deliver())?;
        Ok(())
    }

    /// Reads data and computes its arrival time.
    async fn read_segments(
        mut self,
        mut from: ReadHalf<'_>,
        sender: mpsc::Sender<Segment>,
    ) -> Result<(), Broken> {
        let began = Instant::now();
        let mut timing = Timing::default();
        let mut buffer = vec![0; SEGMENT_BYTES];
        loop {
            let content = match from.read(&mut buffer).await {
                Ok(0) => Content::End,
                Ok(count) => {
                    self.bit_flips.pass(self.link, &mut buffer[..count]);
                    Content::Bytes(Bytes::copy_from_slice(&buffer[..count]))
                }
                Err(_) => Content::Broken,
            };
            let last = !matches!(content, Content::Bytes(_));
            let rule = rule_of(&self.rules.borrow(), self.link);
            let arrives = began + self.arrival(&mut timing, began.elapsed(), &content, &rule);
            if sender.send(Segment { arrives, content }).await.is_err() || last {
                return Ok(());
            }
        }
    }

    fn arrival(&mut self, timing: &mut Timing, now: Duration, content: &Content, rule: &Rule) -> Duration {
        let bytes = match content {
            Content::Bytes(bytes) => bytes.len(),
            Content::End | Content::Broken => 0,
        };
        timing.arrival(now, bytes, rule, &mut self.randomness)
    }
}

/// The receiving end of a direction.
struct Arrivals<'a> {
    link: Link,
    rules: watch::Receiver<Rules>,
    waiting: mpsc::Receiver<Segment>,
    to: WriteHalf<'a>,
}

impl Arrivals<'_> {
    async fn deliver(mut self) -> Result<(), Broken> {
        while let Some(segment) = self.waiting.recv().await {
            tokio::time::sleep_until(segment.arrives).await;
            if self.is_cut().await {
                return self.discard().await;
            }
            let written = match segment.content {
                Content::Bytes(bytes) => self.to.write_all(&bytes).await,
                Content::End => return self.to.shutdown().await.map_err(|_| Broken),
                Content::Broken => return Err(Broken),
            };
            if written.is_err() {
                // The sender learns about the closed receiver through the opposite direction, if its rule
                // allows it.
                wait_open(&mut self.rules, self.link.back()).await;
                return Err(Broken);
            }
        }
        Ok(())
    }

    /// Whether arriving data is discarded. Waits while the link is stalled.
    async fn is_cut(&mut self) -> bool {
        loop {
            match rule_of(&self.rules.borrow_and_update(), self.link).passage {
                Passage::Open => return false,
                Passage::Cut => return true,
                Passage::Stalled => {}
            }
            wait_for_change(&mut self.rules).await;
        }
    }

    /// Discards arriving data while the link is cut. The connection must then be reset, since data is
    /// missing.
    async fn discard(&mut self) -> Result<(), Broken> {
        while rule_of(&self.rules.borrow_and_update(), self.link).passage == Passage::Cut {
            tokio::select! {
                biased;
                () = wait_for_change(&mut self.rules) => {}
                Some(_) = self.waiting.recv() => {}
            }
        }
        Err(Broken)
    }
}

async fn wait_open(rules: &mut watch::Receiver<Rules>, link: Link) {
    while rule_of(&rules.borrow_and_update(), link).passage != Passage::Open {
        wait_for_change(rules).await;
    }
}
