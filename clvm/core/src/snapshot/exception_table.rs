//! The exception table, which maps origin chunks to store chunks, and its on-disk areas.
//!
//! ```text
//!   chunk 0   1        2 ...        n+1   n+2      n+3 ...
//!   header    area 0   n chunks           area 1   n chunks          n = chunk bytes / 16
//! ```
//!
//! An area holds pairs of origin and store chunk numbers, terminated by zeroes. When a reader finds a full area, it continues with the
//! next area. The next area must therefore be on disk before the current area is written as full.

use std::collections::BTreeMap;

use crate::snapshot::CowStoreError;

const EXCEPTION_BYTES: u64 = 16;
/// The highest chunk number of an origin: 2^63 bytes divided by the smallest chunk size.
const CHUNK_MAX: u64 = 1 << 51;

#[derive(Clone, Debug)]
pub(crate) struct ExceptionTable {
    chunk_bytes: u64,
    /// The runs that are contiguous both on the origin and in the store, by first origin chunk.
    runs: BTreeMap<u64, ChunkRun>,
    /// The number of exceptions.
    count: u64,
    /// The first free chunk of the store.
    next_free: u64,
    /// The contents of the area that receives the next exception or, after [`ExceptionTable::load_last_area`], of the full area
    /// before it.
    area: Vec<u8>,
    /// On disk, the area that receives the next exception may hold the remains of a torn write.
    has_stale_entries: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ChunkRun {
    store_chunk: u64,
    len: u64,
}

/// The maximum size of one request that copies chunks.
const REQUEST_BYTES_MAX: u64 = 1 << 20;

/// Chunks that one request can copy, because they are contiguous both on the origin and in the store.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CopyRun {
    pub origin_chunk: u64,
    pub store_chunk: u64,
    pub chunks: u64,
}

impl CopyRun {
    /// Combines pairs of origin and store chunk numbers.
    pub fn combine(pairs: &[(u64, u64)], chunk_bytes: u64) -> Vec<CopyRun> {
        let chunks_max = (REQUEST_BYTES_MAX / chunk_bytes).max(1) as usize;
        let contiguous = pairs.chunk_by(|before, after| (before.0 + 1, before.1 + 1) == *after);

        contiguous
            .flat_map(|pairs| pairs.chunks(chunks_max))
            .map(|run| CopyRun { origin_chunk: run[0].0, store_chunk: run[0].1, chunks: run.len() as u64 })
            .collect()
    }
}

/// Planned exceptions and the writes that they need. None of them has taken effect yet.
#[derive(Debug)]
pub(crate) struct ExceptionPlan {
    /// Pairs of origin and store chunk numbers.
    pub pairs: Vec<(u64, u64)>,
    /// The areas that are written along with the data. Readers cannot reach them until `commit_area` is written.
    pub unlinked_areas: Vec<(u64, Vec<u8>)>,
    /// If the current area has stale entries, a copy of the area without them. This copy must be on stable storage before the commit.
    /// Otherwise, a torn commit could make the stale entries reachable after their store chunks have been reused.
    pub cleared_area: Option<(u64, Vec<u8>)>,
    /// The area whose write commits the plan.
    pub commit_area: (u64, Vec<u8>),
    next_free: u64,
}

impl ExceptionTable {
    pub fn new(chunk_bytes: u64) -> ExceptionTable {
        let area = vec![0; chunk_bytes as usize];
        ExceptionTable {
            chunk_bytes,
            runs: BTreeMap::new(),
            count: 0,
            next_free: 2,
            area,
            has_stale_entries: false,
        }
    }

    fn exceptions_per_area(&self) -> u64 {
        self.chunk_bytes / EXCEPTION_BYTES
    }

    /// Returns the store chunk that holds an area.
    fn area_chunk(&self, area: u64) -> u64 {
        1 + area * (self.exceptions_per_area() + 1)
    }

    /// Returns the byte offset of the next area to load.
    pub fn next_area(&self) -> u64 {
        self.area_chunk(self.count / self.exceptions_per_area()) * self.chunk_bytes
    }

