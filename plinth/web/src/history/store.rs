//! The frames on disk: one file `POOL/STEP-START` for each. Only the pools' totals are held in memory.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use base::SharedSort;
use runtime::state;

use super::frame::{Frame, FrameKey, PoolTotals, TIERS, Tier};

/// An interval is summed this long after its end, when its last frame has arrived from the serving node.
const ROLL_UP_DELAY_S: u64 = 60;

type PoolIndex = BTreeMap<FrameKey, PoolTotals>;

pub struct FrameStore {
    directory: PathBuf,
    pools: BTreeMap<String, PoolIndex>,
}

fn parse_key(path: &Path) -> Option<FrameKey> {
    let (step, start) = path.file_name()?.to_str()?.split_once('-')?;
    Some(FrameKey { step_s: step.parse().ok()?, start_s: start.parse().ok()? })
}

/// Reads a frame. It may have been evicted or damaged, which leaves a gap in the graphs.
pub fn read_frame(path: &Path) -> Option<Frame> {
    state::read(path).unwrap_or_else(|error| {
        tracing::warn!(%error, "skipping a part of a pool's history");
        None
    })
}

fn load_pool(directory: &Path) -> io::Result<PoolIndex> {
    let mut index = PoolIndex::new();
    for entry in std::fs::read_dir(directory)? {
        let path = entry?.path();
        match parse_key(&path).and_then(|key| Some((key, read_frame(&path)?.pool))) {
            Some((key, totals)) => drop(index.insert(key, totals)),
            // Nothing else would ever evict a damaged or half-written file.
            None => std::fs::remove_file(&path)?,
        }
    }
    Ok(index)
}

fn tier_frames(index: &PoolIndex, step_s: u64, from_s: u64, until_s: u64) -> Vec<(FrameKey, &PoolTotals)> {
    let range = FrameKey { step_s, start_s: from_s }..FrameKey { step_s, start_s: until_s.max(from_s) };
    index.range(range).map(|(key, totals)| (*key, totals)).collect()
}

impl FrameStore {
    pub fn open(directory: PathBuf) -> io::Result<FrameStore> {
        let mut pools = BTreeMap::new();
        let entries = match std::fs::read_dir(&directory) {
            Err(e) if e.kind() == ErrorKind::NotFound => Vec::new(),
            entries => entries?.collect::<io::Result<_>>()?,
        };

        for entry in entries.into_iter().filter(|entry| entry.path().is_dir()) {
            pools.insert(entry.file_name().to_string_lossy().into_owned(), load_pool(&entry.path())?);
        }
        Ok(FrameStore { directory, pools })
    }

    pub fn path(&self, pool: &str, key: FrameKey) -> PathBuf {
        self.directory.join(pool).join(format!("{}-{}", key.step_s, key.start_s))
    }

    /// Each frame's interval, and how much of it the frame covers.
    pub fn inventory(&self, pool: &str) -> Vec<(FrameKey, u64)> {
        self.pools.get(pool).into_iter().flatten().map(|(key, totals)| (*key, totals.covered_ms)).collect()
    }

    fn is_improvement(&self, pool: &str, key: FrameKey, covered_ms: u64) -> bool {
        let known = self.pools.get(pool).and_then(|index| index.get(&key));
        known.is_none_or(|known| known.covered_ms < covered_ms)
    }

    /// Stores a frame, unless it is too old or one that covers as much exists. Returns whether it was stored.
    pub fn insert(&mut self, pool: &str, key: FrameKey, frame: Frame, now_s: u64) -> io::Result<bool> {
        if !key.is_retained(now_s) || !self.is_improvement(pool, key, frame.pool.covered_ms) {
            return Ok(false);
        }

        state::write(&self.path(pool, key), &frame, 0o600)?;
        self.pools.entry(pool.to_owned()).or_default().insert(key, frame.pool);
        Ok(true)
    }

    /// Sums finished intervals into the coarser tiers, and deletes what is no longer needed.
    pub fn maintain(&mut self, now_s: u64) -> io::Result<()> {
        for pool in Vec::from_iter(self.pools.keys().cloned()) {
            self.evict(&pool, now_s)?;
            for (fine, coarse) in TIERS.into_iter().zip(&TIERS[1..]) {
                self.roll_up(&pool, fine, *coarse, now_s)?;
            }
        }
        Ok(())
    }

