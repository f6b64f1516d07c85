//! A host that writes, flushes and discards at random on one volume, and checks what it reads against what was acknowledged.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Result, bail};
use base::Entropy;
use base::random::SeededRandom;

use super::PoolSpec;
use crate::raw_initiator::{CommandResult, RawInitiator, rw};

pub const CHUNK_SECTORS: u32 = 128;
const BLOCK_SECTORS: u16 = 8;
/// How many chunks one discard frees.
const DISCARD_CHUNKS: usize = 4;
const FUA: u8 = 8;
const SPACE_ALLOCATION_FAILED: (u8, u8, u8) = (7, 0x27, 7);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(20);

/// Logs in to a pool as a host.
pub fn login(pool: &PoolSpec, host: &str, session: u8) -> Result<RawInitiator> {
    let portal = SocketAddr::from((pool.address, 3260));
    let client =
        RawInitiator::login_as(portal, &initiator(host), [0x80, 0, 0, 0, 0, session], &pool.target())?;

    client.stream().set_read_timeout(Some(COMMAND_TIMEOUT))?;
    Ok(client)
}

pub fn initiator(host: &str) -> String {
    format!("iqn.2026-11.org.plinth.e2e:{host}")
}

/// Writes `number` all over the first block of a chunk. Returns false if the pool is full.
pub fn write(client: &mut RawInitiator, lun: u8, chunk: u32, number: u64, is_fua: bool) -> Result<bool> {
    let cdb = rw(0x2a, chunk * CHUNK_SECTORS, BLOCK_SECTORS, if is_fua { FUA } else { 0 });
    let data = number.to_be_bytes().repeat(usize::from(BLOCK_SECTORS) * 64);

    is_accepted(client.command(lun, &cdb, &data, 0)?)
}

/// Discards whole chunks. Returns false if the pool is too full for that.
pub fn discard(client: &mut RawInitiator, lun: u8, first_chunk: u32, chunks: u32) -> Result<bool> {
    let mut list = vec![0, 22, 0, 16, 0, 0, 0, 0];
    list.extend(u64::from(first_chunk * CHUNK_SECTORS).to_be_bytes());
    list.extend((chunks * CHUNK_SECTORS).to_be_bytes());
    list.extend([0; 4]);

    is_accepted(client.command(lun, &rw(0x42, 0, 24, 0), &list, 0)?)
}

fn is_accepted(result: CommandResult) -> Result<bool> {
    if result.sense == Some(SPACE_ALLOCATION_FAILED) {
        return Ok(false);
    }
    result.expect_good().map(|_| true)
}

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
pub struct Writer {
    pub pool: &'static PoolSpec,
    pub lun: u8,
    /// How many writes have become durable.
    pub durable: AtomicU64,
    /// How many writes the pool has refused because it was full.
    pub refused: AtomicU64,
    /// The last audit for which the writer has read its whole volume, and has then written and flushed.
    pub audited: AtomicU64,
}

/// What each chunk's first block may contain: its last durable write, and all later ones. Zero stands for no data.
struct VolumeModel {
    chunks: Vec<Vec<u64>>,
    last_number: u64,
    /// The writes that this session has completed since its last flush.
    unflushed: Vec<(usize, u64)>,
}

impl Writer {
    pub fn new(pool: &'static PoolSpec, lun: u8) -> Writer {
        let counter = AtomicU64::default;
        Writer { pool, lun, durable: counter(), refused: counter(), audited: counter() }
    }

