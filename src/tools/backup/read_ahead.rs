//! Reads the pages of a scan on another core while the earlier ones are compressed and stored.

use std::sync::Arc;

use futures::future::try_join;
use futures::stream::{BoxStream, TryStreamExt as _};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use quorate_api::error::Result;
use quorate_api::wire::request::Page;
use quorate_base::env::tasks::in_parallel;
use quorate_base::types::request::KeyVersion;

/// The pages that wait, in bytes and in number. Enough for the time in which a file is stored. Full: the scan waits.
const AHEAD_BYTES_MAX: usize = 8 * 1024 * 1024;
const AHEAD_PAGES_MAX: usize = 64;

/// The receiver of the versions of each page.
pub(super) struct Pages(mpsc::Receiver<(Vec<KeyVersion>, OwnedSemaphorePermit)>);

impl Pages {
    pub(super) async fn next(&mut self) -> Option<Vec<KeyVersion>> {
        self.0.recv().await.map(|(versions, _room)| versions)
    }
}

/// Runs the scan and `consume` at once. Both end at the first error.
pub(super) async fn read_ahead<F: Future<Output = Result<()>>>(
    mut scan: BoxStream<'static, Result<Page>>,
    consume: impl FnOnce(Pages) -> F,
) -> Result<()> {
    let (sender, receiver) = mpsc::channel(AHEAD_PAGES_MAX);
    let reading = in_parallel(async move {
        let room = Arc::new(Semaphore::new(AHEAD_BYTES_MAX));
        while let Some(mut page) = scan.try_next().await? {
            let versions = page.take_versions();
            let bytes = versions.iter().map(KeyVersion::bytes).sum::<usize>().min(AHEAD_BYTES_MAX);
            let taken = Arc::clone(&room).acquire_many_owned(bytes as u32).await.expect("it is never closed");
            if sender.send((versions, taken)).await.is_err() {
                break;
            }
        }
        Ok(())
    });
    try_join(reading, consume(Pages(receiver))).await.map(drop)
}
