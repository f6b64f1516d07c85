//! Tests the web server against a mock node that consists only of a control socket. See plinth/tests/node/web.rs for tests with
//! real daemons.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, clippy::unwrap_used)]

mod authentication;
mod browser;
mod cluster;
mod migration;
mod mock_state;
mod polling;
mod rig;
mod tls_client;
mod users;
