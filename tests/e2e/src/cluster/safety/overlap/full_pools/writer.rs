//! A host that writes, flushes and discards concurrently on one volume, and checks what it reads against what was acknowledged.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use base::random::SeededRandom;
use base::{Entropy, lock};

use super::chunk_io;
use super::pools::PoolSpec;
use crate::raw_initiator::{RawInitiator, ScsiCommand};

const BLOCK_SECTORS: u16 = 8;
/// The number of concurrent writes.
const DEPTH: usize = 8;
/// How many chunks one discard frees.
const DISCARD_CHUNKS: u32 = 8;

/// An answer that no fault excuses.
#[derive(Debug)]
struct WrongAnswer(String);

impl std::fmt::Display for WrongAnswer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for WrongAnswer {}

/// What the test's other threads see of a writer.
#[derive(Clone, Debug)]
pub struct Progress {
    /// How many writes have become durable.
    pub durable: u64,
    /// How many writes the pool has refused because it was full.
    pub refused: u64,
    /// The last audit for which the writer has read its whole volume, and has then written and flushed.
    pub audited: u64,
    /// When a flush last completed.
    pub flushed_at: Instant,
    /// Why the last session ended.
    pub last_error: Option<String>,
}

pub struct Writer {
    pub pool: &'static PoolSpec,
    pub lun: u8,
    progress: Mutex<Progress>,
}

#[derive(Clone, Copy)]
enum Change {
    Write { chunk: u32, number: u64, is_fua: bool },
    Discard { first_chunk: u32 },
    Flush,
}

impl Change {
    fn command(&self) -> ScsiCommand {
        match *self {
            Change::Write { chunk, number, is_fua } => chunk_io::write(chunk, BLOCK_SECTORS, number, is_fua),
            Change::Discard { first_chunk } => chunk_io::discard(first_chunk, DISCARD_CHUNKS),
            Change::Flush => chunk_io::flush(),
        }
    }
}

struct VolumeModel {
    /// What each chunk's first block may contain: its last durable write, and all later ones. Zero stands for no data.
    chunks: Vec<Vec<u64>>,
    last_number: u64,
    /// The writes that this session has completed, and that no flush has covered yet.
    unflushed: Vec<(u32, u64)>,
}

impl VolumeModel {
    /// Chooses changes that run concurrently, and allows their results.
    fn begin_batch(&mut self, random: &mut SeededRandom) -> Vec<Change> {
        let count = self.chunks.len() as u64;
        let mut batch = Vec::new();

        // Concurrent writes to one chunk would have no order.
        let mut chunks = Vec::from_iter(0..count as u32);
        for _ in 0..DEPTH {
            let chunk = chunks.swap_remove(random.below(chunks.len() as u64) as usize);
            self.last_number += 1;
            self.chunks[chunk as usize].push(self.last_number);
            batch.push(Change::Write { chunk, number: self.last_number, is_fua: random.below(3) == 0 });
        }

        if random.below(2) == 0 {
            batch.insert(random.below(DEPTH as u64) as usize, Change::Flush);
        }

        if random.below(3) == 0 {
            let first_chunk = random.below(count) as u32 / DISCARD_CHUNKS * DISCARD_CHUNKS;
            for chunk in first_chunk..first_chunk + DISCARD_CHUNKS {
                self.chunks[chunk as usize].push(0);
            }
            batch.push(Change::Discard { first_chunk });
        }

        batch
    }

    /// Rules out everything that was written to a chunk before `number`.
    fn record_durable(&mut self, chunk: u32, number: u64) {
        let allowed = &mut self.chunks[chunk as usize];
        if let Some(position) = allowed.iter().position(|&other| other == number) {
            allowed.drain(..position);
        }
    }
}

impl Writer {
    pub fn new(pool: &'static PoolSpec, lun: u8) -> Writer {
        let progress =
            Progress { durable: 0, refused: 0, audited: 0, flushed_at: Instant::now(), last_error: None };

        Writer { pool, lun, progress: Mutex::new(progress) }
    }

    pub fn progress(&self) -> Progress {
        lock(&self.progress).clone()
    }

