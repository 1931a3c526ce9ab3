//! Parses the durations that people type, in options, files and settings. Pure.

use std::time::Duration;

const DAY_SECONDS: u64 = 24 * 3_600;

/// Parses a duration such as `500ms` or `1h30m`. The error is a reason for messages.
pub fn parse(text: &str) -> Result<Duration, String> {
    humantime::parse_duration(text).map_err(|error| error.to_string())
}

/// The warning for a valid duration with the unit `M`, which means months and looks like minutes.
pub fn months_warning(text: &str) -> Option<String> {
    let days = parse(text).ok()?.as_secs() / DAY_SECONDS;
    let mut units = text.split(|letter: char| !letter.is_alphabetic());
    if !units.any(|unit| unit == "M") {
        return None;
    }

    let in_minutes = text.replace('M', "m");
    let in_months = text.replace('M', "months");
    Some(format!(
        "M means months, so {text} is {days} days; for minutes, write {in_minutes}; for months, write {in_months}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_unit_that_looks_like_minutes_gets_a_warning() {
        assert_eq!(
            months_warning("30M").unwrap(),
            "M means months, so 30M is 913 days; for minutes, write 30m; for months, write 30months"
        );
        for text in ["1h30M", "1M 30s", "5 M"] {
            assert!(months_warning(text).is_some(), "{text}");
        }
        for text in ["30m", "30months", "30ms", "30MiB", "M"] {
            assert_eq!(months_warning(text), None, "{text}");
        }
    }
}
