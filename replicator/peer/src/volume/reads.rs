//! Local application reads.
//!
//! A read goes to the local disk, or to the peer if the local data is not up to date. It waits for incomplete writes to the same
//! blocks. Data that one application has read is therefore visible to all others, including those on the peer, even after this
//! node fails.

use std::ops::Range;

use block::{Bufs, IoError, IoErrorKind, Request};
use checksums::{Access, is_mismatch};
use replicator_wire::packet::BlockRequest;
use replicator_wire::{BlockId, ConnectionState as Conn, DataPacket, DiskState, Extent, Role};

use super::submit::{finish, make_block_id, packet_bytes, split_block_id};
use super::{ReplicatedVolume, SECTOR_BYTES, VolumeContext, VolumeOperation, WaitReason, extent};
use crate::api::VolumeEvent;
use crate::buffer_copy;
use crate::range_locks::{RangeLockKind, RangeLockToken};

/// How often a read is repeated after a repair.
const REPAIRS_MAX: u8 = 3;

/// An application's read.
#[derive(Debug)]
pub(super) struct ApplicationRead {
    request: Option<Request>,
    sectors: Range<u64>,
    /// The bytes received from the peer so far.
    received_bytes: u64,
    /// A request to the peer is outstanding.
    has_peer_request: bool,
    /// The read was sent to the peer, so the peer's writes did not wait for it.
    was_sent_to_peer: bool,
    serial: u32,
    repairs: u8,
    /// The last repair found no usable copy of some block.
    has_failed_repair: bool,
    /// A repair has started while the peer was up to date.
    has_tried_identical_peer: bool,
}

impl ApplicationRead {
    pub(super) fn into_request(self) -> Option<Request> {
        self.request
    }

    pub(super) fn sectors(&self) -> Range<u64> {
        self.sectors.clone()
    }

    /// Whether a request to the peer is outstanding.
    pub(super) fn waits_for_peer(&self) -> bool {
        self.has_peer_request
    }

    /// Records the loss of the peer. Returns whether a request to it was outstanding.
    pub(super) fn record_peer_loss(&mut self) -> bool {
        std::mem::take(&mut self.has_peer_request)
    }
}

impl ReplicatedVolume {
    pub fn fast_path_readable_bytes(&self) -> u64 {
        // A resync or verify must see application reads in order to pace itself.
        let is_eligible = self.state.role == Role::Primary && self.state.connection <= Conn::Connected;
        let waits = self.is_frozen() || self.waiters.held_count() > 0 || self.is_force_demoting();
        if is_eligible && !waits && self.has_data() { self.sizes.device() * SECTOR_BYTES } else { 0 }
    }

    pub fn is_readable_as_secondary(&self) -> bool {
        // The writes of a peer that was demoted or lost may still be on their way to the disk.
        let is_peer_write = |(_, operation)| matches!(operation, &VolumeOperation::PeerWrite(_));
        self.has_data()
            && self.state.peer != Role::Primary
            && !self.is_frozen()
            && !self.is_force_demoting()
            && !self.operations.iter().any(is_peer_write)
    }

    pub(super) fn new_read(&mut self, env: &mut VolumeContext<'_, '_>, request: Request) {
        let start = request.offset / SECTOR_BYTES;
        let sectors = start..start + request.len / SECTOR_BYTES;
        let read = ApplicationRead {
            request: Some(request),
            sectors: sectors.clone(),
            received_bytes: 0,
            has_peer_request: false,
            was_sent_to_peer: false,
            serial: 0,
            repairs: 0,
            has_failed_repair: false,
            has_tried_identical_peer: false,
        };
        let key = self.operations.insert(VolumeOperation::Read(read));
        if self.lock_range_or_queue(key, sectors, RangeLockKind::Read) {
            self.start_read(env, key);
        }
    }