    /// Runs until `stop` is set or an answer is wrong. Reads the whole volume after each login, and whenever `audit` increases.
    pub fn run(&self, audit: &AtomicU64, stop: &AtomicBool) -> Result<()> {
        let mut random = SeededRandom::new(self.lun.into());
        let chunks = vec![vec![0]; self.pool.volume_mib * 16];
        let mut model = VolumeModel { chunks, last_number: 0, unflushed: Vec::new() };

        while !stop.load(Ordering::Relaxed) {
            match self.session(&mut model, &mut random, audit, stop) {
                Err(error) if error.is::<WrongAnswer>() => {
                    bail!("{} LUN {}: {error}", self.pool.name, self.lun)
                }
                // Faults and several commands end a session. The next audit shows whether a later one works.
                _ => std::thread::sleep(Duration::from_millis(300)),
            }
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
        let mut client = login(self.pool, "app", self.lun)?;
        client.clear_unit_attentions(self.lun)?;
        model.unflushed.clear();

        while !stop.load(Ordering::Relaxed) {
            let current = audit.load(Ordering::Relaxed);
            (0..model.chunks.len()).try_for_each(|chunk| self.check(&mut client, model, chunk))?;

            while audit.load(Ordering::Relaxed) == current && !stop.load(Ordering::Relaxed) {
                for _ in 0..=random.below(8) {
                    self.change(&mut client, model, random)?;
                }
                self.flush(&mut client, model)?;

                self.audited.store(current, Ordering::Relaxed);
                std::thread::sleep(Duration::from_millis(random.below(self.pool.pause_ms)));
            }
        }

        Ok(())
    }

    fn change(
        &self,
        client: &mut RawInitiator,
        model: &mut VolumeModel,
        random: &mut SeededRandom,
    ) -> Result<()> {
        let chunk = random.below(model.chunks.len() as u64) as usize;
        let is_fua = random.below(3) == 0;
        self.check(client, model, chunk)?;

        model.last_number += 1;
        let number = model.last_number;
        model.chunks[chunk].push(number);

        let is_written = write(client, self.lun, chunk as u32, number, is_fua)?;
        if !is_written {
            model.chunks[chunk].pop();
            self.refused.fetch_add(1, Ordering::Relaxed);
        } else if is_fua {
            self.record_durable(model, chunk, number);
        } else {
            model.unflushed.push((chunk, number));
        }

        // Discarding mostly after refusals keeps the pool nearly full.
        if random.below(if is_written { 64 } else { 8 }) == 0 {
            let first = chunk / DISCARD_CHUNKS * DISCARD_CHUNKS;
            for allowed in &mut model.chunks[first..first + DISCARD_CHUNKS] {
                allowed.push(0);
            }
            discard(client, self.lun, first as u32, DISCARD_CHUNKS as u32)?;
        }

        Ok(())
    }

    fn flush(&self, client: &mut RawInitiator, model: &mut VolumeModel) -> Result<()> {
        if !is_accepted(client.sync(self.lun)?)? {
            bail!(WrongAnswer("a flush has failed for lack of space".into()));
        }

        for (chunk, number) in std::mem::take(&mut model.unflushed) {
            self.record_durable(model, chunk, number);
        }
        Ok(())
    }

    /// Rules out everything that was written to a chunk before `number`.
    fn record_durable(&self, model: &mut VolumeModel, chunk: usize, number: u64) {
        let allowed = &mut model.chunks[chunk];
        if let Some(position) = allowed.iter().position(|&other| other == number) {
            allowed.drain(..position);
        }

        self.durable.fetch_add(1, Ordering::Relaxed);
    }

    /// Checks each sector separately, because a write may be torn between sectors.
    fn check(&self, client: &mut RawInitiator, model: &VolumeModel, chunk: usize) -> Result<()> {
        let data = client.read(self.lun, chunk as u32 * CHUNK_SECTORS, BLOCK_SECTORS)?;
        let allowed = &model.chunks[chunk];

        for sector in data.chunks(512) {
            if !allowed.iter().any(|number| sector == number.to_be_bytes().repeat(64)) {
                bail!(WrongAnswer(format!(
                    "chunk {chunk} has {:?}; expected one of {allowed:?}",
                    &sector[..8]
                )));
            }
        }
        Ok(())
    }
}
