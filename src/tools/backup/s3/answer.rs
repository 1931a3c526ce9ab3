//! Reads the XML in the answers of an S3 storage. Pure.
//!
//! Only the text of some elements is needed, which have no attributes and do not contain each other.

use crate::backup::catalog::StoredFile;

/// One page of a list of objects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Listing {
    /// The objects, with their whole keys as names.
    pub(super) objects: Vec<StoredFile>,
    /// Where the next page begins; `None` at the end.
    pub(super) next: Option<String>,
}

impl Listing {
    /// Reads the answer; `None` if it is something else.
    pub(super) fn read(xml: &str) -> Option<Listing> {
        let is_last = texts(xml, "IsTruncated").next()? == "false";
        let next = texts(xml, "NextContinuationToken").next();
        if !is_last && next.is_none() {
            return None;
        }
        let (keys, sizes): (Vec<String>, Vec<String>) =
            (texts(xml, "Key").collect(), texts(xml, "Size").collect());
        let has_sizes = sizes.len() == keys.len();
        let objects = keys.into_iter().enumerate().map(|(index, name)| StoredFile {
            name,
            bytes: sizes.get(index).filter(|_| has_sizes).and_then(|size| size.parse().ok()),
        });
        Some(Listing { objects: objects.collect(), next: next.filter(|_| !is_last) })
    }
}

/// The code and the message of an error, as far as the answer has them.
pub(super) fn reason(xml: &str) -> String {
    let parts = ["Code", "Message"].into_iter().filter_map(|element| texts(xml, element).next());
    let parts: Vec<String> = parts.collect();
    if parts.is_empty() { "no reason".to_owned() } else { parts.join(": ") }
}

/// The texts of all elements with this name.
pub(super) fn texts(xml: &str, element: &str) -> impl Iterator<Item = String> {
    let (begin, end) = (format!("<{element}>"), format!("</{element}>"));
    let parts = xml.split(&begin).skip(1);
    let texts = parts.filter_map(|part| part.split_once(&end)).map(|(text, _)| unescaped(text));
    texts.collect::<Vec<String>>().into_iter()
}

fn unescaped(text: &str) -> String {
    let mut parts = text.split('&');
    let mut plain = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (name, rest) = part.split_once(';').unwrap_or(("", part));
        plain.extend(character(name));
        plain.push_str(rest);
    }
    plain
}

fn character(name: &str) -> Option<char> {
    match name {
        "amp" => Some('&'),
        "lt" => Some('<'),
        "gt" => Some('>'),
        "quot" => Some('"'),
        "apos" => Some('\''),
        number => {
            let number = number.strip_prefix('#')?;
            let code = match number.strip_prefix('x') {
                Some(digits) => u32::from_str_radix(digits, 16),
                None => number.parse(),
            };
            char::from_u32(code.ok()?)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listing_has_keys_and_a_continuation() {
        let page = |truncated: &str, rest: &str| {
            let start =
                r#"<?xml version="1.0"?><ListBucketResult xmlns="http://s3.amazonaws.com/doc/2006-03-01/">"#;
            Listing::read(&format!("{start}<Prefix>a/</Prefix><IsTruncated>{truncated}</IsTruncated>{rest}"))
        };
        let objects = "<Contents><Key>a/&lt;1&amp;2&#x3e;</Key><Size>1</Size></Contents><Contents><Key>b</Key><Size>2</Size></Contents>";
        let file = |name: &str, bytes| StoredFile { name: name.to_owned(), bytes };
        let files = vec![file("a/<1&2>", Some(1)), file("b", Some(2))];
        assert_eq!(page("false", objects), Some(Listing { objects: files.clone(), next: None }));
        let without_size = page("false", &objects.replace("<Size>1</Size>", "")).unwrap();
        assert_eq!(without_size.objects, [file("a/<1&2>", None), file("b", None)]);
        let token = format!("{objects}<NextContinuationToken>1/x==</NextContinuationToken>");
        assert_eq!(page("true", &token), Some(Listing { objects: files, next: Some("1/x==".to_owned()) }));
        // A list that is cut off must not look like a short one.
        assert_eq!(page("true", objects), None);
        assert_eq!(Listing::read("<html>Log in</html>"), None);
    }

    #[test]
    fn errors_have_a_code_and_a_message() {
        let error = "<Error><Code>NoSuchBucket</Code><Message>It isn&apos;t there</Message></Error>";
        assert_eq!(reason(error), "NoSuchBucket: It isn't there");
        assert_eq!(reason("Bad Gateway"), "no reason");
    }
}
