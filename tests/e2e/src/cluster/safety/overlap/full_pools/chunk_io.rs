//! SCSI commands for a volume's chunks. Only the start of a chunk is read and written, and it repeats one number.

use std::net::SocketAddr;

use anyhow::Result;

use super::pools::{PoolSpec, initiator};
use crate::raw_initiator::{CommandResult, RawInitiator, ScsiCommand, rw, unmap};

pub const CHUNK_BYTES: u64 = 64 << 10;
const CHUNK_SECTORS: u32 = 128;
/// The most commands that a session has in flight.
pub const DEPTH_MAX: usize = 32;
const FUA: u8 = 8;
const SPACE_ALLOCATION_FAILED: (u8, u8, u8) = (7, 0x27, 7);

/// Logs in to a pool as a host, and makes `lun` ready. Each LUN gets its own session.
pub fn login(pool: &PoolSpec, host: &str, lun: u8) -> Result<RawInitiator> {
    let portal = SocketAddr::from((pool.address, 3260));
    let mut client =
        RawInitiator::login_as(portal, &initiator(host), [0x80, 0, 0, 0, 0, lun], &pool.target())?;

    client.clear_unit_attentions(lun).map(|()| client)
}

/// The contents of a sector to which `number` was written.
pub fn sector(number: u64) -> Vec<u8> {
    number.to_be_bytes().repeat(64)
}

fn read(chunk: u32, sectors: u16) -> ScsiCommand {
    let cdb = rw(0x28, chunk * CHUNK_SECTORS, sectors, 0).into();
    ScsiCommand { cdb, data_out: Vec::new(), read_bytes: u32::from(sectors) * 512 }
}

pub fn write(chunk: u32, sectors: u16, number: u64, is_fua: bool) -> ScsiCommand {
    let cdb = rw(0x2a, chunk * CHUNK_SECTORS, sectors, if is_fua { FUA } else { 0 }).into();
    ScsiCommand { cdb, data_out: sector(number).repeat(sectors.into()), read_bytes: 0 }
}

pub fn flush() -> ScsiCommand {
    ScsiCommand { cdb: rw(0x35, 0, 0, 0).into(), data_out: Vec::new(), read_bytes: 0 }
}

pub fn discard(first_chunk: u32, chunks: u32) -> ScsiCommand {
    unmap(first_chunk * CHUNK_SECTORS, chunks * CHUNK_SECTORS)
}

/// Runs commands concurrently. Returns for each one whether it has succeeded, or was refused because the pool is full.
pub fn submit(client: &mut RawInitiator, lun: u8, commands: &[ScsiCommand]) -> Result<Vec<bool>> {
    let is_accepted = |result: CommandResult| match result.sense {
        Some(SPACE_ALLOCATION_FAILED) => Ok(false),
        _ => result.expect_good().map(|_| true),
    };

    client.pipeline(lun, commands)?.into_iter().map(is_accepted).collect()
}

/// Reads the start of each of these chunks.
pub fn read_all(client: &mut RawInitiator, lun: u8, chunks: &[u32], sectors: u16) -> Result<Vec<Vec<u8>>> {
    let mut results = Vec::new();
    for batch in chunks.chunks(DEPTH_MAX) {
        results
            .extend(client.pipeline(lun, &Vec::from_iter(batch.iter().map(|&chunk| read(chunk, sectors))))?);
    }

    results.into_iter().map(CommandResult::expect_good).collect()
}
