//! The reactor on a real io_uring, with real sockets and files.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, clippy::unwrap_used)]

mod fast_path;
mod reactor_thread;
mod ring;
