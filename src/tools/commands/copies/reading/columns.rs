//! Finds the columns of a row by their names. Pure.

use crate::commands::common::text;

/// Further columns are only counted in a message.
const LISTED_MAX: usize = 30;

/// A name without the spaces around it, and without the byte-order mark of a joined file.
pub(super) fn trimmed(name: &str) -> &str {
    name.trim_matches(|letter: char| letter.is_whitespace() || letter == '\u{feff}')
}

/// Whether two names are equal except for their letter case and the spaces around them.
pub(super) fn is_alike(one: &str, other: &str) -> bool {
    let lowered = |name| trimmed(name).chars().flat_map(char::to_lowercase);
    lowered(one).eq(lowered(other))
}

/// The position of a column. Its letter case counts only if that tells two columns apart.
pub(super) fn position(names: &[&str], wanted: &str) -> Result<usize, String> {
    let comparisons: [fn(&str, &str) -> bool; 2] = [|one, other| trimmed(one) == trimmed(other), is_alike];
    for is_same in comparisons {
        let mut found = (0..names.len()).filter(|index| is_same(names[*index], wanted));
        match (found.next(), found.next()) {
            (None, _) => {}
            (Some(index), None) => return Ok(index),
            (Some(one), Some(other)) => {
                let both = listed(&[names[one], names[other]]);
                return Err(format!("two columns match {}: {both}", quoted(wanted)));
            }
        }
    }
    Err(format!("there is no column {}, only {}", quoted(wanted), listed(names)))
}

/// Names for a message.
pub(super) fn listed(names: &[&str]) -> String {
    let mut shown: Vec<String> = names.iter().take(LISTED_MAX).map(|name| quoted(name)).collect();
    if names.len() > LISTED_MAX {
        shown.push(format!("and {} more", names.len() - LISTED_MAX));
    }
    shown.join(", ")
}

/// A name for a message.
pub(super) fn quoted(name: &str) -> String {
    format!("`{}`", text::shown(name.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn letter_case_counts_only_between_similar_columns() {
        let names = [" Größe ", "id", "ID"];
        assert_eq!(["GRÖßE", "id", "ID"].map(|wanted| position(&names, wanted)), [Ok(0), Ok(1), Ok(2)]);
        assert_eq!(position(&names, "Id").unwrap_err(), "two columns match `Id`: `id`, `ID`");
        assert_eq!(position(&names[1..], "sku").unwrap_err(), "there is no column `sku`, only `id`, `ID`");
    }
}
