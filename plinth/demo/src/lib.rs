//! `plinth demo`.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]
