//! Opens the files of the buffer, and checks that they belong to the engine below.

use std::collections::VecDeque;
use std::io;
use std::path::Path;
use std::sync::Arc;

use quorate_base::codec::layout;
use quorate_base::env::files::Files;

use crate::engine::buffer::ended::KeptFile;
use crate::engine::buffer::file;
use crate::engine::buffer::file::{ReadError, Written};
use crate::engine::buffer::insertion::EmptyingProgress;
use crate::engine::buffer::layer::Layer;
use crate::engine::buffer::manifest::{Content, Found, Manifest};
use crate::engine::disk::{OpenError, damaged, io_error};
use crate::engine::{Batch, Engine, EngineError};

/// Opens the manifest, and checks that it belongs to the engine below.
pub(super) fn open_manifest(
    below: &dyn Engine,
    files: &dyn Files,
    directory: &Path,
) -> Result<(Manifest, EmptyingProgress), OpenError> {
    let io = |error: io::Error| io_error(directory, error);
    let engine = |error: EngineError| io(io::Error::other(error));
    files.create_dir_all(directory).map_err(io)?;
    let emptied = below.get(&layout::emptied_files()).map_err(engine)?;
    let emptied = emptied.map(|stored| EmptyingProgress::decode(&stored)).transpose();
    let emptied = emptied.map_err(|error| damaged(directory, error.to_string()))?;
    let found = Manifest::open(files, directory).map_err(io)?;
    let mut manifest = match (found, emptied) {
        (Found::Manifest(manifest), _) => manifest,
        // The buffer is new, or a crash interrupted its creation: the engine gets a number only after that.
        (Found::Nothing | Found::Damaged, None) => Manifest::create(files, directory).map_err(io)?,
        (Found::Nothing, Some(_)) => return Err(damaged(directory, "the manifest is missing".to_owned())),
        (Found::Damaged, Some(_)) => {
            return Err(damaged(directory, "both copies in the manifest are damaged".to_owned()));
        }
    };
    check_agreement(&manifest, emptied).map_err(|reason| damaged(directory, reason))?;
    let last = manifest.content().last;
    let emptied = emptied.unwrap_or(EmptyingProgress { completely: last, up_to: last });
    if manifest.content().is_new() {
        record(below, emptied).and_then(|()| below.flush()).map_err(engine)?;
        manifest.change(|_| {}).map_err(io)?;
    }
    Ok((manifest, emptied))
}

/// Reads the buffer's files into the merged layer and frozen layers, newest first.
pub(super) fn read_layers(
    files: &dyn Files,
    directory: &Path,
    content: &Content,
    emptied: EmptyingProgress,
) -> Result<(Layer, VecDeque<Arc<Layer>>), OpenError> {
    let (merged, mut frozen) = (Layer::new(0), VecDeque::new());
    for written in &content.files {
        let number = written.number;
        let read = if number <= emptied.completely {
            // A crash prevented its removal, which follows with the next one.
            continue;
        } else if number <= emptied.up_to {
            read_file(files, directory, written, |batch| {
                let changing = batch.changes.into_iter().filter(|(key, _)| layout::is_changing(key));
                merged.add(changing.map(|change| (change, number)));
            })
        } else {
            let layer = Layer::new(number);
            let read = read_file(files, directory, written, |batch| layer.write(batch));
            frozen.push_front(Arc::new(layer));
            read
        };
        read.map_err(|error| read_failed(directory, number, error))?;
    }
    Ok((merged, frozen))
}

fn read_file(
    files: &dyn Files,
    directory: &Path,
    written: &Written,
    mut take: impl FnMut(Batch),
) -> Result<(), ReadError> {
    let file = file::open(files, directory, written)?;
    file::read(&*file, written, |_, changes| take(changes.into_batch()))
}

/// Opens the files that were emptied and have ended versions. The engine below can have these too, which does no harm.
pub(super) fn open_kept(
    files: &dyn Files,
    directory: &Path,
    content: &Content,
    emptied: EmptyingProgress,
) -> Result<Vec<Arc<KeptFile>>, OpenError> {
    let is_kept = |written: &&Written| written.ended_bytes > 0 && written.number <= emptied.up_to;
    let open = |written: &Written| {
        let opened = KeptFile::open(files, directory, *written, None);
        opened.map(Arc::new).map_err(|error| read_failed(directory, written.number, error))
    };
    content.files.iter().filter(is_kept).map(open).collect()
}

fn read_failed(directory: &Path, number: u64, error: ReadError) -> OpenError {
    match error {
        ReadError::Damaged(reason) => damaged(directory, format!("{}: {reason}", file::name(number))),
        ReadError::Io(error) => io_error(directory, error),
    }
}

/// Checks that the manifest and the engine below belong together: the manifest must list all files that were not
/// emptied completely. The error describes what is missing.
fn check_agreement(manifest: &Manifest, emptied: Option<EmptyingProgress>) -> Result<(), String> {
    let content = manifest.content();
    let removed = content.removed;
    match emptied {
        // A crash can occur between the creation of the manifest and the first number in the engine.
        None if content.is_new() => Ok(()),
        None => Err("the buffer belongs to an engine that was lost".to_owned()),
        Some(EmptyingProgress { completely, .. }) if completely < removed => Err(format!(
            "the changes up to file {removed} were inserted into the engine, but it has only those up to \
             file {completely}"
        )),
        Some(EmptyingProgress { up_to, .. }) if up_to > content.last => Err(format!(
            "the engine has the changes up to file {up_to}, but the manifest is older and ends with file \
             {}",
            content.last
        )),
        Some(_) => Ok(()),
    }
}

/// Stores in the engine below how far the files were emptied, after what was inserted is durable.
pub(super) fn record(below: &dyn Engine, emptied: EmptyingProgress) -> Result<(), EngineError> {
    below.flush()?;
    let mut batch = Batch::default();
    batch.put(layout::emptied_files(), emptied.encode());
    below.write_each(batch)
}
