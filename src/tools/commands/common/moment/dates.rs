//! Parses dates as people type them and as common tools print them. Pure.
//!
//! This machine, a log and a container can have different time zones, so none is assumed. Abbreviations such as CST are
//! ambiguous, so only those for UTC are accepted.

use time::OffsetDateTime;
use time::format_description::parse_owned;
use time::format_description::well_known::Rfc3339;

use quorate_base::types::Timestamp;

const TIME: &str = "[hour]:[minute][optional [:[second][optional [[first [.] [,]][subsecond]]]]]";
const ZONE: &str = "[offset_hour sign:mandatory][optional [[optional [:]][offset_minute]]]";
const WEEKDAY: &str = "[weekday repr:short case_sensitive:false]";
const MONTH: &str = "[month repr:short case_sensitive:false]";

/// Parses a date with its time and zone.
pub(super) fn parse(text: &str) -> Option<Timestamp> {
    let time = OffsetDateTime::parse(text, &Rfc3339).ok().or_else(|| parse_other_forms(text))?;
    let wall_ms = u64::try_from(time.unix_timestamp_nanos() / 1_000_000).ok()?;
    (wall_ms > 0).then(|| Timestamp::from_wall(wall_ms))
}

/// The text completed as a date in UTC, if it lacks only the zone, or the time and the zone.
pub(super) fn completed(text: &str) -> Option<String> {
    ["Z", "T00:00Z"].into_iter().map(|rest| format!("{text}{rest}")).find(|date| parse(date).is_some())
}

fn parse_other_forms(text: &str) -> Option<OffsetDateTime> {
    let text = text.to_ascii_uppercase().replace("UTC", "Z").replace("GMT", "Z").replace('Z', "+00:00");
    let forms = [
        format!("[year]-[month]-[day][first [T] [ ]]{TIME}[optional [ ]]{ZONE}"),
        // Of `date -u` in the C locale.
        format!("{WEEKDAY} {MONTH} [day padding:space] {TIME} {ZONE} [year]"),
        // Of `date -R`, and of HTTP.
        format!("{WEEKDAY}, [day padding:none] {MONTH} [year] {TIME} {ZONE}"),
    ];

    forms.iter().find_map(|form| {
        let form = parse_owned::<2>(form).expect("the descriptions are constant and tested");
        OffsetDateTime::parse(&text, &form).ok()
    })
}