    /// Runs until `stop` is set or an answer is wrong. Reads the whole volume after each login, and whenever `audit` increases.
    pub fn run(&self, audit: &AtomicU64, stop: &AtomicBool) -> Result<()> {
        let mut random = SeededRandom::new(self.lun.into());
        let chunks = vec![vec![0]; self.pool.volume_mib as usize * 16];
        let mut model = VolumeModel { chunks, last_number: 0, unflushed: Vec::new() };

        while let Err(error) = self.session(&mut model, &mut random, audit, stop) {
            if error.is::<WrongAnswer>() {
                bail!("{}/db{}: {error}", self.pool.name, self.lun);
            }
            if stop.load(Ordering::Relaxed) {
                break;
            }

            // Faults and several commands end a session. The next audit shows whether a later one works.
            lock(&self.progress).last_error = Some(format!("{error:#}"));
            std::thread::sleep(Duration::from_millis(300));
        }

        Ok(())
    }

    fn session(
        &self,
        model: &mut VolumeModel,
        random: &mut SeededRandom,
        audit: &AtomicU64,
        stop: &AtomicBool,
    ) -> Result<()> {
        let mut client = chunk_io::login(self.pool, "app", self.lun)?;
        model.unflushed.clear();

        while !stop.load(Ordering::Relaxed) {
            let current = audit.load(Ordering::Relaxed);
            self.check(&mut client, model, &Vec::from_iter(0..model.chunks.len() as u32))?;

            while audit.load(Ordering::Relaxed) == current && !stop.load(Ordering::Relaxed) {
                if self.run_batch(&mut client, model, random)? {
                    lock(&self.progress).audited = current;
                }

                let chunk = random.below(model.chunks.len() as u64) as u32;
                self.check(&mut client, model, &[chunk])?;
                std::thread::sleep(Duration::from_millis(random.below(self.pool.pause_ms)));
            }
        }

        Ok(())
    }

    /// Returns whether a flush has completed, and a write has become durable.
    fn run_batch(
        &self,
        client: &mut RawInitiator,
        model: &mut VolumeModel,
        random: &mut SeededRandom,
    ) -> Result<bool> {
        let batch = model.begin_batch(random);
        let results = chunk_io::submit(client, self.lun, &Vec::from_iter(batch.iter().map(Change::command)))?;

        let has_flush = batch.iter().any(|change| matches!(change, Change::Flush));
        let progress = &mut *lock(&self.progress);
        let mut durable = Vec::new();
        let mut unflushed = Vec::new();

        for outcome in batch.into_iter().zip(results) {
            match outcome {
                (Change::Write { chunk, number, is_fua: true }, true) => durable.push((chunk, number)),
                (Change::Write { chunk, number, is_fua: false }, true) => unflushed.push((chunk, number)),
                (Change::Write { chunk, number, .. }, false) => {
                    model.chunks[chunk as usize].retain(|&other| other != number);
                    progress.refused += 1;
                }
                // A flush covers only the writes of earlier batches.
                (Change::Flush, true) => {
                    durable.append(&mut model.unflushed);
                    progress.flushed_at = Instant::now();
                }
                (Change::Flush, false) => bail!(WrongAnswer("a flush has failed for lack of space".into())),
                (Change::Discard { .. }, _) => {}
            }
        }

        model.unflushed.extend(unflushed);
        for &(chunk, number) in &durable {
            model.record_durable(chunk, number);
        }

        progress.durable += durable.len() as u64;
        Ok(has_flush && !durable.is_empty())
    }

    /// Checks each sector separately, because a write may be torn between sectors.
    fn check(&self, client: &mut RawInitiator, model: &VolumeModel, chunks: &[u32]) -> Result<()> {
        for (&chunk, data) in chunks.iter().zip(chunk_io::read_all(client, self.lun, chunks, BLOCK_SECTORS)?)
        {
            let allowed = &model.chunks[chunk as usize];
            let is_allowed = |sector: &[u8]| allowed.iter().any(|&number| sector == chunk_io::sector(number));

            if let Some(sector) = data.chunks(512).find(|sector| !is_allowed(sector)) {
                let found = &sector[..8];
                bail!(WrongAnswer(format!("chunk {chunk} has {found:?}; expected one of {allowed:?}")));
            }
        }

        Ok(())
    }
}
