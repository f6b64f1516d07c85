//! Fetches the pools' frames that other nodes have recorded.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use tokio::time::{sleep, timeout};

use crate::history::{FrameBatch, FrameRequest, pool_client};
use crate::peer_channel::SyncRequest;
use crate::peers::Peers;
use crate::run_blocking;
use crate::status_cache::StatusCache;

const FETCH_INTERVAL: Duration = Duration::from_secs(15);
const FETCH_TIMEOUT: Duration = Duration::from_secs(20);

/// Fetches the frames of a pool that `node` has and this node lacks.
async fn fetch(cache: &Arc<StatusCache>, peers: &Peers, node: &str, pool: &str) -> Result<()> {
    loop {
        let worker_cache = Arc::clone(cache);
        let name = pool.to_owned();
        let request = run_blocking(move || Ok(FrameRequest::new(&worker_cache.history, name)?)).await?;
        let batch: FrameBatch =
            timeout(FETCH_TIMEOUT, peers.request_node(node, &SyncRequest::Frames(request))).await??;

        let worker_cache = Arc::clone(cache);
        let name = pool.to_owned();
        let has_more = batch.has_more;
        let has_progressed = run_blocking(move || Ok(worker_cache.history.import(&name, batch)?)).await?;
        if !has_more || !has_progressed {
            return Ok(());
        }
    }
}

/// Keeps a copy of the history of each pool that fails over, so that it outlives the node that recorded it.
pub async fn replicate(cache: Arc<StatusCache>, peers: Arc<Peers>) {
    loop {
        sleep(FETCH_INTERVAL).await;
        let Some(nodes) = peers.other_nodes().await.filter(|nodes| !nodes.is_empty()) else { continue };
        let client = pool_client(&cache.options.root);
        let Ok(pools) = run_blocking(move || Ok(client.definitions()?)).await else { continue };

        for node in &nodes {
            for pool in pools.iter().filter(|pool| pool.kind.is_clustered()) {
                if let Err(error) = fetch(&cache, &peers, node, &pool.name).await {
                    tracing::debug!(node, error = %format_args!("{error:#}"), "cannot fetch a pool's history");
                    break;
                }
            }
        }
    }
}
