//! The template of `--key`, such as `price/{shop}/{sku}`. Pure.

use std::fmt;
use std::str::FromStr;

use quorate_base::types::Key;

use crate::commands::copies::reading::columns;

const BRACES: &str =
    "must have each column in braces, as in 'product/{sku}'; write {{ or }} for a brace in the key";

/// Text with at least one column.
#[derive(Debug, Clone)]
pub(super) struct KeyTemplate {
    written: String,
    columns: Vec<String>,
    /// The text before each column, and after the last one.
    texts: Vec<String>,
}

impl KeyTemplate {
    pub(super) fn columns(&self) -> &[String] {
        &self.columns
    }

    /// The text with which all keys begin.
    pub(super) fn beginning(&self) -> &str {
        &self.texts[0]
    }

    /// Takes the cells of [`KeyTemplate::columns`].
    pub(super) fn key<'a>(&self, cells: impl Iterator<Item = &'a str>) -> Result<Key, String> {
        let mut key = self.texts[0].clone();
        for ((column, text), cell) in self.columns.iter().zip(&self.texts[1..]).zip(cells) {
            if cell.trim().is_empty() {
                return Err(format!("column {} is empty, but the key needs it", columns::quoted(column)));
            }
            key.push_str(cell);
            key.push_str(text);
        }
        Ok(key.into())
    }
}

/// A template that stands for this text.
pub(super) fn escaped(text: &str) -> String {
    text.replace('{', "{{").replace('}', "}}")
}

impl FromStr for KeyTemplate {
    type Err = &'static str;

    fn from_str(written: &str) -> Result<KeyTemplate, Self::Err> {
        let mut template =
            KeyTemplate { written: written.to_owned(), columns: Vec::new(), texts: Vec::new() };
        let mut text = String::new();
        let mut rest = written;
        while let Some(at) = rest.find(['{', '}']) {
            text.push_str(&rest[..at]);
            let (brace, after) = rest[at..].split_at(1);
            if let Some(after) = after.strip_prefix(brace) {
                text.push_str(brace);
                rest = after;
                continue;
            }

            let is_column = |(name, _): &(&str, &str)| brace == "{" && !columns::trimmed(name).is_empty();
            let (name, after) = after.split_once('}').filter(is_column).ok_or(BRACES)?;
            template.texts.push(std::mem::take(&mut text));
            template.columns.push(name.to_owned());
            rest = after;
        }

        template.texts.push(text + rest);
        if template.columns.is_empty() { Err(BRACES) } else { Ok(template) }
    }
}

impl fmt::Display for KeyTemplate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.written)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_replaced_and_double_braces_stay() {
        let template: KeyTemplate = "{{{shop}}}/{item no}.json".parse().unwrap();
        assert_eq!(template.key(["007", "{a}"].into_iter()).unwrap(), "{007}/{a}.json");
        assert!(template.key(["007", " "].into_iter()).unwrap_err().contains("`item no` is empty"));

        for wrong in ["sku", "a/{sku", "a/sku}", "a/{}", "{{sku}}"] {
            assert!(wrong.parse::<KeyTemplate>().is_err(), "{wrong}");
        }
    }
}
