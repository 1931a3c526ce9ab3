//! Commands for placement: status, pause, resume, settings, set, reset.

use std::collections::BTreeMap;

use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};
use comfy_table::ContentArrangement;
use serde_json::{Value as Json, json};

use quorate_api::wire::request::OverviewQuery;
use quorate_base::types::duration;
use quorate_base::types::operator::Goal;
use quorate_base::types::overview::{Arrangement, Event, Overview, Setting};
use quorate_base::types::policy::Policy;
use quorate_base::types::read_replicas;
use quorate_base::types::size::Bytes;
use quorate_base::types::standby::is_internal_setting;

use crate::commands::admin::nodes::Nodes;
use crate::commands::common::context::Context;
use crate::commands::common::failure::Failure;
use crate::commands::common::render::{self, table};

/// The width of a usual terminal.
const TABLE_COLUMNS: u16 = 80;

#[derive(Debug, Subcommand)]
pub enum PlacementCommand {
    /// Show the node that runs placement, its work and recent events
    Status(StatusArgs),
    /// Pause all moves, splits and merges by placement, repairs included
    Pause(PauseArgs),
    /// Resume after a pause
    Resume(ResumeArgs),
    /// List all settings with their values and meaning
    Settings(SettingsArgs),
    /// Change a setting
    Set(SetArgs),
    /// Reset a setting to its default
    Reset(ResetArgs),
}

pub async fn run(command: PlacementCommand, context: &Context) -> Result<(), Failure> {
    match command {
        PlacementCommand::Status(args) => status(args, context).await,
        PlacementCommand::Pause(PauseArgs {}) => set_paused(true, context).await,
        PlacementCommand::Resume(ResumeArgs {}) => set_paused(false, context).await,
        PlacementCommand::Settings(SettingsArgs {}) => settings(context).await,
        PlacementCommand::Set(args) => set(args.name, Some(args.value), context).await,
        PlacementCommand::Reset(args) => set(args.name, None, context).await,
    }
}

#[derive(Debug, Args)]
#[command(after_help = "\
The driver is the node that leads the placement group. It keeps events in memory, so they are lost
when it changes.

Example:
  quorate placement status
  quorate placement status --events 50 -o json")]
pub struct StatusArgs {
    /// Number of recent events to show
    #[arg(long, value_name = "N", default_value_t = 10)]
    events: usize,
}

async fn status(args: StatusArgs, context: &Context) -> Result<(), Failure> {
    let query = OverviewQuery::default();
    let overview = context.admin()?.overview(query, None).await?;
    let events = last(&overview.events, args.events);
    if context.is_json() {
        return context.print_json(status_json(&overview, events));
    }
    let nodes = Nodes::listed(&overview);
    let mut lines = status_lines(&overview);
    if !events.is_empty() {
        lines.push(String::new());
    }
    let shown = events.iter();
    lines.extend(shown.map(|event| {
        let ago = render::ago(event.at, overview.at);
        format!("{ago}: {}", nodes.in_text(&event.text))
    }));
    context.environment.print(lines.join("\n") + "\n")
}

fn last(events: &[Event], count: usize) -> &[Event] {
    &events[events.len().saturating_sub(count)..]
}

/// Counts equal words.
fn tally<'a>(words: impl Iterator<Item = &'a str>) -> BTreeMap<&'a str, usize> {
    let mut counts = BTreeMap::new();
    for word in words {
        *counts.entry(word).or_default() += 1;
    }
    counts
}

fn health(overview: &Overview) -> BTreeMap<&str, usize> {
    tally(overview.nodes.iter().map(|node| node.health.as_str()))
}

fn duties(overview: &Overview) -> BTreeMap<&str, usize> {
    tally(overview.nodes.iter().map(|node| node.duty.as_str()))
}

fn goals(overview: &Overview) -> BTreeMap<&str, usize> {
    tally(overview.operators.iter().map(|it| it.aim.as_str()))
}

fn settings_set(overview: &Overview) -> usize {
    overview.settings.iter().filter(|it| it.is_set && !is_internal_setting(&it.name)).count()
}

fn status_lines(overview: &Overview) -> Vec<String> {
    let counted = |counts: &BTreeMap<&str, usize>| {
        let counts = counts.iter();
        let counts = counts.map(|(word, count)| format!("{count} {word}"));
        counts.collect::<Vec<String>>().join(", ")
    };
    let of = |total: usize, parts: String| match parts.is_empty() {
        true => total.to_string(),
        false => format!("{total}: {parts}"),
    };
    let nodes = format!("{}; {}", counted(&health(overview)), counted(&duties(overview)));
    let goals = goals(overview).into_iter().map(|(word, count)| (Goal::title(word), count)).collect();
    vec![
        format!("driver     {}", Nodes::listed(overview).shown(overview.driver)),
        format!("paused     {}", if overview.paused { "yes" } else { "no" }),
        format!("nodes      {}", of(overview.nodes.len(), nodes)),
        format!("operators  {}", of(overview.operators.len(), counted(&goals))),
        format!("rules      {}", overview.rules.len()),
        format!("settings   {} changed", settings_set(overview)),
    ]
}

