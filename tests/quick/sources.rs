//! The sources as text and as words, for tests that check how they are written.

use std::fs;
use std::path::Path;

use proc_macro2::{Delimiter, Spacing, Span, TokenStream, TokenTree};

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
    push_words(text.parse().expect("the source is Rust"), &mut words);
    words
}

/// A doc comment arrives as the attribute `#[doc = ..]`, whose text is left out like all literals.
fn push_words(tokens: TokenStream, words: &mut Vec<Word>) {
    let word = |text: &str, span: Span| Word {
        text: text.to_owned(),
        line: span.start().line,
        inside: 0,
        test: false,
    };
    let is_colon = |token: &TokenTree| matches!(token, TokenTree::Punct(symbol) if symbol.as_char() == ':');

    let mut tokens = tokens.into_iter().peekable();
    while let Some(token) = tokens.next() {
        match &token {
            TokenTree::Group(group) => {
                let [open, close] = match group.delimiter() {
                    Delimiter::Brace => ["{", "}"],
                    Delimiter::Bracket => ["[", "]"],
                    Delimiter::Parenthesis | Delimiter::None => ["(", ")"],
                };
                words.push(word(open, group.span_open()));
                push_words(group.stream(), words);
                words.push(word(close, group.span_close()));
            }
            TokenTree::Punct(symbol) if is_colon(&token) && symbol.spacing() == Spacing::Joint => {
                let text = if tokens.next_if(is_colon).is_some() { "::" } else { ":" };
                words.push(word(text, token.span()));
            }
            TokenTree::Punct(_) | TokenTree::Ident(_) => words.push(word(&token.to_string(), token.span())),
            TokenTree::Literal(_) => {}
        }
    }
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
