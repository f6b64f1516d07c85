//! Keeps a pool nearly full while it grows, with a volume of cold data. Records how full the pool was.

use anyhow::{Result, ensure};

use super::super::fixture::OverlapFixture;
use super::chunk_io::{self, CHUNK_BYTES, DEPTH_MAX};
use super::pools::{BALLAST_LUN, PoolSpec, PoolStatus};
use crate::raw_initiator::RawInitiator;

/// Below this use of the data space, the ballast grows in the middle of a round.
const REFILL_PERCENT: u64 = 93;
/// A pool counts as full from this use on.
pub const FULL_PERCENT: u64 = 90;

pub struct Ballast {
    pub pool: &'static PoolSpec,
    /// The chunks below this number are durable. Each has its number plus one.
    chunks: u32,
    /// The use of the data space and of the metadata at each sample, in percent.
    samples: Vec<(u64, u64)>,
}

impl Ballast {
    pub fn new(pool: &'static PoolSpec) -> Ballast {
        Ballast { pool, chunks: 0, samples: Vec::new() }
    }

    /// Records the pool's use, and fills the space that a growth or a deletion has freed.
    pub fn sample_and_refill(&mut self, fixture: &OverlapFixture<'_>) -> Result<()> {
        let status = self.pool.status(fixture)?;
        self.samples.push((status.data_percent(), status.metadata_percent));

        if status.data_percent() < REFILL_PERCENT { self.adjust(&status, REFILL_PERCENT) } else { Ok(()) }
    }

    /// Writes or discards until `percent` of the data space are in use.
    pub fn adjust(&mut self, status: &PoolStatus, percent: u64) -> Result<()> {
        let wanted = (status.size_bytes * percent).div_ceil(100 * CHUNK_BYTES) as u32;
        let used = (status.used_bytes / CHUNK_BYTES) as u32;
        let mut client = chunk_io::login(self.pool, "filler", BALLAST_LUN)?;

        if wanted >= used {
            return self.append(&mut client, wanted - used);
        }

        let excess = (used - wanted).min(self.chunks);
        self.chunks -= excess;
        chunk_io::submit(&mut client, BALLAST_LUN, &[chunk_io::discard(self.chunks, excess)]).map(drop)
    }

    /// Writes `count` more chunks, or as many as fit.
    fn append(&mut self, client: &mut RawInitiator, count: u32) -> Result<()> {
        for batch in Vec::from_iter(self.chunks..self.chunks + count).chunks(DEPTH_MAX) {
            let writes = batch.iter().map(|&chunk| chunk_io::write(chunk, 1, u64::from(chunk) + 1, true));
            let results = chunk_io::submit(client, BALLAST_LUN, &Vec::from_iter(writes))?;
            let written = results.iter().take_while(|&&is_written| is_written).count();

            self.chunks += written as u32;
            if written < batch.len() {
                break;
            }
        }

        Ok(())
    }

    pub fn verify(&self) -> Result<()> {
        let mut client = chunk_io::login(self.pool, "filler", BALLAST_LUN)?;
        let contents = chunk_io::read_all(&mut client, BALLAST_LUN, &Vec::from_iter(0..self.chunks), 1)?;

        for (chunk, data) in (0..).zip(contents) {
            let name = self.pool.name;
            ensure!(
                data == chunk_io::sector(chunk + 1),
                "{name}/ballast: chunk {chunk} has {:?}",
                &data[..8]
            );
        }
        Ok(())
    }

    pub fn print_summary(&self) {
        let (data, metadata): (Vec<u64>, Vec<u64>) = self.samples.iter().copied().unzip();
        let range = |percents: &[u64]| match percents.iter().min().zip(percents.iter().max()) {
            Some((min, max)) => format!("{min} to {max}%"),
            None => "not sampled".to_owned(),
        };

        println!(
            "{}: data {}, and at least {FULL_PERCENT}% in {} of {} samples; metadata {}",
            self.pool.name,
            range(&data),
            data.iter().filter(|&&percent| percent >= FULL_PERCENT).count(),
            data.len(),
            range(&metadata)
        );
    }
}
