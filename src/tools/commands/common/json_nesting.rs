//! Follows the strings and brackets of JSON, without checking it or keeping it. Pure.

/// The position in a text.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Nesting {
    depth: usize,
    is_in_string: bool,
    is_escaped: bool,
}

impl Nesting {
    /// Takes the next bytes of an object or an array. Returns how many belong to it, if it ends there.
    pub(crate) fn find_end(&mut self, bytes: &[u8]) -> Option<usize> {
        let last = bytes.iter().position(|byte| {
            self.take(*byte);
            self.depth == 0
        });
        last.map(|last| last + 1)
    }

    fn take(&mut self, byte: u8) {
        match byte {
            _ if self.is_escaped => self.is_escaped = false,
            b'"' => self.is_in_string = !self.is_in_string,
            b'\\' => self.is_escaped = self.is_in_string,
            b'{' | b'[' if !self.is_in_string => self.depth += 1,
            b'}' | b']' if !self.is_in_string => self.depth = self.depth.saturating_sub(1),
            _ => {}
        }
    }
}

/// Valid JSON as it is written. If it has several lines, it loses the white space outside of its strings, which depends on the
/// program that has saved the file.
pub(crate) fn on_one_line(json: &str) -> String {
    if !json.contains(['\n', '\r']) {
        return json.to_owned();
    }

    let mut nesting = Nesting::default();
    let is_kept = |letter: &char| {
        nesting.take(u8::try_from(*letter).unwrap_or(u8::MAX));
        nesting.is_in_string || !letter.is_ascii_whitespace()
    };
    json.chars().filter(is_kept).collect()
}
