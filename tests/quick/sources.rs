//! The sources as text and as words, for tests that check how they are written.

use std::fs;
use std::path::Path;

/// One source file: its path below the repository's root, and its text.
pub(crate) struct Source {
    pub(crate) path: String,
    pub(crate) text: String,
}

/// One word or symbol of a source, without comments and literals. `::` is one symbol.
#[derive(Debug, Clone)]
pub(crate) struct Word {
    pub(crate) text: String,
    pub(crate) line: usize,
    /// How many `mod name { .. }` of this file enclose it.
    pub(crate) inside: usize,
    /// Whether it is below `#[cfg(test)]`.
    pub(crate) test: bool,
}

/// Splits a source into words and symbols, without comments, strings and characters.
pub(crate) fn split_words(text: &str) -> Vec<Word> {
    let mut words = Vec::new();
    let mut line = 1;
    let mut rest = text;
    while let Some(first) = rest.chars().next() {
        let length = skipped(rest).unwrap_or_else(|| {
            let length = if first.is_alphanumeric() || first == '_' {
                rest.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(rest.len())
            } else if rest.starts_with("::") {
                2
            } else {
                first.len_utf8()
            };
            words.push(Word { text: rest[..length].to_owned(), line, inside: 0, test: false });
            length
        });
        line += rest[..length].matches('\n').count();
        rest = &rest[length..];
    }
    words
}

/// Writes `use a::{b, c};` as `use a::b; use a::c;`, so that each item can be checked by itself.
pub(crate) fn expand_imports(words: &[Word]) -> Vec<Word> {
    let mut expanded = Vec::new();
    let mut rest = words;
    while let Some((first, after)) = rest.split_first() {
        let end = after.iter().position(|word| word.text == ";").unwrap_or(after.len());
        let is_grouped = first.text == "use" && after[..end].iter().any(|word| word.text == "{");
        if is_grouped {
            expand_import(first, &after[..end], &mut expanded);
            rest = &after[end..];
        } else {
            expanded.push(first.clone());
            rest = after;
        }
    }
    expanded
}

fn expand_import(first: &Word, tree: &[Word], expanded: &mut Vec<Word>) {
    let mut path: Vec<Word> = Vec::new();
    // How much of the path is common to the items of each open group.
    let mut open: Vec<usize> = Vec::new();
    for word in tree {
        if word.text == "{" {
            open.push(path.len());
            continue;
        }
        let ends_item = [",", "}"].contains(&word.text.as_str());
        if !ends_item {
            path.push(word.clone());
            continue;
        }
        let common = open.last().copied().unwrap_or(0);
        if path.len() > common {
            expanded.push(first.clone());
            expanded.append(&mut path.clone());
            expanded.push(Word { text: ";".to_owned(), ..word.clone() });
        }
        if word.text == "}" {
            open.pop();
        }
        path.truncate(open.last().copied().unwrap_or(0));
    }
}

/// Length of the white space, comment or literal at the start of `rest`, if there is one.
fn skipped(rest: &str) -> Option<usize> {
    let first = rest.chars().next()?;
    if first.is_whitespace() {
        return Some(rest.len() - rest.trim_start().len());
    }
    if rest.starts_with("//") {
        return Some(rest.find('\n').unwrap_or(rest.len()));
    }
    if rest.starts_with("/*") {
        return Some(block_comment(rest));
    }
    let unprefixed = rest.trim_start_matches(['b', 'c', 'r']);
    let prefix = rest.len() - unprefixed.len();
    if prefix <= 2 && rest[..prefix].contains('r') {
        let hashes = unprefixed.len() - unprefixed.trim_start_matches('#').len();
        if unprefixed[hashes..].starts_with('"') {
            let end = format!("\"{}", "#".repeat(hashes));
            let body = &unprefixed[hashes + 1..];
            let close = body.find(&end).map_or(body.len(), |at| at + end.len());
            return Some(prefix + hashes + 1 + close);
        }
    }
    if prefix <= 1 && unprefixed.starts_with('"') {
        return Some(prefix + quoted(unprefixed, '"'));
    }
    if prefix <= 1 && unprefixed.starts_with('\'') && is_character(unprefixed) {
        return Some(prefix + quoted(unprefixed, '\''));
    }
    None
}

fn block_comment(rest: &str) -> usize {
    let mut open = 0;
    let mut at = 0;
    while at < rest.len() {
        if rest[at..].starts_with("/*") {
            open += 1;
            at += 2;
        } else if rest[at..].starts_with("*/") {
            open -= 1;
            at += 2;
            if open == 0 {
                return at;
            }
        } else {
            at += rest[at..].chars().next().map_or(1, char::len_utf8);
        }
    }
    rest.len()
}

/// Length of a literal with its quotes.
fn quoted(rest: &str, quote: char) -> usize {
    let mut escaped = false;
    for (at, c) in rest.char_indices().skip(1) {
        if !escaped && c == quote {
            return at + 1;
        }
        escaped = !escaped && c == '\\';
    }
    rest.len()
}

/// Tells `'a'` and `'\n'` from the lifetime `'a`.
fn is_character(rest: &str) -> bool {
    let mut inside = rest.chars().skip(1);
    match inside.next() {
        Some('\\') => true,
        Some(_) => inside.next() == Some('\''),
        None => false,
    }
}

/// Notes for each word how many inline modules enclose it, and whether one of them is for tests.
pub(crate) fn mark_modules(words: &mut [Word]) {
    let mut open: Vec<(usize, bool)> = Vec::new();
    let mut braces = 0;
    for index in 0..words.len() {
        let text = words[index].text.clone();
        words[index].inside = open.len();
        words[index].test = open.iter().any(|(_, test)| *test);
        match text.as_str() {
            "{" => {
                braces += 1;
                if index >= 2 && words[index - 2].text == "mod" {
                    open.push((braces, is_for_tests(&words[..index - 2])));
                }
            }
            "}" => {
                if open.last().is_some_and(|(depth, _)| *depth == braces) {
                    open.pop();
                }
                braces = braces.saturating_sub(1);
            }
            _ => {}
        }
    }
}

/// Whether the words end in an attribute `#[cfg(test)]`, with or without a visibility after it.
fn is_for_tests(before: &[Word]) -> bool {
    let tail: Vec<&str> = before.iter().map(|word| word.text.as_str()).collect();
    let attribute = ["#", "[", "cfg", "(", "test", ")", "]"];
    tail.ends_with(&attribute) || tail.strip_suffix(&["pub"]).is_some_and(|t| t.ends_with(&attribute))
}

/// Every Rust file of the repository that is ours.
pub(crate) fn read_tree(root: &Path) -> Vec<Source> {
    let mut sources = Vec::new();
    for folder in ["src", "tests", "benches", "fuzz"] {
        read_folder(root, &root.join(folder), &mut sources);
    }
    assert!(sources.len() > 20, "only {} sources found", sources.len());
    sources
}

fn read_folder(root: &Path, folder: &Path, sources: &mut Vec<Source>) {
    let Ok(entries) = fs::read_dir(folder) else {
        return;
    };
    let mut paths: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    for path in paths {
        if path.is_dir() && !path.ends_with("target") && !path.ends_with("generated") {
            read_folder(root, &path, sources);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            read_file(root, &path, sources);
        }
    }
}

fn read_file(root: &Path, path: &Path, sources: &mut Vec<Source>) {
    let Ok(text) = fs::read_to_string(path) else {
        return;
    };
    let below = path.strip_prefix(root).unwrap();
    sources.push(Source { path: below.to_str().unwrap().to_owned(), text });
}
