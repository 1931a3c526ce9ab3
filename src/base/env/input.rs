//! Reads text files in UTF-8 or UTF-16 and returns UTF-8 without a byte-order mark.
//!
//! Windows PowerShell writes UTF-16. Compressed and other binary files are refused with the name of their
//! format. Every small file that a user names is read here, with a limit: the name may be that of a disk image or a device.

use std::fs::File;
use std::io;
use std::io::{BufRead, Cursor, Read};
use std::path::Path;

/// Far more than any configuration, key, certificate or list of rules has.
const FILE_BYTES_MAX: u64 = 16 * 1024 * 1024;
/// Far more than an answer to a question has, or a command with an escaped key.
const LINE_BYTES_MAX: u64 = 64 * 1024;
/// Enough to recognize every format.
const HEAD_BYTES: u64 = 6;
const CHUNK_BYTES: usize = 64 * 1024;
/// First bytes of unsupported formats.
const OTHER_FORMATS: [(&[u8], &str); 8] = [
    (b"\x1f\x8b", "the input is compressed with gzip; decompress it first"),
    (b"\x28\xb5\x2f\xfd", "the input is compressed with zstd; decompress it first"),
    (b"\xfd7zXZ", "the input is compressed with xz; decompress it first"),
    (b"BZh", "the input is compressed with bzip2; decompress it first"),
    (b"PK\x03\x04", "the input is a zip archive or a spreadsheet; save its content as text"),
    (b"SQLite", "the input is a SQLite database; save its content as text"),
    (b"\xff\xfe\0\0", "the input is UTF-32; save it as UTF-8"),
    (b"\0\0\xfe\xff", "the input is UTF-32; save it as UTF-8"),
];

/// Converts a source to UTF-8. Waits for its first bytes.
pub fn text(mut source: impl Read + Send + 'static) -> io::Result<Box<dyn Read + Send>> {
    let mut head = Vec::new();
    Read::by_ref(&mut source).take(HEAD_BYTES).read_to_end(&mut head)?;
    let (encoding, mark_bytes) = encoding(&head).map_err(invalid)?;
    let source = Cursor::new(head.split_off(mark_bytes)).chain(source);
    Ok(match encoding {
        Encoding::Utf8 => Box::new(source),
        Encoding::Utf16 { unit } => {
            Box::new(Utf16 { source, unit, encoded: Vec::new(), decoded: Cursor::default() })
        }
    })
}

/// Reads a whole text file.
pub fn read_file(path: &Path) -> io::Result<String> {
    let content = read_all(text(File::open(path)?)?)?;
    String::from_utf8(content).map_err(|_| invalid("the file is not UTF-8; save it as UTF-8"))
}

/// Reads a whole file as it is.
pub fn read_bytes(path: &Path) -> io::Result<Vec<u8>> {
    read_all(File::open(path)?)
}

/// Like [`read_bytes`], but a missing file is `None`.
pub fn get_bytes(path: &Path) -> io::Result<Option<Vec<u8>>> {
    match read_bytes(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        read => read.map(Some),
    }
}

/// Reads a source to its end, and fails at the limit of a file.
pub fn read_all(source: impl Read) -> io::Result<Vec<u8>> {
    let mut content = Vec::new();
    source.take(FILE_BYTES_MAX + 1).read_to_end(&mut content)?;
    if content.len() as u64 > FILE_BYTES_MAX {
        return Err(invalid(&format!("the file has more than {} MiB; check its name", FILE_BYTES_MAX >> 20)));
    }
    Ok(content)
}

/// Reads a short line, and returns it without its LF. `None` at the end of the source.
pub fn read_line(source: impl BufRead) -> io::Result<Option<Vec<u8>>> {
    let mut line = Vec::new();
    if source.take(LINE_BYTES_MAX + 1).read_until(b'\n', &mut line)? == 0 {
        return Ok(None);
    }

    line.pop_if(|last| *last == b'\n');
    if line.len() as u64 > LINE_BYTES_MAX {
        return Err(invalid(&format!("the line has more than {} KiB", LINE_BYTES_MAX >> 10)));
    }
    Ok(Some(line))
}

enum Encoding {
    Utf8,
    Utf16 { unit: fn([u8; 2]) -> u16 },
}

