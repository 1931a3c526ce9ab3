//! Writes frozen layers to their files.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use quorate_base::env::files::File;

use crate::engine::EngineError;
use crate::engine::buffer::emptying::Extent;
use crate::engine::buffer::file::Written;
use crate::engine::buffer::layer::Layer;
use crate::engine::buffer::manifest::Manifest;
use crate::engine::buffer::{BufferedEngine, file, reserve};

/// The number of blocks in the file of a full layer. Each block is synced separately.
const BLOCKS_PER_FILE: usize = 16;

impl BufferedEngine {
    /// Writes the frozen layers up to number `last` to their files.
    pub(super) fn store_up_to(&self, last: u64) -> Result<(), EngineError> {
        loop {
            let emptied = self.emptied();
            if self.try_store_up_to(last)? {
                break;
            }

            // Insertion makes the space of earlier files available. Another thread may have completed it.
            while self.insert_some(Extent::Everything)? {}
            if self.emptied().completely == emptied.completely {
                self.lacks_space.store(true, Ordering::Relaxed);
                return Err(EngineError::NoSpace);
            }
        }

        self.lacks_space.store(false, Ordering::Relaxed);
        Ok(())
    }

    /// Returns false if there is no disk space.
    fn try_store_up_to(&self, last: u64) -> Result<bool, EngineError> {
        // Taking the lock waits until earlier calls have stored their layers.
        let mut manifest = self.manifest();
        self.check()?;

        let durable = self.durable.load(Ordering::Acquire);
        let mut layers: Vec<_> = self.layers().frozen.iter().map(Arc::clone).collect();
        layers.retain(|layer| layer.number > durable && layer.number <= last);

        // Oldest first, because `durable` covers all layers up to its number.
        for layer in layers.iter().rev() {
            match self.store(&mut manifest, layer) {
                Ok(()) => self.durable.store(layer.number, Ordering::Release),
                Err(error) if error.kind() == io::ErrorKind::StorageFull => return Ok(false),
                Err(error) => return Err(self.poison("write a file of the buffer", error)),
            }
        }
        Ok(true)
    }

    /// Writes a frozen layer to its file and adds the file to the manifest.
    fn store(&self, manifest: &mut Manifest, layer: &Layer) -> io::Result<()> {
        let _call = self.calls.begin("flush");
        if manifest.content().last == layer.number {
            // The last write of the manifest failed for lack of space, but may have reached the disk. So leave
            // the file as it is, and write only the manifest again.
            return manifest.change(|_| {});
        }
        assert!(
            layer.number > manifest.content().last,
            "layer {} would replace a durable file",
            layer.number
        );

        let path = self.directory.join(file::name(layer.number));
        // An earlier attempt can have left a file.
        self.reserve.remove(&*self.files, &path)?;

        let created = self.files.create_zeroed(&path, 0).and_then(|file| self.write_file(&*file, layer));
        let written = match created {
            Err(error) if error.kind() == io::ErrorKind::StorageFull => {
                reserve::remove(&*self.files, &path)?;
                self.write_to_reserve(&path, layer)?
            }
            written => written?,
        };

        // The file must survive a crash before the manifest lists it.
        self.files.sync_dir(&self.directory)?;
        manifest.change(|content| {
            content.last = written.number;
            content.files.push(written);
        })
    }

    fn write_file(&self, file: &dyn File, layer: &Layer) -> io::Result<Written> {
        let (written, blocks) =
            file::write(file, layer.number, &layer.map(), self.layer_bytes() / BLOCKS_PER_FILE)?;
        // Each attempt writes the same blocks.
        layer.ended_blocks.get_or_init(|| blocks);
        Ok(written)
    }

    /// Fails with `StorageFull` if the reserve is used, missing or too small.
    fn write_to_reserve(&self, path: &Path, layer: &Layer) -> io::Result<Written> {
        let file = self.reserve.take(&*self.files, path)?.ok_or(io::ErrorKind::StorageFull)?;
        let written = self.write_file(&*file, layer);
        if written.is_err() {
            self.reserve.remove(&*self.files, path)?;
        }
        written
    }
}
