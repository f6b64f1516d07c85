//! From the text of a cluster.conf to plans: its reading, cases that hurt people, and random configurations.
#![allow(clippy::unwrap_used)]

mod attributes;
mod cases;
mod oracle;
mod properties;
mod reading;