fn status_json(overview: &Overview, events: &[Event]) -> Json {
    let events = events.iter().map(|event| json!({ "at_ms": event.at.wall_ms(), "text": event.text }));
    json!({
        "driver": overview.driver.0,
        "at_ms": overview.at.wall_ms(),
        "paused": overview.paused,
        "nodes": overview.nodes.len(),
        "nodes_by_health": health(overview),
        "nodes_by_duty": duties(overview),
        "operators": overview.operators.len(),
        "operators_by_aim": goals(overview),
        "rules": overview.rules.len(),
        "settings_set": settings_set(overview),
        "events": events.collect::<Vec<Json>>(),
    })
}

#[derive(Debug, Args)]
#[command(after_help = "\
Placement no longer moves, splits, merges or repairs shards, and running changes stop, until
`placement resume`. Reads and writes continue. A node that fails meanwhile is not replaced.

Example:
  quorate placement pause")]
pub struct PauseArgs {}

#[derive(Debug, Args)]
#[command(after_help = "\
Example:
  quorate placement resume")]
pub struct ResumeArgs {}

async fn set_paused(paused: bool, context: &Context) -> Result<(), Failure> {
    let arrangement = Arrangement::SetPaused(paused);
    context.admin()?.arrange(arrangement, None).await?;
    let line = match paused {
        true => "placement is paused",
        false => "placement is running",
    };
    context.print_result(json!({ "paused": paused }), line)
}

#[derive(Debug, Args)]
#[command(after_help = "\
Settings apply to the whole cluster, for example the time after which a failed node's replicas are
replaced. A star marks values that an administrator has set.

Example:
  quorate placement settings
  quorate placement settings -o json")]
pub struct SettingsArgs {}

async fn settings(context: &Context) -> Result<(), Failure> {
    let query = OverviewQuery::default();
    let mut overview = context.admin()?.overview(query, None).await?;
    overview.settings.retain(|setting| !is_internal_setting(&setting.name));
    if context.is_json() {
        let settings: Vec<Json> = overview.settings.iter().map(setting_json).collect();
        return context.print_json(json!({ "settings": settings }));
    }
    let mut table = table(&["NAME", "VALUE", "MEANING"]);
    table.set_content_arrangement(ContentArrangement::Dynamic).set_width(TABLE_COLUMNS);
    for Setting { name, value, is_set } in &overview.settings {
        let star = if *is_set { "*" } else { "" };
        // A newer cluster may have settings that this binary does not know.
        let meaning = Policy::meaning(name)
            .or(read_replicas::is_setting(name).then_some("Read replicas of the rule with this prefix"))
            .unwrap_or_default();
        table.add_row([name, &(shown_value(name, value) + star), meaning]);
    }
    context.environment.print(format!("{table}\n"))
}

fn setting_json(setting: &Setting) -> Json {
    json!({ "name": setting.name, "value": setting.value, "is_set": setting.is_set })
}

#[derive(Debug, Args)]
#[command(after_help = "\
Applies to the whole cluster at once. Durations are written as 90s or 5m, sizes as 128MiB, all other
values as whole numbers, where `_` may separate digits. `placement settings` lists all names.

Example:
  quorate placement set replace_after 10m
  quorate placement set split_bytes 128MiB")]
pub struct SetArgs {
    /// Name of the setting
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    name: String,
    /// New value
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    value: String,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Example:
  quorate placement reset replace_after")]
pub struct ResetArgs {
    /// Name of the setting
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    name: String,
}

/// Placement stores sizes as plain numbers of bytes, which every release reads.
fn stored_value(name: &str, value: String) -> String {
    match value.parse() {
        Ok(Bytes(bytes)) if is_size(name) => bytes.to_string(),
        Ok(_) | Err(_) => value,
    }
}

fn shown_value(name: &str, stored: &str) -> String {
    match stored.parse::<Bytes>() {
        Ok(size) if is_size(name) => size.to_string(),
        Ok(_) | Err(_) => stored.to_owned(),
    }
}

fn is_size(name: &str) -> bool {
    name.split('.').next().is_some_and(|kind| kind.contains("bytes"))
}

fn is_duration(name: &str) -> bool {
    let defaults = Policy::default().settings();
    defaults.iter().any(|(known, default)| *known == name && duration::parse(default).is_ok())
}

async fn set(name: String, value: Option<String>, context: &Context) -> Result<(), Failure> {
    if let Some(warning) = value.as_deref().filter(|_| is_duration(&name)).and_then(duration::months_warning)
    {
        context.environment.notify(format!("warning: {name}: {warning}"));
    }

    let value = value.map(|value| stored_value(&name, value));
    let line = match &value {
        Some(value) => format!("{name} is {}", shown_value(&name, value)),
        None => format!("{name} is reset to its default"),
    };
    let object = json!({ "name": name, "value": value, "is_set": value.is_some() });
    let arrangement = Arrangement::SetSetting { name, value };
    context.admin()?.arrange(arrangement, None).await?;
    context.print_result(object, &line)
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_base::types::Timestamp;

    #[test]
    fn the_last_events_are_selected() {
        let event = |text: &str| Event { at: Timestamp::ZERO, text: text.to_owned() };
        let events = [event("a"), event("b"), event("c")];
        for (count, expected) in [(0, ""), (2, "bc"), (9, "abc")] {
            let shown: String = last(&events, count).iter().map(|it| it.text.as_str()).collect();
            assert_eq!(shown, expected, "{count}");
        }
    }
}
