//! Knows what each block of the shared LUN must contain, and which host's flush must or may fail.
//!
//! The hosts coordinate like the nodes of a clustered database: a block has one write in flight at a time, but changes hands without
//! a flush.

use std::collections::BTreeMap;

use world::FaultDevice;

use super::{BLOCK, BLOCKS, HOSTS};
use crate::{Failure, fail};

/// A write to one block. Its data is its number, repeated. Numbers start at 1, and grow with each request of either host.
#[derive(Clone, Copy, Debug)]
struct BlockWrite {
    host: usize,
    number: u64,
}

#[derive(Debug, Default)]
struct BlockState {
    /// The number of the write whose data the block has, or 0.
    content: u64,
    /// The host that wrote `content`, and the last request number when that write completed. `None` after a loss.
    completed: Option<(usize, u64)>,
    in_flight: Option<BlockWrite>,
    /// Whether the target has lost power since the write in flight was submitted.
    has_crossed_loss: bool,
}

#[derive(Debug, Default)]
struct HostState {
    /// The blocks with a lost write that no flush has reported, each with the last request number when that write completed.
    unreported: BTreeMap<u64, u64>,
    /// The last request number when the target restarted without knowing its past, until a later flush completes.
    doubt_since: Option<u64>,
}

pub(super) struct SharedLunOracle {
    blocks: Vec<BlockState>,
    hosts: [HostState; HOSTS],
    last_number: u64,
}

pub(super) fn data_of(number: u64) -> Vec<u8> {
    number.to_be_bytes().repeat(BLOCK as usize / 8)
}

/// Returns the number of the write whose data a read of `block` would return.
fn content_of(disk: &FaultDevice, block: u64) -> u64 {
    let mut bytes = [0; BLOCK as usize];
    disk.visible(block * BLOCK, &mut bytes);
    bytes[..8].iter().fold(0, |number, &byte| number << 8 | u64::from(byte))
}

impl SharedLunOracle {
    pub fn new() -> Self {
        let blocks = (0..BLOCKS).map(|_| BlockState::default()).collect();
        SharedLunOracle { blocks, hosts: Default::default(), last_number: 0 }
    }

    /// Starts a write and returns its number, unless the block has a write in flight.
    pub fn begin_write(&mut self, host: usize, block: u64) -> Option<u64> {
        let state = &mut self.blocks[block as usize];
        if state.in_flight.is_some() {
            return None;
        }

        self.last_number += 1;
        state.in_flight = Some(BlockWrite { host, number: self.last_number });
        state.has_crossed_loss = false;

        // The host no longer needs the data that it replaces.
        self.hosts[host].unreported.remove(&block);
        Some(self.last_number)
    }

    /// Starts a flush, and returns its number.
    pub fn begin_flush(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    pub fn end_write(&mut self, block: u64, disk: &FaultDevice) -> Result<(), Failure> {
        let state = &mut self.blocks[block as usize];
        let Some(write) = state.in_flight.take() else { fail!("a write to block {block} completed twice") };

        if state.has_crossed_loss && content_of(disk, block) != write.number {
            // The reply was on its way when the power failed.
            self.hosts[write.host].unreported.insert(block, self.last_number);
            return Ok(());
        }

        state.content = write.number;
        state.completed = Some((write.host, self.last_number));
        Ok(())
    }

    pub fn end_flush(&mut self, host: usize, number: u64, has_succeeded: bool) -> Result<(), Failure> {
        let state = &mut self.hosts[host];
        if has_succeeded {
            if let Some((block, _)) = state.unreported.iter().find(|(_, completed)| **completed < number) {
                fail!("flush {number} of host {host} succeeded, but its write to block {block} was lost");
            }
        } else if state.doubt_since.is_none() {
            fail!("flush {number} of host {host} failed, although the target cannot have lost a write");
        } else {
            state.unreported.clear();
        }

        state.doubt_since.take_if(|since| *since < number && state.unreported.is_empty());
        Ok(())
    }

    /// Records that the target has stopped, and will not know its past. With a power failure, `disk` has lost writes.
    pub fn record_crash(&mut self, disk: &FaultDevice) {
        for host in &mut self.hosts {
            host.doubt_since = Some(self.last_number);
        }

        for (block, state) in (0..).zip(&mut self.blocks) {
            state.has_crossed_loss = true;
            let found = content_of(disk, block);
            if found == state.content || state.in_flight.is_some_and(|write| write.number == found) {
                continue;
            }

            state.content = found;
            if let Some((host, completed)) = state.completed.take()
                && state.in_flight.is_none_or(|write| write.host != host)
            {
                self.hosts[host].unreported.insert(block, completed);
            }
        }
    }

    /// Checks that each block has the data of its last completed write, or of the write in flight.
    pub fn check(&self, disk: &FaultDevice) -> Result<(), Failure> {
        for (block, state) in (0..).zip(&self.blocks) {
            let found = content_of(disk, block);
            if found != state.content && state.in_flight.is_none_or(|write| write.number != found) {
                let owner = state.completed.map_or("a restart".into(), |(host, _)| format!("host {host}"));
                fail!("block {block}: write {found} landed over write {} of {owner}", state.content);
            }
        }

        Ok(())
    }
}