    pub(super) fn start_read(&mut self, env: &mut VolumeContext<'_, '_>, key: usize) {
        if self.is_frozen() {
            return self.waiters.push(WaitReason::Resume, key);
        }
        let has_data = self.has_data();
        let Some(VolumeOperation::Read(read)) = self.operations.get(key) else { return };
        let sectors = read.sectors();
        if self.displaced.queue_behind(key, &sectors) {
            return self.release_range(key, &sectors);
        }
        let Some(VolumeOperation::Read(read)) = self.operations.get_mut(key) else { return };
        if has_data && std::mem::take(&mut read.was_sent_to_peer) {
            let sectors = read.sectors.clone();
            self.release_range(key, &sectors);
            if !self.lock_range_or_queue(key, sectors, RangeLockKind::Read) {
                return;
            }
        }
        let Some(VolumeOperation::Read(read)) = self.operations.get_mut(key) else { return };
        if has_data && let Some(request) = read.request.take() {
            let is_strict = !read.has_failed_repair && self.has_identical_peer();
            return self.submit_checked(
                env,
                key,
                if is_strict { Access::Strict } else { Access::Normal },
                request,
            );
        }
        if self.state.connection < Conn::Connected || self.state.peer_disk != DiskState::UpToDate {
            return self.complete_read(env, key, Err(IoErrorKind::Medium.into()));
        }
        if let Some(link) = env.link.as_mut() {
            link.last_progress_at.get_or_insert(env.cx.now);
        }
        let serial = self.ids.next_serial();
        let Some(VolumeOperation::Read(read)) = self.operations.get_mut(key) else { return };
        let from = read.sectors.start + read.received_bytes / SECTOR_BYTES;
        let to = read.sectors.end.min(from + packet_bytes(env) / SECTOR_BYTES);
        (read.has_peer_request, read.was_sent_to_peer, read.serial) = (true, true, serial);
        self.ranges.change(RangeLockToken(key as u64), read.sectors.start, RangeLockKind::RemoteRead);
        let id = make_block_id(serial, key);
        if let Some(extent) = extent(&(from..to)) {
            self.send(env, DataPacket::DataRequest(BlockRequest { extent, id }));
        }
    }

    pub(super) fn read_done(
        &mut self,
        env: &mut VolumeContext<'_, '_>,
        key: usize,
        request: Request,
        result: Result<(), IoError>,
    ) {
        let damage = result.err().filter(|error| self.is_repairable(error));
        let has_identical_peer = self.has_identical_peer();
        let Some(VolumeOperation::Read(read)) = self.operations.get_mut(key) else {
            return request.abandon();
        };
        let bytes = request.offset..request.offset + request.len;
        read.request = Some(request);
        if has_identical_peer && !std::mem::replace(&mut read.has_tried_identical_peer, true) {
            // Attempts before the end of a resync do not count.
            read.repairs = 0;
        }
        if damage.is_some() && read.repairs < REPAIRS_MAX {
            read.repairs += 1;
            let sectors = read.sectors();
            self.release_range(key, &sectors);
            return self.repair(env, bytes, Some(key));
        }
        // The disk stays attached, because the peer's copy is no better.
        if let Some(error) = damage.filter(|_| read.has_failed_repair) {
            if !is_mismatch(&error) {
                self.notify(env, VolumeEvent::DiskIoError);
            }
            return self.complete_read(env, key, result);
        }
        if result.is_err() {
            // The peer may have the data.
            self.handle_data_io_error(env);
            if self.has_data() {
                return self.complete_read(env, key, result);
            }
            return self.start_read(env, key);
        }
        self.complete_read(env, key, Ok(()));
    }

    pub(super) fn retry_read(
        &mut self,
        env: &mut VolumeContext<'_, '_>,
        key: usize,
        has_failed_repair: bool,
    ) {
        let Some(VolumeOperation::Read(read)) = self.operations.get_mut(key) else { return };
        read.has_failed_repair = has_failed_repair;
        let sectors = read.sectors();
        if self.lock_range_or_queue(key, sectors, RangeLockKind::Read) {
            self.start_read(env, key);
        }
    }

    fn complete_read(&mut self, env: &mut VolumeContext<'_, '_>, key: usize, result: Result<(), IoError>) {
        let Some(VolumeOperation::Read(read)) = self.operations.try_remove(key) else { return };
        self.release_range(key, &read.sectors);
        if let Some(request) = read.request {
            finish(env, request, result);
        }
    }

    /// Handles the peer's reply to a read. `data` is `None` if the peer could not read it.
    pub fn handle_read_reply(
        &mut self,
        env: &mut VolumeContext<'_, '_>,
        at: Extent,
        id: BlockId,
        data: Option<&Bufs>,
    ) {
        let (serial, key) = split_block_id(id);
        let Some(VolumeOperation::Read(read)) = self.operations.get_mut(key) else {
            return self.abort_on_protocol_error(
                env,
                format!("received a read reply that matches no request: {at:?}"),
            );
        };
        let next = read.sectors.start + read.received_bytes / SECTOR_BYTES;
        if !read.has_peer_request
            || read.serial != serial
            || next != at.sector().get()
            || at.end().get() > read.sectors.end
        {
            return self.abort_on_protocol_error(
                env,
                format!("received a read reply that matches no request: {at:?}"),
            );
        }
        read.has_peer_request = false;
        let (Some(data), Some(request)) = (data, read.request.as_mut()) else {
            // The resync of the local disk may have ended in the meantime.
            if self.has_data() {
                return self.start_read(env, key);
            }
            return self.complete_read(env, key, Err(IoErrorKind::Medium.into()));
        };
        buffer_copy::copy_into(&mut request.bufs, read.received_bytes, data);
        read.received_bytes += u64::from(at.bytes());
        if next + u64::from(at.bytes()) / SECTOR_BYTES == read.sectors.end {
            return self.complete_read(env, key, Ok(()));
        }
        self.start_read(env, key);
    }
}
