//! Local application reads.
//!
//! A read goes to the local disk, or to the peer if the local data is not up to date. It waits for incomplete writes to the same
//! blocks. Data that one application has read is therefore visible to all others, including those on the peer, even after this
//! node fails.

use std::ops::Range;

use base::invariant::{Checked, require};
use block::{Bufs, IoError, IoErrorKind, Request};
use checksums::{Access, is_mismatch};
use replicator_formats::wire::packet::BlockRequest;
use replicator_formats::wire::{BlockId, DataPacket, Extent};

use super::ApplicationIo;
use super::wait_queues::WaitReason;
use crate::peer::api::VolumeEvent;
use crate::peer::buffer_copy;
use crate::peer::effect::{ApplicationStep, Effect, Requester, Waiter};
use crate::peer::operation::{Key, ReadKey};
use crate::peer::range_locks::RangeLockKind;
use crate::peer::shared::context::Context;
use crate::peer::units::{SECTOR_BYTES, extent};

/// How often a read is repeated after a repair.
const REPAIRS_MAX: u8 = 3;

#[derive(Debug)]
pub struct Read {
    /// `None` while the request is at the disk.
    pub(super) request: Option<Request>,
    sectors: Range<u64>,
    /// The bytes received from the peer so far.
    received_bytes: u64,
    /// A request to the peer is outstanding.
    has_peer_request: bool,
    /// The read was sent to the peer, so the peer's writes did not wait for it.
    was_sent_to_peer: bool,
    repairs: u8,
    /// The last repair found no usable copy of some block.
    has_failed_repair: bool,
    /// A repair has started while the peer was up to date.
    has_tried_identical_peer: bool,
}

impl Read {
    pub fn waits_for_peer(&self) -> bool {
        self.has_peer_request
    }

    pub fn record_peer_loss(&mut self) {
        self.has_peer_request = false;
    }

    fn next_sector(&self) -> u64 {
        self.sectors.start + self.received_bytes / SECTOR_BYTES
    }

    fn expects(&self, reply: Extent) -> bool {
        self.has_peer_request
            && self.next_sector() == reply.sector().get()
            && reply.end().get() <= self.sectors.end
    }
}

impl ApplicationIo {
    pub(super) fn new_read(&mut self, cx: &mut Context<'_>, request: Request) -> Checked {
        let start = request.offset / SECTOR_BYTES;
        let key = self.reads.insert(Read {
            sectors: start..start + request.len / SECTOR_BYTES,
            request: Some(request),
            received_bytes: 0,
            has_peer_request: false,
            was_sent_to_peer: false,
            repairs: 0,
            has_failed_repair: false,
            has_tried_identical_peer: false,
        });

        self.lock_read(cx, key)
    }

    pub(super) fn lock_read(&mut self, cx: &mut Context<'_>, key: ReadKey) -> Checked {
        let is_locked = cx.ranges.acquire(key, &self.reads.get(key)?.sectors, RangeLockKind::Read);

        if is_locked { self.start_read(cx, key) } else { Ok(()) }
    }

    /// Sends a read that holds its range to the disk that has the data.
    pub fn start_read(&mut self, cx: &mut Context<'_>, key: ReadKey) -> Checked {
        if cx.is_frozen() {
            self.waiters.push(WaitReason::Resume, Waiter::Read(key));
            return Ok(());
        }

        let read = self.reads.get_mut(key)?;
        if self.displaced.queue_behind(Waiter::Read(key), &read.sectors) {
            cx.ranges.release(key, &read.sectors);
            return Ok(());
        }

        if !cx.has_data() {
            return self.read_from_peer(cx, key);
        }

        // Peer writes may have overtaken the read while it was remote, so it must wait for them.
        if std::mem::take(&mut read.was_sent_to_peer) {
            cx.ranges.release(key, &read.sectors);
            return self.lock_read(cx, key);
        }

        let request = require(read.request.take(), "a read is at the disk only once")?;
        let is_strict = !read.has_failed_repair && cx.has_identical_peer();
        cx.submit_checked(key, if is_strict { Access::Strict } else { Access::Normal }, request);
        Ok(())
    }

