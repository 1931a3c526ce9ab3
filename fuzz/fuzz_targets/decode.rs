//! Runs one decoder on the fuzzer's input.
//!
//! `QUORATE_DECODER` selects the decoder by the name of its folder in the corpus. `fuzz/run` runs all
//! decoders.

#![no_main]

use std::sync::LazyLock;

use libfuzzer_sys::fuzz_target;
use quorate::cli::decoders;
use quorate::cli::decoders::Decoder;

static DECODER: LazyLock<Decoder> = LazyLock::new(|| {
    let wanted = std::env::var("QUORATE_DECODER").unwrap_or_default();
    let found = decoders::DECODERS.iter().find(|decoder| decoder.name.replace(' ', "_") == wanted);
    *found.unwrap_or_else(|| panic!("unknown decoder in QUORATE_DECODER: {wanted:?}"))
});

fuzz_target!(|bytes: &[u8]| {
    (DECODER.read)(bytes);
});