    /// Loads the next area of a store of `chunks` chunks. Returns whether another area follows.
    pub fn load(&mut self, bytes: &[u8], chunks: u64) -> Result<bool, CowStoreError> {
        if bytes.len() != self.area.len() {
            return Err(CowStoreError::Io(block::IoErrorKind::Misaligned.into()));
        }

        self.area.copy_from_slice(bytes);
        for at in 0..self.exceptions_per_area() {
            let (origin_chunk, store_chunk) = read_exception(&self.area, at);
            if store_chunk == 0 {
                // Clear the rest of the area: it may hold the remains of a torn write, which must not reappear.
                let rest = &mut self.area[(at * EXCEPTION_BYTES) as usize..];
                self.has_stale_entries = rest.iter().any(|&byte| byte != 0);
                rest.fill(0);
                return Ok(false);
            }

            let refused =
                |problem| CowStoreError::Exception { index: self.count, origin_chunk, store_chunk, problem };
            if store_chunk >= chunks || store_chunk < 2 {
                return Err(refused("outside the store"));
            }
            if store_chunk % (self.exceptions_per_area() + 1) == 1 {
                return Err(refused("a metadata area"));
            }
            if origin_chunk > CHUNK_MAX || self.find(origin_chunk).0.is_some() {
                return Err(refused("a duplicate mapping or beyond the maximum volume size"));
            }

            self.insert(origin_chunk, store_chunk);
            self.count += 1;
            self.next_free = self.next_free.max(self.next_data_chunk(store_chunk));
        }

        self.area.fill(0);
        Ok(true)
    }

    /// Returns the next data chunk after `store_chunk`, skipping areas.
    fn next_data_chunk(&self, store_chunk: u64) -> u64 {
        let next = store_chunk + 1;
        if next % (self.exceptions_per_area() + 1) == 1 { next + 1 } else { next }
    }

    /// Returns the store chunk for an origin chunk, or `None` if it has no exception. The second value is the origin chunk at
    /// which the surrounding run or gap ends.
    pub fn find(&self, origin_chunk: u64) -> (Option<u64>, u64) {
        if let Some((start, run)) = self.runs.range(..=origin_chunk).next_back()
            && origin_chunk < start + run.len
        {
            return (Some(run.store_chunk + (origin_chunk - start)), start + run.len);
        }

        let next = self.runs.range(origin_chunk..).next();
        (None, next.map_or(u64::MAX, |(start, _)| *start))
    }

    fn insert(&mut self, origin_chunk: u64, store_chunk: u64) {
        let mut start = origin_chunk;
        let mut run = ChunkRun { store_chunk, len: 1 };

        if let Some((&before, &left)) = self.runs.range(..origin_chunk).next_back()
            && before + left.len == origin_chunk
            && left.store_chunk + left.len == store_chunk
        {
            start = before;
            run = ChunkRun { store_chunk: left.store_chunk, len: left.len + 1 };
        }

        if let Some(&right) = self.runs.get(&(origin_chunk + 1))
            && right.store_chunk == store_chunk + 1
        {
            self.runs.remove(&(origin_chunk + 1));
            run.len += right.len;
        }

        self.runs.insert(start, run);
    }

    fn remove(&mut self, origin_chunk: u64) {
        let Some((&start, &run)) = self.runs.range(..=origin_chunk).next_back() else { return };
        let at = origin_chunk - start;
        if at >= run.len {
            return;
        }

        self.runs.remove(&start);
        if at > 0 {
            self.runs.insert(start, ChunkRun { store_chunk: run.store_chunk, len: at });
        }

        if at + 1 < run.len {
            self.runs.insert(
                origin_chunk + 1,
                ChunkRun { store_chunk: run.store_chunk + at + 1, len: run.len - at - 1 },
            );
        }
    }

    /// Returns the contents of the area that receives the next exception. At an area boundary, that area is empty, even if a merge
    /// has loaded the previous one.
    fn current_area(&self) -> Vec<u8> {
        if self.count.is_multiple_of(self.exceptions_per_area()) {
            vec![0; self.chunk_bytes as usize]
        } else {
            self.area.clone()
        }
    }

