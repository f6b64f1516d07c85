//! The process in which a pool's node imports or moves a volume. An error of the kind `Unavailable` makes the node try again.

use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex};

use anyhow::Result;
use base::{Root, lock};
use pool_api::PoolClient;
use pool_api::worker_link::{self, WorkerReport, WorkerTask};
use pool_catalog::{ErrorKind, PoolResult};
use serde::de::DeserializeOwned;

use crate::connection::shell_caller;

/// The connection to the node, which any thread may use.
pub struct NodeLink {
    socket: UnixStream,
    receiving: Mutex<()>,
    sending: Mutex<()>,
}

impl NodeLink {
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

/// Performs the task on standard input until it is complete or interrupted.
pub fn run(root: &Root) -> Result<PoolResult> {
    let socket = io::stdin().as_fd().try_clone_to_owned()?.into();
    let link = Arc::new(NodeLink { socket, receiving: Mutex::default(), sending: Mutex::default() });
    let client = PoolClient::new(root, shell_caller(|_| None));

    Ok(match link.receive()? {
        WorkerTask::ImportV1 { pool, volume, import } => {
            crate::image::worker::run(&client, &link, &pool, &volume, &import)
        }
        WorkerTask::MoveV1 { pool, volume, ticket } => {
            crate::moves::worker::run(&client.without_retries(), &link, &pool, &volume, ticket)
        }
    })
}
