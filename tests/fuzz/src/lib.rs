//! Fuzz targets for every parser of data from the kernel, the network, a disk or a user's file.
//!
//! | part | purpose |
//! |---|---|
//! | [`targets`] | one small file per target, with a function that takes bytes and panics if it finds a bug |
//! | `corpus/TARGET/` | a few seed inputs, replayed by `cargo test -p plinth-fuzz` with simple mutations |
//! | `src/main.rs` | the runner: `cargo run -p plinth-fuzz -- --target pdu --seconds 60` |
//! | `src/harness.rs` | the program that libFuzzer drives, built only by the runner |
//!
//! The runner needs neither a nightly toolchain nor cargo-fuzz, because LLVM's coverage pass is a stable code generation option
//! and libFuzzer is available as a crate. libFuzzer is written in C++, so a C++ compiler is required.
//!
//! To add a target, add a file in `src/targets/` and an entry in [`TARGETS`].

pub mod targets;

use std::path::{Path, PathBuf};

pub use targets::TARGETS;

/// A fuzz target.
#[derive(Clone, Copy)]
pub struct FuzzTarget {
    /// The name used on the command line and in `corpus/`.
    pub name: &'static str,
    /// A description of the fuzzed input.
    pub description: &'static str,
    /// The maximum input size, in bytes.
    pub input_bytes_max: usize,
    /// Runs one input. A panic is a finding.
    pub run: fn(&[u8]),
}

/// Looks up a target by name, including [`targets::SELF_CHECK`].
pub fn target(name: &str) -> Option<FuzzTarget> {
    TARGETS.iter().chain([&targets::SELF_CHECK]).find(|target| target.name == name).copied()
}

/// Returns this crate's directory in the source tree.
pub fn crate_directory() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// Returns the directory of the seed inputs of `target`.
pub fn seeds(target: &str) -> PathBuf {
    crate_directory().join("corpus").join(target)
}
