//! The data of a benchmark as a file for `quorate import`.

use std::fs::File;
use std::io::{BufWriter, Write as _};
use std::path::Path;

use quorate::commands::measure::load::Sequence;

use super::requests::Data;
use crate::Failed;

/// The keys and values have no characters that JSON escapes.
pub(crate) fn write_records(path: &Path, data: Data) -> Result<(), Failed> {
    let (mut file, mut random) = (BufWriter::new(File::create(path)?), Sequence::new(0));
    for number in 0..data.keys {
        let (key, value) = (Data::key(number), random.value(data.value_bytes));
        writeln!(file, r#"{{"key":"{}","value":"{}"}}"#, str::from_utf8(&key)?, str::from_utf8(&value)?)?;
    }
    file.flush()?;
    // Otherwise the system writes the file while the nodes sync their logs.
    Ok(file.get_ref().sync_all()?)
}
