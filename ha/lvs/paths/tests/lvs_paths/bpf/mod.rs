//! Tests of the BPF programs in the kernel. They need root, `ip` and `ethtool`.

#![allow(clippy::disallowed_methods, clippy::disallowed_types, clippy::unwrap_used)]

mod assembler;
mod differential;
mod hosts;
mod plane;
mod traffic;
