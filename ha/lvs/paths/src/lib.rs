//! The load balancer's three data paths: a BPF program, user space, and the kernel's ip_vs.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

pub mod bpf;
pub mod kernel;
pub mod trap;
