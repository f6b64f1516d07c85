//! HTTP outside the web UI: the client for webhooks and the REST API, and the Prometheus endpoint.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

pub mod client;
pub mod metrics;
