//! The data of all graphs: an hour of live samples for the host's objects, and a week of frames for pools and their volumes.
//!
//! The node that serves a pool writes one frame for it every 30 s, however many volumes it has. Each node sums the frames into coarser
//! ones, and fetches those that it lacks from the others. A pool has a fixed number of frames, and an idle volume takes no space.

mod columns;
mod frame;
mod live;
mod recorder;
mod store;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Mutex;

use base::{Root, lock};
pub use columns::{BALANCER, FILE_SYSTEM, POOL, REPLICA, TARGET};
use columns::{IO_COLUMNS, POOL_COLUMNS};
use frame::{Frame, FrameKey, TIERS};
pub use live::{LiveSamples, TimeSeries};
use pool_api::PoolClient;
use pool_catalog::Role;
use pool_catalog::api::{Caller, Credential};
pub use recorder::record_pools;
use serde::{Deserialize, Serialize};
use store::{FrameStore, read_frame};

use crate::now_ms;

/// The longest period that has history.
pub const SECONDS_MAX: u64 = TIERS[TIERS.len() - 1].span_s;
/// A batch ends after this many counters of volumes, which keeps it far below the peer channel's limit.
const BATCH_ROWS_MAX: usize = 10_000;

/// A client that only reads, and does not wait for failovers.
pub fn pool_client(root: &Root) -> PoolClient {
    let caller = Caller { name: "web UI".into(), credential: Credential::Role(Role::Viewer) };
    PoolClient::new(root, caller).without_retries()
}

/// Asks another node for the frames that the sender lacks.
#[derive(Serialize, Deserialize)]
pub struct FrameRequest {
    pool: String,
    now_s: u64,
    /// The sender's frames, and how much each covers.
    inventory: Vec<(FrameKey, u64)>,
}

impl FrameRequest {
    pub fn new(history: &HistoryStore, pool: String) -> io::Result<FrameRequest> {
        let inventory = history.with_store(|store| Ok(store.inventory(&pool)))?;
        Ok(FrameRequest { pool, now_s: now_ms() / 1000, inventory })
    }
}

#[derive(Default, Serialize, Deserialize)]
pub struct FrameBatch {
    frames: Vec<(FrameKey, Frame)>,
    pub has_more: bool,
}

/// The points of one graph. See [`crate::api::TrafficSeries`].
pub struct Graph {
    pub step_ms: u64,
    pub columns: Vec<String>,
    pub points: Vec<Vec<Option<f64>>>,
}

/// This node's history. The methods block.
pub struct HistoryStore {
    pub live: Mutex<LiveSamples>,
    directory: PathBuf,
    /// Opened at its first use, so that the daemon's start does not wait for it.
    store: Mutex<Option<FrameStore>>,
    /// Held while a volume's frames are read, which limits such requests to one CPU.
    scanning: Mutex<()>,
    problem: Mutex<Option<String>>,
}

impl HistoryStore {
    pub fn new(directory: PathBuf) -> HistoryStore {
        HistoryStore {
            live: Mutex::default(),
            directory,
            store: Mutex::default(),
            scanning: Mutex::default(),
            problem: Mutex::default(),
        }
    }

    fn with_store<T>(&self, work: impl FnOnce(&mut FrameStore) -> io::Result<T>) -> io::Result<T> {
        match &mut *lock(&self.store) {
            Some(store) => work(store),
            closed => work(closed.insert(FrameStore::open(self.directory.clone())?)),
        }
    }

    /// Why nothing is being recorded.
    pub fn problem(&self) -> Option<String> {
        lock(&self.problem).clone()
    }

    fn set_problem(&self, error: Option<io::Error>) {
        let problem =
            error.map(|e| format!("cannot record the pools' graphs in {}: {e}", self.directory.display()));
        let mut known = lock(&self.problem);
        if let Some(problem) = problem.as_ref().filter(|_| known.is_none()) {
            tracing::warn!("web: {problem}");
        }
        *known = problem;
    }

    /// Serves another node's request, coarse and recent frames first.
    pub fn export(&self, FrameRequest { pool, now_s, inventory }: FrameRequest) -> io::Result<FrameBatch> {
        let known = BTreeMap::from_iter(inventory);
        let is_wanted = |(key, covered_ms): &(FrameKey, u64)| {
            key.is_retained(now_s) && known.get(key).is_none_or(|known_ms| known_ms < covered_ms)
        };
        let wanted: Vec<(FrameKey, PathBuf)> = self.with_store(|store| {
            let keys = store.inventory(&pool).into_iter().rev().filter(is_wanted);
            Ok(keys.map(|(key, _)| (key, store.path(&pool, key))).collect())
        })?;

        let mut batch = FrameBatch::default();
        let mut rows = 0;
        for (key, path) in wanted {
            if rows >= BATCH_ROWS_MAX {
                batch.has_more = true;
                break;
            }

            if let Some(frame) = read_frame(&path) {
                rows += 1 + frame.volumes.len();
                batch.frames.push((key, frame));
            }
        }
        Ok(batch)
    }

    /// Stores another node's frames, and returns whether any was new.
    pub fn import(&self, pool: &str, batch: FrameBatch) -> io::Result<bool> {
        let mut has_progressed = false;
        for (key, frame) in batch.frames {
            has_progressed |= self.with_store(|store| store.insert(pool, key, frame, now_ms() / 1000))?;
        }
        Ok(has_progressed)
    }

    /// The last `seconds` of a pool, or of its volume with this WWN.
    pub fn graph(&self, pool: &str, wwn: Option<&str>, seconds: u64, now_s: u64) -> io::Result<Graph> {
        let tier = TIERS.into_iter().find(|tier| seconds <= tier.span_s).unwrap_or(TIERS[TIERS.len() - 1]);
        let _scanning = wwn.map(|_| lock(&self.scanning));
        let frames: Vec<_> = self.with_store(|store| {
            let selected = store.select(pool, tier, now_s.saturating_sub(seconds), now_s);
            Ok(selected.into_iter().map(|(key, totals)| (key, totals, store.path(pool, key))).collect())
        })?;

        let columns = if wwn.is_some() { IO_COLUMNS } else { &POOL_COLUMNS };
        let point = |at_s: u64, covered_ms: u64, values: &[u64]| {
            let value = |index: usize| values.get(index).copied();
            columns::point(columns, at_s * 1000, covered_ms, value, value)
        };

        let mut points = Vec::new();
        let mut previous_end_s = None;
        for (key, totals, path) in frames {
            if let Some(gap_s) = previous_end_s.replace(key.end_s()).filter(|end_s| *end_s < key.start_s) {
                points.push(point(gap_s + 1, 0, &[]));
            }

            let (covered_ms, values) = match wwn {
                None => {
                    (totals.covered_ms, [&totals.io.0[..], &[totals.used_bytes, totals.size_bytes]].concat())
                }
                Some(wwn) => read_frame(&path).map_or((0, Vec::new()), |frame| {
                    (frame.pool.covered_ms, frame.volumes.get(wwn).copied().unwrap_or_default().0.into())
                }),
            };
            points.push(point(key.end_s().min(now_s), covered_ms, &values));
        }

        let columns = columns.iter().map(|&column| column.to_owned()).collect();
        Ok(Graph { step_ms: tier.step_s * 1000, columns, points })
    }
}
