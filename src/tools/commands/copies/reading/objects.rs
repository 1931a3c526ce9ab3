//! Reads the objects of JSON that is not divided into lines: arrays, and objects over several lines. Holds one object in memory.

use std::io;
use std::io::{BufRead, BufReader, Read};

use crate::commands::common::json_nesting::Nesting;
use crate::commands::common::records::LINE_BYTES_MAX;

/// White space, and the bytes of a byte-order mark: each of several joined files can have one.
const SKIPPED: &[u8] = b" \t\r\n\xef\xbb\xbf";
/// Input with more white space at its beginning is read as lines.
const HEAD_BYTES_MAX: usize = 64 * 1024;
/// How far to look for the end of the next object.
const LOOK_AHEAD_BYTES: usize = 4 * 1024;

/// What the first bytes of a source show.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Shape {
    /// An object on each line, or nothing.
    Lines,
    /// It needs [`Objects`].
    Objects,
    /// It is no JSON.
    Other,
}

/// Reads the beginning of a source. Returns the whole source again.
pub(super) fn inspect(mut source: impl Read + Send + 'static) -> io::Result<(Box<dyn Read + Send>, Shape)> {
    let mut head = Vec::new();
    let shape = loop {
        if let Some(shape) = shape_of(&head) {
            break shape;
        }
        let mut more = [0; 512];
        let length = source.read(&mut more)?;
        if length == 0 || head.len() > HEAD_BYTES_MAX {
            break Shape::Lines;
        }
        head.extend_from_slice(&more[..length]);
    };
    Ok((Box::new(io::Cursor::new(head).chain(source)), shape))
}

/// `None`: more bytes are needed.
fn shape_of(head: &[u8]) -> Option<Shape> {
    let mut bytes = head.iter().skip_while(|byte| SKIPPED.contains(byte));
    let first = bytes.next()?;
    if !b"[{".contains(first) {
        return Some(Shape::Other);
    }

    Some(match (first, bytes.find(|byte| !b" \t".contains(byte))?) {
        (b'[', b'{' | b'[' | b']' | b'"') | (_, b'\r' | b'\n') => Shape::Objects,
        // The title or the header of a table can begin with a bracket.
        (b'[', _) => Shape::Other,
        _ => Shape::Lines,
    })
}

/// The objects of a source, numbered from 1.
pub(super) struct Objects<R> {
    source: BufReader<R>,
    place: Place,
    number: u64,
    buffer: Vec<u8>,
}

/// Where the reader is between two objects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Place {
    Outside,
    BeforeElement,
    AfterElement,
}

impl<R: Read> Objects<R> {
    pub(super) fn new(source: R) -> Objects<R> {
        let source = BufReader::with_capacity(256 * 1024, source);
        Objects { source, place: Place::Outside, number: 0, buffer: Vec::new() }
    }

    /// Number, length including what precedes it, and text of the next object.
    pub(super) fn next(&mut self) -> io::Result<Option<(u64, u64, &[u8])>> {
        let Some(skipped_bytes) = self.skip_to_object()? else {
            return Ok(None);
        };
        self.read_object()?;

        self.number += 1;
        if self.place == Place::BeforeElement {
            self.place = Place::AfterElement;
        }
        Ok(Some((self.number, skipped_bytes + self.buffer.len() as u64, &self.buffer)))
    }

    /// Whether the next object can be returned without reading the source.
    pub(super) fn has_buffered_object(&self) -> bool {
        let buffered = self.source.buffer();
        let mut ahead = buffered[..buffered.len().min(LOOK_AHEAD_BYTES)].trim_ascii_start();
        if self.place == Place::AfterElement {
            ahead = ahead.strip_prefix(b",").unwrap_or_default().trim_ascii_start();
        }
        ahead.starts_with(b"{") && Nesting::default().find_end(ahead).is_some()
    }

    /// Returns the number of bytes before the object, or `None` at the end of the source.
    fn skip_to_object(&mut self) -> io::Result<Option<u64>> {
        let mut skipped_bytes = 0;
        loop {
            self.place = match (self.source.fill_buf()?.first().copied(), self.place) {
                (None, Place::Outside) => return Ok(None),
                (None, _) => {
                    return Err(self.invalid("the array has no closing ], so the file may be incomplete"));
                }
                (Some(b'{'), Place::Outside | Place::BeforeElement) => return Ok(Some(skipped_bytes)),
                (Some(byte), place) if SKIPPED.contains(&byte) => place,
                (Some(b'['), Place::Outside) | (Some(b','), Place::AfterElement) => Place::BeforeElement,
                (Some(b']'), Place::BeforeElement | Place::AfterElement) => Place::Outside,
                (Some(_), Place::AfterElement) => return Err(self.invalid("a comma must come before it")),
                (Some(_), Place::Outside | Place::BeforeElement) => {
                    return Err(self.invalid(r#"it must be an object such as {"key":"a","value":"b"}"#));
                }
            };
            self.source.consume(1);
            skipped_bytes += 1;
        }
    }

    fn read_object(&mut self) -> io::Result<()> {
        let mut nesting = Nesting::default();
        self.buffer.clear();
        loop {
            let bytes = self.source.fill_buf()?;
            let end = nesting.find_end(bytes);
            let length = end.unwrap_or(bytes.len());
            self.buffer.extend_from_slice(&bytes[..length]);
            self.source.consume(length);

            if self.buffer.len() > LINE_BYTES_MAX {
                return Err(self.invalid(&format!("it has more than {LINE_BYTES_MAX} bytes")));
            } else if length == 0 {
                return Err(self.invalid("it has no closing }, so the file may be incomplete"));
            } else if end.is_some() {
                return Ok(());
            }
        }
    }

    /// After such an error, the next object cannot be found.
    fn invalid(&self, reason: &str) -> io::Error {
        io::Error::new(io::ErrorKind::InvalidData, format!("record {}: {reason}", self.number + 1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn objects(text: &'static str) -> Result<String, String> {
        let (source, shape) = inspect(text.as_bytes()).unwrap();
        assert_eq!(shape, Shape::Objects, "{text}");
        let mut objects = Objects::new(source);
        let mut all = String::new();
        while let Some((number, _, text)) = objects.next().map_err(|error| error.to_string())? {
            all.push_str(&format!("{number}{}", String::from_utf8_lossy(text)));
        }
        Ok(all)
    }

    #[test]
    fn objects_are_found_in_arrays_and_over_several_lines() {
        assert_eq!(objects(r#" [{"a":"}\"]"}, {"b":[{}]}]"#).unwrap(), r#"1{"a":"}\"]"}2{"b":[{}]}"#);
        assert_eq!(objects("[{}]\r\n\u{feff}[\r\n{}\r\n][]").unwrap(), "1{}2{}");
        assert_eq!(objects("{ \n}\n{\n}").unwrap(), "1{ \n}2{\n}");
        assert_eq!(inspect(&b"{ \"key\":1}\n"[..]).unwrap().1, Shape::Lines);
        assert_eq!(inspect(&b"[id],[name]\n"[..]).unwrap().1, Shape::Other);
    }

    #[test]
    fn a_cut_or_damaged_array_is_refused() {
        for (text, reason) in [
            ("[{},{}", "record 3: the array has no closing ]"),
            ("[{},{\"a", "record 2: it has no closing }"),
            ("[{} {}]", "record 2: a comma"),
            ("[[\"a\",\"b\"]]", "record 1: it must be an object"),
        ] {
            assert!(objects(text).unwrap_err().starts_with(reason), "{text}");
        }
    }
}
