//! Samples the pools that this node serves, and fetches the other nodes' samples.

use std::collections::BTreeMap;
use std::io;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use pool_catalog::PoolResult;
use pool_catalog::api::{PoolActivity, PoolUsage, typed};
use pool_client::PoolClient;
use pool_client::operations::ListUsage;
use task::Worker;
use tokio::time::{sleep, timeout};

use super::frame::{Frame, FrameKey, PoolTotals, TIERS};
use super::{FrameBatch, FrameRequest, pool_client};
use crate::peer_channel::SyncRequest;
use crate::peers::Peers;
use crate::status_cache::StatusCache;
use crate::{now_ms, run_blocking};

/// How often the recorder looks for a finished interval, and for a pool that has arrived on this node.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// After a longer pause, the difference between two readings says too little about one interval.
const READING_AGE_MAX: Duration = Duration::from_secs(2 * TIERS[0].step_s);
const FETCH_INTERVAL: Duration = Duration::from_secs(15);
const FETCH_TIMEOUT: Duration = Duration::from_secs(20);

/// A pool's counters at the start of an interval.
struct Reading {
    key: FrameKey,
    taken_at: Instant,
    uuid: String,
    activity: PoolActivity,
}

/// Reads a pool's counters, and returns the frame since the previous reading. Without one, the frame has only the capacity.
fn sample(
    client: &PoolClient,
    pool: &str,
    usage: &PoolUsage,
    previous: Option<Reading>,
    key: FrameKey,
) -> PoolResult<(Reading, FrameKey, Frame)> {
    let uuid = client.send(pool, typed::Pool)?.uuid;
    let activity = client.send(pool, typed::Activity)?;
    let reading = Reading { key, taken_at: Instant::now(), uuid: uuid.clone(), activity };

    let totals = PoolTotals {
        uuid,
        used_bytes: usage.used_bytes,
        size_bytes: usage.size_bytes,
        ..PoolTotals::default()
    };
    let mut frame = Frame { pool: totals, ..Frame::default() };
    let previous = previous.filter(|previous| {
        previous.uuid == reading.uuid
            && previous.activity.node == reading.activity.node
            && previous.taken_at.elapsed() < READING_AGE_MAX
    });
    let Some(previous) = previous else { return Ok((reading, key, frame)) };

    frame.pool.covered_ms = (reading.taken_at - previous.taken_at).as_millis() as u64;
    frame.add_activity(&previous.activity, &reading.activity);
    Ok((reading, previous.key, frame))
}

struct Recorder {
    cache: Arc<StatusCache>,
    client: PoolClient,
    readings: BTreeMap<String, Reading>,
    /// The interval in which the store was last maintained.
    maintained: Option<FrameKey>,
}

impl Recorder {
    fn check(&mut self) {
        // A pool that does not reply is reported by the node's status, and leaves a gap here.
        let served = self.client.call::<ListUsage>(&()).unwrap_or_default();
        self.readings.retain(|pool, _| served.iter().any(|(name, _)| name == pool));

        let now_s = now_ms() / 1000;
        let key = TIERS[0].key(now_s);
        let mut frames = Vec::new();
        for (pool, usage) in served {
            if self.readings.get(&pool).is_some_and(|reading| reading.key == key) {
                continue;
            }

            if let Ok((reading, key, frame)) =
                sample(&self.client, &pool, &usage, self.readings.remove(&pool), key)
            {
                self.readings.insert(pool.clone(), reading);
                frames.push((pool, key, frame));
            }
        }

        if frames.is_empty() && self.maintained == Some(key) {
            return;
        }

        self.maintained = Some(key);
        let existing = self.client.scope(None);
        let stored = self.cache.pool_history.with_store(|store| {
            // Evicting comes first, because it makes space on a full disk.
            let maintained = store.maintain(now_s);
            for (pool, key, frame) in frames {
                store.insert(&pool, key, frame, now_s)?;
            }

            maintained?;
            existing.map_or(Ok(()), |existing| store.forget_deleted(&existing, now_s))
        });
        self.cache.pool_history.set_problem(stored.err());
    }
}

/// Records the pools until the worker is dropped.
pub fn start(cache: Arc<StatusCache>) -> io::Result<Worker> {
    let client = pool_client(&cache.options.root);
    let mut recorder = Recorder { cache, client, readings: BTreeMap::new(), maintained: None };

    Worker::every("web-history", CHECK_INTERVAL, move || {
        service::panics::isolate_thread();
        recorder.check();
        ControlFlow::Continue(())
    })
}

/// Fetches the frames of a pool that `node` has and this node lacks.
async fn fetch(cache: &Arc<StatusCache>, peers: &Peers, node: &str, pool: &str) -> Result<()> {
    loop {
        let worker_cache = Arc::clone(cache);
        let name = pool.to_owned();
        let request = run_blocking(move || Ok(FrameRequest::new(&worker_cache.pool_history, name)?)).await?;
        let batch: FrameBatch =
            timeout(FETCH_TIMEOUT, peers.request_node(node, &SyncRequest::Frames(request))).await??;

        let worker_cache = Arc::clone(cache);
        let name = pool.to_owned();
        let has_more = batch.has_more;
        let has_progressed =
            run_blocking(move || Ok(worker_cache.pool_history.import(&name, batch)?)).await?;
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