    /// Allocates store chunks for as many of `origin_chunks` as fit in a store of `chunks` chunks. Returns `None` if the store is
    /// full.
    pub fn plan(&self, origin_chunks: impl Iterator<Item = u64>, chunks: u64) -> Option<ExceptionPlan> {
        let first = self.count / self.exceptions_per_area();
        let mut next_free = self.next_free;
        let mut areas = vec![self.current_area()];
        let mut pairs = Vec::new();

        for (count, origin_chunk) in (self.count..).zip(origin_chunks) {
            // A reader expects another area after a full one.
            let fills_area = (count + 1).is_multiple_of(self.exceptions_per_area());
            let next_area = self.area_chunk(count / self.exceptions_per_area() + 1);
            if next_free >= chunks || (fills_area && next_area >= chunks) {
                break;
            }

            let at = (count % self.exceptions_per_area() * EXCEPTION_BYTES) as usize;
            if let Some(area) = areas.last_mut() {
                area[at..at + 8].copy_from_slice(&origin_chunk.to_le_bytes());
                area[at + 8..at + 16].copy_from_slice(&next_free.to_le_bytes());
            }

            if fills_area {
                areas.push(vec![0; self.chunk_bytes as usize]);
            }

            pairs.push((origin_chunk, next_free));
            next_free = self.next_data_chunk(next_free);
        }

        if pairs.is_empty() {
            return None;
        }

        let offset_of = |index: usize| self.area_chunk(first + index as u64) * self.chunk_bytes;
        let mut areas = areas.into_iter().enumerate().map(|(index, bytes)| (offset_of(index), bytes));
        let commit_area = areas.next()?;
        let cleared_area = self.has_stale_entries.then(|| (commit_area.0, self.current_area()));

        Some(ExceptionPlan { pairs, unlinked_areas: areas.collect(), cleared_area, commit_area, next_free })
    }

    /// Applies a plan that is now on stable storage.
    pub fn apply_plan(&mut self, plan: ExceptionPlan) {
        for &(origin_chunk, store_chunk) in plan.pairs.iter() {
            self.insert(origin_chunk, store_chunk);
        }

        self.count += plan.pairs.len() as u64;
        self.next_free = plan.next_free;
        self.has_stale_entries = false;
        self.area = plan.unlinked_areas.into_iter().next_back().unwrap_or(plan.commit_area).1;
    }

    /// Returns the bytes in use, and how many of them are metadata.
    pub fn used(&self) -> (u64, u64) {
        let areas = self.count / self.exceptions_per_area() + 1;
        (self.next_free * self.chunk_bytes, (areas + 1) * self.chunk_bytes)
    }

    /// Returns the byte offset of the area with the last exception, if that area is not the one in memory.
    pub fn last_area(&self) -> Option<u64> {
        let ends_at_area_boundary = self.count > 0 && self.count.is_multiple_of(self.exceptions_per_area());
        let is_loaded = read_exception(&self.area, self.exceptions_per_area() - 1).1 != 0;
        (ends_at_area_boundary && !is_loaded)
            .then(|| self.area_chunk(self.count / self.exceptions_per_area() - 1) * self.chunk_bytes)
    }

    /// Loads the area that [`ExceptionTable::last_area`] asked for. Returns whether it matches the table.
    pub fn load_last_area(&mut self, bytes: &[u8]) -> bool {
        let is_known = |at| {
            let (origin_chunk, store_chunk) = read_exception(bytes, at);
            self.find(origin_chunk).0 == Some(store_chunk)
        };

        let matches = bytes.len() == self.area.len() && (0..self.exceptions_per_area()).all(is_known);
        if matches {
            self.area.copy_from_slice(bytes);
        }
        matches
    }

    /// Returns at most `max_len` of the last exceptions, all from one area, as pairs of origin and store chunk numbers.
    pub fn last_exceptions(&self, max_len: u64) -> Vec<(u64, u64)> {
        let in_area = self.count.checked_sub(1).map_or(0, |last| last % self.exceptions_per_area() + 1);

        (in_area.saturating_sub(max_len)..in_area).map(|at| read_exception(&self.area, at)).collect()
    }

    /// Returns the offset and contents of the area without the last `len` exceptions.
    pub fn area_without_last(&self, len: u64) -> (u64, Vec<u8>) {
        let last = self.count.saturating_sub(1);
        let mut area = self.area.clone();
        let in_area = last % self.exceptions_per_area() + 1;
        area[(in_area.saturating_sub(len) * EXCEPTION_BYTES) as usize..].fill(0);

        (self.area_chunk(last / self.exceptions_per_area()) * self.chunk_bytes, area)
    }

