//! `plinth backup` and `plinth restore`.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]
