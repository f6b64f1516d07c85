//! The integration tests of common/remote, with one module for each part.

mod named;
mod nbd;
