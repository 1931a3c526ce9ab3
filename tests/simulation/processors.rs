//! The processors that simulated nodes report. Their work takes no time, so their use follows a schedule.

use quorate::server::start::assembly::Assembly;
use quorate::telemetry::processors::Measurement;
use quorate::types::report::ProcessorUse;
use tokio::time::Instant;

const PHASE_S: u64 = 5;

/// Nodes have two sizes, and are busy in two of three phases. The fifth one measures nothing.
pub fn make_busy_at_times(assembly: &mut Assembly) {
    let number = assembly.member.id.0;
    if number == 5 {
        return;
    }

    let began = Instant::now();
    let millicores = if number % 4 == 2 { 200 } else { 400 };
    assembly.processors = Box::new(move || {
        let is_free = (began.elapsed().as_secs() / PHASE_S + number).is_multiple_of(3);
        let busy_percent = if is_free { 20 } else { 85 };
        let processors = ProcessorUse {
            allowed_millicores: millicores,
            available_millicores: millicores,
            own_millicores: millicores * busy_percent / 100,
        };
        Some(Measurement { busy_percent, processors })
    });
}
