//! Tests of what the packages contain.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, clippy::unwrap_used)]

mod manuals;
mod proxmox;
mod replaced_packages;