    /// Removes the last `len` exceptions from memory. Call this once their removal is on stable storage.
    pub fn remove_last(&mut self, len: u64) {
        let exceptions = self.last_exceptions(len);
        let found = exceptions.len() as u64;
        let area = self.area_without_last(found).1;

        for (origin_chunk, _) in exceptions {
            self.remove(origin_chunk);
        }

        self.count -= found;
        self.area = area;

        // This assumes that the exceptions were allocated in order.
        self.next_free = self.area_chunk(self.count / self.exceptions_per_area())
            + self.count % self.exceptions_per_area()
            + 1;
    }
}

fn read_exception(area: &[u8], at: u64) -> (u64, u64) {
    let word = |from: usize| {
        area.get(from..from + 8).and_then(|word| word.try_into().ok()).map_or(0, u64::from_le_bytes)
    };
    let from = (at * EXCEPTION_BYTES) as usize;

    (word(from), word(from + 8))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_metadata_area_is_written_after_its_successor() {
        let mut table = ExceptionTable::new(4096);
        let plan = table.plan(1000..1300, 1000).unwrap();
        assert_eq!((plan.commit_area.0, plan.unlinked_areas.len(), plan.pairs.len()), (4096, 1, 300));
        assert_eq!(plan.unlinked_areas[0].0, 258 * 4096);
        assert_eq!((plan.pairs[255].1, plan.pairs[256].1), (257, 259), "a metadata area separates them");

        let commit_area = plan.commit_area.1.clone();
        let next_area_bytes = plan.unlinked_areas[0].1.clone();
        table.apply_plan(plan);
        assert_eq!(table.runs.len(), 2);
        assert_eq!(
            (table.find(1256).0, table.find(999), table.find(1300).0),
            (Some(259), (None, 1000), None)
        );

        let mut again = ExceptionTable::new(4096);
        assert_eq!(again.load(&commit_area, 1000), Ok(true));
        assert_eq!(again.next_area(), 258 * 4096);
        assert_eq!(again.load(&next_area_bytes, 1000), Ok(false));
        assert_eq!((again.runs.clone(), again.next_free), (table.runs.clone(), table.next_free));

        // Remove all exceptions again.
        while table.count > 0 {
            table.remove_last(100);
            if let Some(at) = table.last_area() {
                assert_eq!(at, 4096);
                assert!(!table.load_last_area(&next_area_bytes) && table.load_last_area(&commit_area));
            }
        }

        assert!(table.count == 0 && table.runs.is_empty());
        assert_eq!(table.used(), (2 * 4096, 2 * 4096));
    }

    #[test]
    fn copy_after_merge_stopped_at_area_boundary_starts_an_empty_area() {
        let full_area = ExceptionTable::new(4096).plan(1000..1256, 1000).unwrap().commit_area.1;
        let mut torn_area = vec![0; 4096];
        torn_area[512..528].fill(1);
        let mut table = ExceptionTable::new(4096);
        assert_eq!(table.load(&full_area, 1000), Ok(true));
        assert_eq!(table.load(&torn_area, 1000), Ok(false));
        assert_eq!(table.last_area(), Some(4096));
        assert!(table.load_last_area(&full_area));

        let plan = table.plan(7..8, 1000).unwrap();
        assert_eq!(plan.cleared_area, Some((258 * 4096, vec![0; 4096])));
        let mut reopened = ExceptionTable::new(4096);
        assert_eq!(reopened.load(&full_area, 1000), Ok(true));
        assert_eq!(reopened.next_area(), plan.commit_area.0);
        assert_eq!(reopened.load(&plan.commit_area.1, 1000), Ok(false));
        assert_eq!((reopened.count, reopened.find(7).0), (257, Some(259)));
    }

    #[test]
    fn capacity_ends_where_next_metadata_area_would_not_fit() {
        let table = ExceptionTable::new(4096);
        assert_eq!(table.plan(0..1000, 258).unwrap().pairs.len(), 255);
        assert_eq!(table.plan(0..1000, 259).unwrap().pairs.len(), 256);
        assert!(table.plan(0..1000, 2).is_none());
    }
}