    fn roll_up(&mut self, pool: &str, fine: Tier, coarse: Tier, now_s: u64) -> io::Result<()> {
        let Some(index) = self.pools.get(pool) else { return Ok(()) };
        let all = tier_frames(index, fine.step_s, 0, u64::MAX);
        let mut parents: BTreeSet<FrameKey> = all.iter().map(|(key, _)| coarse.key(key.start_s)).collect();
        parents.retain(|parent| parent.end_s() + ROLL_UP_DELAY_S <= now_s && parent.is_retained(now_s));

        for parent in parents {
            let mut children = tier_frames(&self.pools[pool], fine.step_s, parent.start_s, parent.end_s());
            let uuid = children.last().map(|(_, totals)| totals.uuid.clone());
            children.retain(|(_, totals)| Some(&totals.uuid) == uuid.as_ref());
            if !self.is_improvement(pool, parent, children.iter().map(|(_, totals)| totals.covered_ms).sum())
            {
                continue;
            }

            let mut sum = None;
            for key in Vec::from_iter(children.into_iter().map(|(key, _)| key)) {
                match read_frame(&self.path(pool, key)) {
                    Some(child) => sum.get_or_insert_with(Frame::default).append(child),
                    None => self.remove(pool, key)?,
                }
            }

            if let Some(sum) = sum {
                self.insert(pool, parent, sum, now_s)?;
            }
        }
        Ok(())
    }

    /// Keeps the frames that are nearest to the present. Evicting by age would erase everything while the clock is wrong.
    fn evict(&mut self, pool: &str, now_s: u64) -> io::Result<()> {
        for tier in TIERS {
            let frames = tier_frames(&self.pools[pool], tier.step_s, 0, u64::MAX);
            let mut keys = Vec::from_iter(frames.into_iter().map(|(key, _)| key));
            keys.shared_sort_by_key(|key| key.start_s.abs_diff(now_s));

            for key in keys.into_iter().skip(tier.frames_max()) {
                self.remove(pool, key)?;
            }
        }
        Ok(())
    }

    fn remove(&mut self, pool: &str, key: FrameKey) -> io::Result<()> {
        match std::fs::remove_file(self.path(pool, key)) {
            Err(e) if e.kind() != ErrorKind::NotFound => return Err(e),
            _ => {}
        }

        if let Some(index) = self.pools.get_mut(pool) {
            index.remove(&key);
        }
        Ok(())
    }

    /// Deletes the history of the pools that no longer exist, once all of it is too old to be shown.
    pub fn forget_deleted(&mut self, existing: &[String], now_s: u64) -> io::Result<()> {
        let is_obsolete = |(pool, index): &(&String, &PoolIndex)| {
            !existing.contains(pool) && !index.keys().any(|key| key.is_retained(now_s))
        };

        for pool in Vec::from_iter(self.pools.iter().filter(is_obsolete).map(|(pool, _)| pool.clone())) {
            self.pools.remove(&pool);
            std::fs::remove_dir_all(self.directory.join(pool))?;
        }
        Ok(())
    }

    /// The frames of `tier` since `from_s`, followed by the finer frames that are not summed yet.
    pub fn select(&self, pool: &str, tier: Tier, from_s: u64, now_s: u64) -> Vec<(FrameKey, PoolTotals)> {
        let Some(index) = self.pools.get(pool) else { return Vec::new() };
        let mut selected: Vec<(FrameKey, PoolTotals)> = Vec::new();

        for finer in TIERS.iter().rev().filter(|finer| finer.step_s <= tier.step_s) {
            let next_s = selected.last().map_or(finer.key(from_s).start_s, |(key, _)| key.end_s());
            let frames = tier_frames(index, finer.step_s, next_s, now_s + 1);
            selected.extend(frames.into_iter().map(|(key, totals)| (key, totals.clone())));
        }

        let uuid = selected.last().map(|(_, totals)| totals.uuid.clone());
        selected.retain(|(_, totals)| Some(&totals.uuid) == uuid.as_ref());
        selected
    }
}
