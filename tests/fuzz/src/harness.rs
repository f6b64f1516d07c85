//! The program that libFuzzer drives. The runner builds it with coverage flags and selects the fuzz target through
//! `PLINTH_FUZZ_TARGET`.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "this program reads its environment and files"
)]
#![no_main]

use std::sync::OnceLock;

use fuzz::FuzzTarget;

static TARGET: OnceLock<FuzzTarget> = OnceLock::new();

fn selected_target() -> FuzzTarget {
    let name = std::env::var("PLINTH_FUZZ_TARGET").unwrap_or_default();
    match fuzz::target(&name) {
        Some(target) => target,
        None => panic!("PLINTH_FUZZ_TARGET={name:?} is not a target"),
    }
}

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    (TARGET.get_or_init(selected_target).run)(input);
});
