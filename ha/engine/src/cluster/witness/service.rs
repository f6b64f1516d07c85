//! Runs the server for the clusters whose keys this host has.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use base::Root;

use super::{Admission, KEYS_DIR, PORT, STATE_DIR, Server, read_keys};

/// The server could not be started.
#[derive(Debug, thiserror::Error)]
#[error(
    "cannot listen on {}: {error}; use `plinthd --witness ADDRESS:PORT` to choose another address",
    address.map_or_else(|| format!("TCP port {PORT}"), |address| format!("TCP {address}"))
)]
pub struct ListenError {
    address: Option<SocketAddr>,
    error: io::Error,
}

/// The witness and storage fencing service of a host.
#[derive(Default)]
pub struct WitnessService {
    server: Option<Server>,
    problems: Vec<String>,
}

impl WitnessService {
    /// Starts the server unless it is running. Without an `address`, it listens on all of the host's addresses.
    pub fn start(
        &mut self,
        root: &Root,
        address: Option<SocketAddr>,
        admission: &Arc<dyn Admission>,
    ) -> Result<(), ListenError> {
        if self.server.is_some() {
            return Ok(());
        }

        let (keys, problems) = read_keys(root);
        self.set_problems(problems);

        let start =
            |at: SocketAddr| Server::start(at, keys.clone(), Arc::clone(admission), root.join(STATE_DIR));
        let server = address.map_or_else(|| start_on_all_addresses(start), start);
        let server = server.map_err(|error| ListenError { address, error })?;
        let root = root.clone();

        server.set_key_source(move || read_keys(&root).0);
        let names = keys.keys().cloned().collect::<Vec<_>>().join(", ");
        tracing::info!(address = %server.address(), clusters = %names, "witness and fence service listening");
        self.server = Some(server);
        Ok(())
    }

    /// The server, if it is running.
    pub fn server(&self) -> Option<&Server> {
        self.server.as_ref()
    }

    /// The errors from keys that cannot be used.
    pub fn problems(&self) -> &[String] {
        &self.problems
    }

    /// Reads the keys again, if the server is running.
    pub fn reload(&mut self, root: &Root) {
        if self.server.is_none() {
            return;
        }

        let (keys, problems) = read_keys(root);
        self.set_problems(problems);

        if let Some(server) = &self.server {
            let before: Vec<String> = server.status().clusters.into_keys().collect();
            if let Some(changes) = describe_changes(&before, &keys.keys().cloned().collect::<Vec<_>>()) {
                tracing::info!(%changes, "witness: the served clusters have changed");
            }

            server.set_keys(keys);
        }
    }

    /// Removes the server. It stops when the result is dropped, which waits for its thread.
    pub fn take_server(&mut self) -> Option<Server> {
        self.server.take()
    }

    /// Replaces the problems, and logs each new one once.
    fn set_problems(&mut self, problems: Vec<String>) {
        for problem in problems.iter().filter(|p| !self.problems.contains(p)) {
            tracing::error!(error = %problem, "witness: cannot use a cluster key");
        }
        self.problems = problems;
    }
}

/// Listens on all of the host's addresses, falling back to IPv4 if IPv6 is unavailable.
fn start_on_all_addresses(start: impl Fn(SocketAddr) -> io::Result<Server>) -> io::Result<Server> {
    start((Ipv6Addr::UNSPECIFIED, PORT).into()).or_else(|e| match e.kind() {
        io::ErrorKind::AddrInUse => Err(e),
        _ => start((Ipv4Addr::UNSPECIFIED, PORT).into()),
    })
}

/// Describes the changes to the set of served clusters.
fn describe_changes(before: &[String], after: &[String]) -> Option<String> {
    let not_in = |all: &[String], other: &[String]| {
        let names: Vec<&str> = all.iter().filter(|name| !other.contains(name)).map(String::as_str).collect();
        (!names.is_empty()).then(|| names.join(", "))
    };

    let added = not_in(after, before).map(|names| format!("now serving {names}"));
    let removed = not_in(before, after).map(|names| {
        format!("no longer serving {names}: without a key in {KEYS_DIR}, a cluster's nodes cannot fence through this host or get its vote")
    });
    let changes: Vec<String> = added.into_iter().chain(removed).collect();

    (!changes.is_empty()).then(|| changes.join("; "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn change_of_served_clusters_is_logged_in_one_line() {
        let names = |all: &[&str]| all.iter().map(|&name| name.to_owned()).collect::<Vec<_>>();
        let changes = |before: &[&str], now: &[&str]| describe_changes(&names(before), &names(now));
        assert_eq!(changes(&["a", "b"], &["a", "b"]), None);
        assert_eq!(changes(&["a"], &["a", "b"]).unwrap(), "now serving b");
        assert!(changes(&["a"], &[]).unwrap().starts_with("no longer serving a:"));
        assert!(changes(&["a"], &["b"]).unwrap().starts_with("now serving b; no longer serving a:"));
    }
}
