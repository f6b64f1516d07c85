//! The integration tests of ha/lvs/paths, with one module for each part.

mod bpf;
mod kernel;
mod trap;
