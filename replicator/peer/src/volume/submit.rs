//! Dispatches local application requests, and splits those that are too large for one packet.

use block::{IoError, IoErrorKind, Op, Request, check};
use replicator_wire::{BlockId, Features};

use super::{ReplicatedVolume, VolumeContext, VolumeOperation, WaitReason};
use crate::api::EngineAction;
use crate::buffer_copy;

/// Maximum payload of one packet.
const PART_BYTES: u64 = 1 << 20;
/// Maximum number of parts of one request in flight.
const PARTS_MAX: u32 = 16;

/// A write that is too large for one packet.
#[derive(Debug)]
pub(super) struct SplitWrite {
    request: Request,
    /// The offset within the request of the next part to submit.
    next: u64,
    /// The number of parts in flight.
    in_flight: u32,
    result: Result<(), IoError>,
}

impl SplitWrite {
    pub(super) fn into_request(self) -> Request {
        self.request
    }
}

pub(super) fn make_block_id(serial: u32, key: usize) -> BlockId {
    BlockId::from_u64(u64::from(serial) << 32 | key as u64)
}

pub(super) fn split_block_id(id: BlockId) -> (u32, usize) {
    ((id.to_u64() >> 32) as u32, (id.to_u64() & u64::from(u32::MAX)) as usize)
}

/// The most data that one packet to this peer may carry or request. Old protocol versions allow less.
pub(super) fn packet_bytes(env: &VolumeContext<'_, '_>) -> u64 {
    let peer_max = env.link.as_ref().map(|link| link.parameters.dialect.request_bytes_max());
    peer_max.map_or(PART_BYTES, |max| PART_BYTES.min(max.into()))
}

impl ReplicatedVolume {
    /// Submits an application request. It completes through [`EngineAction::Finish`].
    pub fn submit(&mut self, env: &mut VolumeContext<'_, '_>, request: Request) {
        if let Err(error) = self.check_request(&request) {
            return finish(env, request, Err(error));
        }
        if request.len == 0 && request.op != Op::Flush {
            return finish(env, request, Ok(()));
        }
        self.load.record_request(env.cx.now);
        if self.is_frozen() || self.waiters.held_count() > 0 {
            return self.waiters.hold(request);
        }
        self.start_request(env, request);
        self.advance(env);
    }

    /// Checks an application request. As in DRBD, a secondary cannot be read, because the primary may have changed the data without
    /// updating the secondary.
    fn check_request(&self, request: &Request) -> Result<(), IoError> {
        let features = self.features();
        check(request, &self.geometry(), features)?;
        if request.op == Op::Read && features.read_only {
            return Err(IoErrorKind::Fenced.into());
        }
        Ok(())
    }

    fn start_request(&mut self, env: &mut VolumeContext<'_, '_>, request: Request) {
        match request.op {
            Op::Read => self.new_read(env, request),
            Op::Flush => self.new_flush(env, request),
            Op::Map => self.report_all_mapped(env, request),
            Op::Discard if !self.peer_supports_discard(env) => finish(env, request, Ok(())),
            _ if request.len > self.part_bytes(env, request.op) => {
                let split = SplitWrite { request, next: 0, in_flight: 0, result: Ok(()) };
                let key = self.operations.insert(VolumeOperation::Split(split));
                self.submit_next_parts(env, key);
            }
            _ => self.new_write(env, request, None),
        }
    }

    /// Resumes the requests that were suspended.
    pub(super) fn thaw(&mut self, env: &mut VolumeContext<'_, '_>) {
        while !self.is_frozen()
            && let Some(request) = self.waiters.pop_held()
        {
            // The device may have become secondary or smaller in the meantime.
            match self.check_request(&request) {
                Ok(()) => self.start_request(env, request),
                Err(error) => finish(env, request, Err(error)),
            }
        }
        if !self.is_frozen() {
            for key in self.waiters.take(WaitReason::Resume) {
                self.resume_operation(env, key);
            }
        }
    }

    /// Resumes a waiting operation at the stage that it had reached.
    pub(super) fn resume_operation(&mut self, env: &mut VolumeContext<'_, '_>, key: usize) {
        match self.operations.get(key) {
            Some(VolumeOperation::Write(write)) if !write.has_begun() => self.begin_write(env, key),
            Some(VolumeOperation::Write(_)) => self.try_finish(env, key),
            Some(VolumeOperation::Flush(_)) => self.try_complete_flush(env, key),
            Some(VolumeOperation::Read(_)) => self.start_read(env, key),
            Some(VolumeOperation::PeerWrite(_)) => self.advance_peer_write(env, key),
            _ => {}
        }
    }

    fn peer_supports_discard(&self, env: &VolumeContext<'_, '_>) -> bool {
        !self.replicates_to_peer()
            || env.link.as_ref().is_none_or(|l| l.parameters.dialect.features.has(Features::TRIM))
    }

    fn part_bytes(&self, env: &VolumeContext<'_, '_>, op: Op) -> u64 {
        let zeroes = env.link.as_ref().is_none_or(|l| l.parameters.dialect.features.has(Features::WZEROES));
        match op {
            Op::Discard => 4 * PART_BYTES,
            Op::WriteZeroes { .. } if zeroes => 4 * PART_BYTES,
            _ => packet_bytes(env),
        }
    }

    /// Completes one part of a large request.
    pub(super) fn part_done(
        &mut self,
        env: &mut VolumeContext<'_, '_>,
        key: usize,
        result: Result<(), IoError>,
    ) {
        if let Some(VolumeOperation::Split(split)) = self.operations.get_mut(key) {
            split.in_flight -= 1;
            split.result = split.result.and(result);
        }
        self.submit_next_parts(env, key);
    }

    fn submit_next_parts(&mut self, env: &mut VolumeContext<'_, '_>, key: usize) {
        loop {
            let Some(VolumeOperation::Split(split)) = self.operations.get(key) else { return };
            let (op, next, len) = (split.request.op, split.next, split.request.len);
            if next == len || split.in_flight == PARTS_MAX || split.result.is_err() {
                break;
            }
            let part = (len - next).min(self.part_bytes(env, op));
            let Some(VolumeOperation::Split(split)) = self.operations.get_mut(key) else { return };
            let offset = split.request.offset + next;
            let mut request = Request::new(op, offset, part);
            if matches!(op, Op::Write { .. }) {
                request.bufs = buffer_copy::copy(env.cx.pool, &split.request.bufs, next, part);
            }
            split.next += part;
            split.in_flight += 1;
            self.new_write(env, request, Some(key));
        }
        let is_finished =
            matches!(self.operations.get(key), Some(VolumeOperation::Split(w)) if w.in_flight == 0);
        if is_finished && let Some(VolumeOperation::Split(split)) = self.operations.try_remove(key) {
            finish(env, split.request, split.result);
        }
    }

    fn report_all_mapped(&mut self, env: &mut VolumeContext<'_, '_>, mut request: Request) {
        // Report everything as mapped, because allocation is specific to each disk.
        let (offset, len) = (request.offset, request.len);
        request.extents = vec![block::Extent { offset, len, state: block::ExtentState::Mapped }];
        finish(env, request, Ok(()));
    }
}

pub(super) fn finish(env: &mut VolumeContext<'_, '_>, request: Request, result: Result<(), IoError>) {
    let result = if env.fails_requests { Err(IoErrorKind::Fenced.into()) } else { result };
    env.actions.push_back(EngineAction::Finish { volume: env.volume, request, result });
}