/// Detects the encoding from the first bytes, and the length of the byte-order mark.
fn encoding(head: &[u8]) -> Result<(Encoding, usize), &'static str> {
    let mut formats = OTHER_FORMATS.iter();
    if let Some((_, reason)) = formats.find(|(first, _)| head.starts_with(first)) {
        return Err(reason);
    }
    let little = Encoding::Utf16 { unit: u16::from_le_bytes };
    let big = Encoding::Utf16 { unit: u16::from_be_bytes };
    Ok(match head {
        [0xef, 0xbb, 0xbf, ..] => (Encoding::Utf8, 3),
        [0xff, 0xfe, ..] => (little, 2),
        [0xfe, 0xff, ..] => (big, 2),
        // Without a mark. Text in UTF-8 contains no zero bytes.
        [1..=0xff, 0, 1..=0xff, 0, ..] => (little, 0),
        [0, 1..=0xff, 0, 1..=0xff, ..] => (big, 0),
        _ => (Encoding::Utf8, 0),
    })
}

fn invalid(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

struct Utf16<R> {
    source: R,
    unit: fn([u8; 2]) -> u16,
    /// Bytes of an incomplete character.
    encoded: Vec<u8>,
    decoded: Cursor<Vec<u8>>,
}

impl<R: Read> Read for Utf16<R> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        loop {
            let read = self.decoded.read(bytes)?;
            if read > 0 || bytes.is_empty() || !self.decode()? {
                return Ok(read);
            }
        }
    }
}

impl<R: Read> Utf16<R> {
    /// Decodes the next bytes; `false` at the end.
    fn decode(&mut self) -> io::Result<bool> {
        let mut chunk = vec![0; CHUNK_BYTES];
        let read = self.source.read(&mut chunk)?;
        if read == 0 {
            return match self.encoded.is_empty() {
                true => Ok(false),
                false => Err(invalid("the input is UTF-16 and ends within a character")),
            };
        }
        self.encoded.extend(&chunk[..read]);
        let (pairs, _) = self.encoded.as_chunks::<2>();
        let mut units: Vec<u16> = pairs.iter().map(|pair| (self.unit)(*pair)).collect();
        // The second half of a surrogate pair may follow.
        units.pop_if(|last| matches!(*last, 0xd800..=0xdbff));
        self.encoded.drain(..2 * units.len());
        let text: Result<String, _> = char::decode_utf16(units).collect();
        let text = text.map_err(|_| invalid("the input is UTF-16 with half a character in it"))?;
        self.decoded = Cursor::new(text.into_bytes());
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns one byte at a time, so that characters are split between reads.
    struct Slow(Cursor<Vec<u8>>);

    impl Read for Slow {
        fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
            let end = bytes.len().min(1);
            self.0.read(&mut bytes[..end])
        }
    }

    fn read(bytes: &[u8]) -> Result<String, String> {
        let mut content = String::new();
        let source = text(Slow(Cursor::new(bytes.to_vec())));
        let read = source.and_then(|mut source| source.read_to_string(&mut content));
        read.map(|_| content).map_err(|error| error.to_string())
    }

    #[test]
    fn all_encodings_of_a_text_are_read_alike() {
        let text = "{\"key\":\"grüß 🦀\"}\r\n";
        let units = |bytes: fn(u16) -> [u8; 2]| -> Vec<u8> { text.encode_utf16().flat_map(bytes).collect() };
        let (little, big) = (units(u16::to_le_bytes), units(u16::to_be_bytes));
        for (mark, bytes) in [
            (&b""[..], text.as_bytes()),
            (b"\xef\xbb\xbf", text.as_bytes()),
            (b"\xff\xfe", &little),
            (b"\xfe\xff", &big),
            (b"", &little),
            (b"", &big),
        ] {
            let bytes = [mark, bytes].concat();
            assert_eq!(read(&bytes).as_deref(), Ok(text), "{bytes:?}");
        }
        assert_eq!(read(b"").as_deref(), Ok(""));
        assert_eq!(read(b"a").as_deref(), Ok("a"));
    }

    #[test]
    fn an_endless_line_is_refused() {
        let mut source = io::BufReader::new(b"yes\n".chain(io::repeat(b'y')));
        assert_eq!(read_line(&mut source).unwrap(), Some(b"yes".to_vec()));
        assert_eq!(read_line(&mut source).unwrap_err().to_string(), "the line has more than 64 KiB");
        assert_eq!(read_line(io::empty()).unwrap(), None);
    }

    #[test]
    fn unsupported_formats_are_named_in_the_error() {
        for (bytes, expected) in [
            (&b"\x1f\x8b\x08\0\0\0\0"[..], "compressed with gzip"),
            (b"\xff\xfe\0\0{\0\0\0", "UTF-32"),
            (b"\xff\xfe{\0\x22", "ends within a character"),
            (b"\xff\xfe{\0\0\xdc{\0", "half a character"),
        ] {
            let error = read(bytes).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
