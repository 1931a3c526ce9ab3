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

/// Modules that have moved, with their former and present paths. Filters may still have the former ones.
const MOVED: [(&str, &str); 20] = [
    ("quorate_server::grpc", "quorate_server::ports"),
    ("quorate_server::grpc", "quorate_server::ports::grpc"),
    ("quorate_server::grpc::etcd::pages", "quorate_server::ports::etcd_json"),
    ("quorate_server::grpc::etcd::json", "quorate_server::ports::etcd_json::translation"),
    ("quorate_server::start::readiness_driver", "quorate_server::readiness::driver"),
    ("quorate_server::start::startup_driver", "quorate_server::readiness::startup_driver"),
    ("quorate_server::readiness_driver", "quorate_server::readiness::driver"),
    ("quorate_server::startup_driver", "quorate_server::readiness::startup_driver"),
    ("quorate_server::slow_requests", "quorate_server::diagnostics::slow_requests"),
    ("quorate_server::start::history_driver", "quorate_server::ports::monitoring::history_driver"),
    ("quorate_server::history_driver", "quorate_server::ports::monitoring::history_driver"),
    ("quorate_server::http", "quorate_server::ports::monitoring"),
    ("quorate_cluster::node::cluster", "quorate_cluster::node::members"),
    ("quorate_cluster::node::cluster::members", "quorate_cluster::node::members::member_list"),
    ("quorate_api::wire::appends", "quorate_api::wire::node_streams::appends"),
    ("quorate_api::wire::forwards", "quorate_api::wire::node_streams::forwards"),
    ("quorate_api::wire::snapshots", "quorate_api::wire::node_streams::snapshots"),
    ("quorate_api::wire::outbox", "quorate_api::wire::streams::outbox"),
    ("quorate_api::wire::exchange", "quorate_api::wire::streams::exchange"),
    ("quorate_api::wire::tls::outside", "quorate_api::wire::http_client"),
];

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
        .parse(with_moved_modules(&with_packages(filter)))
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

/// Repeats each directive for the modules that it covered before they moved. Of two directives with one path the later
/// counts, so the repetitions come first, and those of longer paths last among them.
fn with_moved_modules(filter: &str) -> String {
    let mut directives: Vec<(&str, &str)> =
        filter.split(',').map(|it| it.split_at(it.find(['[', '=']).unwrap_or(it.len()))).collect();
    directives.sort_by_key(|(path, _)| path.len());
    let mut repeated = String::new();
    for (path, rest) in directives {
        for (former, present) in MOVED {
            if let Some(inner) = path.strip_prefix(former) {
                repeated += &format!("{present}{inner}{rest},");
            } else if former.starts_with(path) && !present.starts_with(path) {
                repeated += &format!("{present}{rest},");
            }
        }
    }
    repeated + filter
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
    fn former_paths_select_modules_that_have_moved() {
        let selects = |filter: &str| {
            let subscriber = subscriber(filter, false, false, io::sink).unwrap();
            tracing::subscriber::with_default(subscriber, || {
                [
                    tracing::enabled!(target: "quorate_server::ports::grpc::kv", tracing::Level::DEBUG),
                    tracing::enabled!(target: "quorate_server::ports::http_api", tracing::Level::DEBUG),
                    tracing::enabled!(target: "quorate_server::readiness::driver", tracing::Level::DEBUG),
                ]
            })
        };
        assert_eq!(selects("info"), [false, false, false]);
        assert_eq!(selects("info,quorate::server::grpc=debug"), [true, true, false]);
        assert_eq!(selects("quorate_server::grpc::kv=info,quorate_server::grpc=debug"), [false, true, false]);
        assert_eq!(selects("info,quorate::server::start=debug"), [false, false, true]);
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
