//! Samples the pools that this node serves.

use std::collections::BTreeMap;
use std::io;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base::Root;
use pool_api::PoolClient;
use pool_api::operations::ListUsage;
use pool_catalog::PoolResult;
use pool_catalog::api::{PoolActivity, PoolUsage, typed};
use runtime::service;
use runtime::task::Worker;

use super::frame::{Frame, FrameKey, PoolTotals, TIERS};
use super::{HistoryStore, pool_client};
use crate::now_ms;

/// How often the recorder looks for a finished interval, and for a pool that has arrived on this node.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// After a longer pause, the difference between two readings says too little about one interval.
const READING_AGE_MAX: Duration = Duration::from_secs(2 * TIERS[0].step_s);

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
    history: Arc<HistoryStore>,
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
        let stored = self.history.with_store(|store| {
            // Evicting comes first, because it makes space on a full disk.
            let maintained = store.maintain(now_s);
            for (pool, key, frame) in frames {
                store.insert(&pool, key, frame, now_s)?;
            }

            maintained?;
            existing.map_or(Ok(()), |existing| store.forget_deleted(&existing, now_s))
        });
        self.history.set_problem(stored.err());
    }
}

/// Records the pools until the worker is dropped.
pub fn record_pools(root: &Root, history: Arc<HistoryStore>) -> io::Result<Worker> {
    let mut recorder =
        Recorder { history, client: pool_client(root), readings: BTreeMap::new(), maintained: None };

    Worker::every("web-history", CHECK_INTERVAL, move || {
        service::panics::isolate_thread();
        recorder.check();
        ControlFlow::Continue(())
    })
}
