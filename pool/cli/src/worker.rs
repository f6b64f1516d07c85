//! The process in which a pool's node imports or moves a volume. An error of the kind `Unavailable` makes the node try again.

use std::sync::Arc;

use anyhow::Result;
use base::Root;
use pool_api::PoolClient;
use pool_api::worker_link::WorkerTask;
use pool_catalog::PoolResult;

use crate::connection::shell_caller;
use crate::node_link::NodeLink;

/// Performs the task on standard input until it is complete or interrupted.
pub fn run(root: &Root) -> Result<PoolResult> {
    let link = Arc::new(NodeLink::from_standard_input()?);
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
