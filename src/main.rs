//! The program: parses the command line, runs the command and returns its exit code.

use std::ffi::OsString;
use std::io::Write;
use std::process::ExitCode;
use std::sync::Arc;

use quorate::cli;
use quorate::cli::arguments;
use quorate::commands::common::environment::Environment;
use quorate::commands::common::failure::EXIT_ERROR;
use quorate::telemetry::log;
use quorate::wire::channel::GrpcChannel;
use tikv_jemallocator::Jemalloc;

/// The engine constantly allocates and frees pages of many sizes, on all threads. In a growing cluster, the
/// allocator of the C library takes 17 % of a node's processor time, as measured with `perf`.
/// This allocator is faster, and it returns memory to the system after a burst of requests.
#[global_allocator]
static ALLOCATOR: Jemalloc = Jemalloc;

fn main() -> ExitCode {
    cli::host_names::use_built_in_sources();
    let typed: Vec<OsString> = std::env::args_os().collect();
    let cli = match cli::parse(typed.clone()) {
        Ok(cli) => cli,
        Err(error) => {
            // Standard error may be closed. There is no other output for the error.
            let _ = match error.use_stderr() && arguments::wants_json(&typed) {
                true => writeln!(std::io::stderr(), "{}", cli::usage_failure(&error).to_json()),
                false => error.print(),
            };
            return ExitCode::from(cli::usage_exit_code(&error));
        }
    };
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    let runtime = match runtime {
        Ok(runtime) => runtime,
        Err(error) => {
            eprintln!("error: cannot start the runtime: {error}");
            return ExitCode::from(EXIT_ERROR);
        }
    };
    // Commands that connect to nodes report a wrong name or a damaged token.
    let tls = cli.global.tls().unwrap_or_default();
    let token = cli.global.access_token().unwrap_or_default();
    let environment = Environment::of_process(move || {
        Arc::new(match (&tls, &token) {
            (None, _) => GrpcChannel::of_client(),
            (Some(tls), None) => GrpcChannel::of_client_with_tls(tls.clone()),
            (Some(tls), Some(token)) => GrpcChannel::with_token(tls.clone(), token.shared.clone()),
        })
    });
    let result = runtime.block_on(cli::run(cli, environment));
    log::flush();
    // Does not wait for a thread that still reads standard input.
    runtime.shutdown_background();
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => ExitCode::from(failure.exit_code),
    }
}