    /// Requests the next packet of a read's data.
    fn read_from_peer(&mut self, cx: &mut Context<'_>, key: ReadKey) -> Checked {
        if !cx.has_up_to_date_peer() {
            return self.complete_read(cx, key, Err(IoErrorKind::Medium.into()));
        }

        let read = self.reads.get_mut(key)?;
        let end = read.sectors.end.min(read.next_sector() + cx.peer().packet_bytes / SECTOR_BYTES);
        let extent = require(extent(&(read.next_sector()..end)), "a remote read fits in one packet")?;

        read.has_peer_request = true;
        read.was_sent_to_peer = true;
        cx.ranges.change(key, &read.sectors, RangeLockKind::RemoteRead);

        cx.expect_reply();
        cx.send(DataPacket::DataRequest(BlockRequest { extent, id: key.block_id() }));
        Ok(())
    }

    pub fn read_done(&mut self, cx: &mut Context<'_>, key: ReadKey, request: Request) -> Checked {
        let read = self.reads.get_mut(key)?;
        let result = request.result;
        let bytes = request.offset..request.offset + request.len;
        read.request = Some(request);

        let Err(error) = result else { return self.complete_read(cx, key, Ok(())) };
        let is_repairable = cx.is_repairable(&error);

        // Attempts before the end of a resync do not count.
        if cx.has_identical_peer() && !std::mem::replace(&mut read.has_tried_identical_peer, true) {
            read.repairs = 0;
        }

        if is_repairable && read.repairs < REPAIRS_MAX {
            read.repairs += 1;
            cx.ranges.release(key, &read.sectors);
            cx.emit(Effect::StartRepair(bytes, Requester::Read(key)));
            return Ok(());
        }

        // The disk stays attached, because the peer's copy is no better.
        if is_repairable && read.has_failed_repair {
            if !is_mismatch(&error) {
                cx.notify(VolumeEvent::DiskIoError);
            }
            return self.complete_read(cx, key, result);
        }

        cx.emit(Effect::DataError);
        cx.emit(ApplicationStep::RecoverRead(key, error));
        Ok(())
    }

    /// Continues a read that has failed on the local disk. If that disk was detached, the peer has the data.
    pub(super) fn recover_read(&mut self, cx: &mut Context<'_>, key: ReadKey, error: IoError) -> Checked {
        if cx.has_data() { self.complete_read(cx, key, Err(error)) } else { self.start_read(cx, key) }
    }

    pub(super) fn retry_read(
        &mut self,
        cx: &mut Context<'_>,
        key: ReadKey,
        has_failed_repair: bool,
    ) -> Checked {
        self.reads.get_mut(key)?.has_failed_repair = has_failed_repair;

        self.lock_read(cx, key)
    }

    /// Handles the peer's reply to a read. `data` is `None` if the peer could not read it.
    pub fn read_reply(
        &mut self,
        cx: &mut Context<'_>,
        at: Extent,
        id: BlockId,
        data: Option<&Bufs>,
    ) -> Checked {
        let key = ReadKey::from_block_id(id);
        let Some(read) = self.reads.find_mut(key).filter(|read| read.expects(at)) else {
            cx.protocol_error(format!("received a read reply that matches no request: {at:?}"));
            return Ok(());
        };
        read.has_peer_request = false;

        match data {
            // The resync of the local disk may have ended in the meantime.
            None if cx.has_data() => {}
            None => return self.complete_read(cx, key, Err(IoErrorKind::Medium.into())),
            Some(data) => {
                let request = require(read.request.as_mut(), "a remote read is not at the disk")?;
                buffer_copy::copy_into(&mut request.bufs, read.received_bytes, data);
                read.received_bytes += u64::from(at.bytes());
            }
        }

        if read.next_sector() == read.sectors.end {
            self.complete_read(cx, key, Ok(()))
        } else {
            self.start_read(cx, key)
        }
    }

    fn complete_read(&mut self, cx: &mut Context<'_>, key: ReadKey, result: Result<(), IoError>) -> Checked {
        let read = self.reads.remove(key)?;
        cx.ranges.release(key, &read.sectors);

        cx.finish(require(read.request, "a read completes after its disk request")?, result);
        Ok(())
    }
}
