//! The log of the process: text or JSON, always on standard error.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io;
use std::io::{IsTerminal, Write};
use std::panic::PanicHookInfo;
use std::sync::OnceLock;
use std::time::Duration;

use tracing::error;
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::{EnvFilter, fmt};

use crate::telemetry::lines::Lines;

/// How long the process waits at its end until the last lines are written.
const FLUSH_MAX: Duration = Duration::from_secs(1);

const PACKAGES: [&str; 8] = ["base", "storage", "api", "client", "cluster", "server", "tools", "testkit"];

/// The queue of log lines, once the log is installed.
static LINES: OnceLock<Lines> = OnceLock::new();

/// Format of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Format {
    /// Text on a terminal, otherwise JSON.
    Auto,
    /// Text.
    Text,
    /// One JSON object in each line.
    Json,
}

/// Why the log could not be installed.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    /// The filter is invalid.
    #[error("log = {filter}: {reason}; write error, warn, info, debug, trace, or info,quorate::raft=debug")]
    Filter {
        /// The given filter.
        filter: String,
        /// Why it is invalid.
        reason: String,
    },
    /// A log is already installed.
    #[error("the log of the process is already installed")]
    Installed,
    /// The thread that writes the log could not be started.
    #[error("cannot start the thread that writes the log: {0}")]
    Thread(#[from] io::Error),
}

/// Installs the log of the process, once. `filter` is a level, or a level for each module. Logging never
/// waits for the reader of standard error. Call [`flush`] before the process exits.
pub fn install(filter: &str, format: Format) -> Result<(), LogError> {
    let terminal = io::stderr().is_terminal();
    let json = match format {
        Format::Auto => !terminal,
        Format::Text => false,
        Format::Json => true,
    };
    let lines = Lines::to(io::stderr())?;
    let subscriber = subscriber(filter, json, terminal, lines.clone())?;
    tracing::subscriber::set_global_default(subscriber).map_err(|_| LogError::Installed)?;
    LINES.get_or_init(|| lines);
    std::panic::set_hook(Box::new(log_panic));
    Ok(())
}

/// Waits until all previous log lines are written, or for one second if standard error is not read.
pub fn flush() {
    if let Some(lines) = LINES.get() {
        lines.flush(FLUSH_MAX);
    }
}

/// Replaces the default hook, which writes to standard error directly and would wait for its reader.
fn log_panic(panic: &PanicHookInfo<'_>) {
    let backtrace = Backtrace::capture();
    match backtrace.status() {
        BacktraceStatus::Captured => error!(%panic, %backtrace, "a thread panicked"),
        _ => error!(%panic, "a thread panicked"),
    }
    // A second panic ends the process immediately.
    flush();
}

/// Standard error for all output other than log lines. Output follows the log lines written before.
#[derive(Debug, Clone, Copy)]
pub struct StandardError;

impl Write for StandardError {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match LINES.get() {
            Some(lines) => lines.clone().write(bytes),
            None => io::stderr().write(bytes),
        }
    }

    /// Only log lines are buffered. [`flush`] waits for them.
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn subscriber<W>(
    filter: &str,
    json: bool,
    color: bool,
    writer: W,
) -> Result<Box<dyn tracing::Subscriber + Send + Sync>, LogError>
where
    W: for<'a> MakeWriter<'a> + Send + Sync + 'static,
{
    let parsed = EnvFilter::builder()
        .parse(with_packages(filter))
        .map_err(|error| LogError::Filter { filter: filter.to_owned(), reason: error.to_string() })?;
    let registry = tracing_subscriber::registry().with(parsed);
    Ok(if json {
        Box::new(registry.with(json_layer(writer)))
    } else {
        Box::new(registry.with(fmt::layer().with_ansi(color).with_writer(writer)))
    })
}

/// Filters name modules as `quorate::raft`, but the target of a line begins with its package: `quorate_cluster::raft`.
fn with_packages(filter: &str) -> String {
    let directives = filter.split(',').flat_map(|directive| {
        let Some(path) = directive.strip_prefix("quorate::") else {
            return vec![directive.to_owned()];
        };
        let in_package = |package: &&str| match path.strip_prefix(package) {
            Some(rest) => format!("quorate_{package}{rest}"),
            None => format!("quorate_{package}::{path}"),
        };
        PACKAGES.iter().map(in_package).chain([directive.to_owned()]).collect()
    });
    directives.collect::<Vec<_>>().join(",")
}

fn json_layer<S, W>(writer: W) -> impl tracing_subscriber::Layer<S>
where
    S: tracing::Subscriber + for<'a> LookupSpan<'a>,
    W: for<'a> MakeWriter<'a> + Send + Sync + 'static,
{
    fmt::layer().json().flatten_event(true).with_writer(writer)
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use super::*;

    #[derive(Clone, Default)]
    struct Lines(Arc<Mutex<Vec<u8>>>);

    impl Write for Lines {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().unwrap().extend_from_slice(bytes);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn logged(filter: &str, json: bool) -> String {
        let lines = Lines::default();
        let writer = lines.clone();
        let subscriber = subscriber(filter, json, false, move || writer.clone()).unwrap();
        tracing::subscriber::with_default(subscriber, || {
            tracing::info!(shard = 7, "leader changed");
            tracing::debug!("not selected");
        });
        let bytes = lines.0.lock().unwrap().clone();
        String::from_utf8(bytes).unwrap()
    }

    #[test]
    fn json_lines_have_their_fields_at_the_top_level() {
        let text = logged("info", true);
        let line: serde_json::Value = serde_json::from_str(text.trim()).unwrap();
        assert_eq!(line["message"], "leader changed");
        assert_eq!(line["shard"], 7);
        assert_eq!(line["level"], "INFO");
    }

    #[test]
    fn the_filter_selects_log_lines() {
        assert!(logged("info", false).contains("leader changed shard=7"));
        assert_eq!(logged("error", false), "");
        assert!(logged("error,quorate::telemetry=debug", false).contains("not selected"));
        assert!(logged("error,quorate::base::telemetry=debug", false).contains("not selected"));
        assert_eq!(logged("error,quorate::raft=debug", false), "");
        assert!(subscriber("info,=nonsense=", false, false, io::stderr).is_err());
    }
}
