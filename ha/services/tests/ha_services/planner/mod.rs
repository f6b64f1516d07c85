//! Tests from cluster.conf text to plans: parsing, scenarios that commonly cause trouble, and random configurations.
#![allow(clippy::unwrap_used)]

mod attributes;
mod cases;
mod oracle;
mod parsing;
mod properties;
mod rules;
