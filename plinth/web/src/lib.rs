//! The page that watches and steers a SAN.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]
