//! The connection from the process of an import or a move to its node.

use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::sync::Mutex;

use base::lock;
use pool_api::worker_link::{self, WorkerReport};
use pool_catalog::{ErrorKind, PoolResult};
use serde::de::DeserializeOwned;

/// The connection to the node, which any thread may use.
pub struct NodeLink {
    socket: UnixStream,
    receiving: Mutex<()>,
    sending: Mutex<()>,
}

impl NodeLink {
    pub fn from_standard_input() -> io::Result<NodeLink> {
        let socket = io::stdin().as_fd().try_clone_to_owned()?.into();

        Ok(NodeLink { socket, receiving: Mutex::default(), sending: Mutex::default() })
    }

    pub fn receive<T: DeserializeOwned>(&self) -> io::Result<T> {
        let _turn = lock(&self.receiving);

        worker_link::receive(&self.socket)
    }

    pub fn report(&self, report: &WorkerReport) -> io::Result<()> {
        let _turn = lock(&self.sending);

        worker_link::send(&self.socket, report)
    }

    /// Ends the process from any thread, so that the node starts another one.
    pub fn abort(&self, reason: &str) -> ! {
        let _turn = lock(&self.sending);
        let result: PoolResult = Err(ErrorKind::Unavailable.error(reason));

        // The command's own thread holds the lock of standard output. Without a result, the node tries again too.
        if let Ok(output) = io::stdout().as_fd().try_clone_to_owned() {
            drop(std::fs::File::from(output).write_all(&serde_json::to_vec(&result).unwrap_or_default()));
        }
        std::process::exit(0)
    }
}
