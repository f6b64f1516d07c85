//! The checksums of replicated volumes.
//!
//! Each node verifies and scrubs its own disk. Once a second, it reports its settings and its progress to a Plinth peer. A node adopts newer
//! settings and joins a newer scrub, so one command covers both disks, and a replaced node needs none.

mod channels;
mod control;

use std::sync::Arc;
use std::time::Instant;

use base::text::escape_unprintable;
use block::{Buf, Bufs};
use replicator_wire::{ConnectionState, DataPacket, DiskState};
use scrub::{DiskStatus, IntegrityStatus, Scrubber, Settings};
use serde::{Deserialize, Serialize};

use crate::engine::ReplicationEngine;
use crate::resource::EngineVolume;
pub(crate) use channels::DiskChecksums;
pub use control::IntegrityError;
pub(crate) use control::{IntegrityControl, PreparedChecksums};

const REPORT_VERSION: u32 = 1;
/// Keeps a report within one packet.
const ERROR_CHARS_MAX: usize = 250;
/// How many rounds of the disk watch pass before settings that have failed are applied again.
const RETRY_ROUNDS: u64 = 30;

/// The JSON payload of INTEGRITY_REPORT.
#[derive(Debug, Serialize, Deserialize)]
struct Report {
    version: u32,
    settings: Settings,
    disk: Option<DiskStatus>,
    error: Option<String>,
}

impl Report {
    fn sanitized(mut self) -> Report {
        for error in self.error.iter_mut().chain(self.disk.iter_mut().flat_map(|disk| &mut disk.error)) {
            *error = escape_unprintable(error).chars().take(ERROR_CHARS_MAX).collect();
        }
        self
    }
}

/// The part of a volume's state that outlives its disk.
#[derive(Default)]
pub(crate) struct VolumeIntegrity {
    settings: Option<Settings>,
    is_on_by_default: bool,
    file: String,
    error: Option<String>,
    peer: Option<Report>,
    /// The first round in which a background change may start.
    next_change_round: u64,
}

/// The engine-wide state.
#[derive(Default)]
pub(crate) struct EngineIntegrity {
    control: Option<Arc<IntegrityControl>>,
    /// The scrubbers of detached disks, each with the time until which commands wait for it.
    closing: Vec<(Arc<Scrubber>, Instant)>,
}

impl EngineVolume {
    fn scrubber(&self) -> Option<&Arc<Scrubber>> {
        self.disk.as_ref()?.checksums.scrubber()
    }

    pub fn integrity_status(&self) -> Option<IntegrityStatus> {
        let VolumeIntegrity { settings, file, error, peer, .. } = &self.integrity;
        (settings.is_some() || error.is_some()).then(|| IntegrityStatus {
            settings: *settings,
            file: file.clone(),
            local: self.scrubber().map(|scrubber| scrubber.status()),
            is_replicated: true,
            peer: peer.as_ref().and_then(|report| report.disk.clone()),
            damaged: Vec::new(),
            error: error.clone(),
            peer_error: peer.as_ref().and_then(|report| report.error.clone()),
        })
    }

    /// Reacts to a change of the replica's state.
    pub fn retry_repairs(&mut self) {
        if !self.has_peer_disk() {
            self.integrity.peer = None;
        }
        self.scrubber().inspect(|scrubber| scrubber.retry());
    }

    fn has_peer_disk(&self) -> bool {
        self.reported_state.connection >= ConnectionState::Connected
            && self.reported_state.peer_disk >= DiskState::Inconsistent
    }
}

impl ReplicationEngine {
    /// Runs once per round of the disk watch. `oldest_round` is that of the disk's oldest request.
    pub fn watch_integrity(&mut self, key: u32, number: u16, oldest_round: u64) {
        let Some(volume) = self.volume(key, number) else { return };
        if let Some((disk, settings)) = volume.disk.as_mut().zip(volume.integrity.settings) {
            disk.checksums.finish_switch(oldest_round, settings.scrub_every_seconds);
        }
        self.follow_settings(key, number);
        self.send_integrity_report(key, number);
    }

    fn send_integrity_report(&mut self, key: u32, number: u16) -> Option<()> {
        self.established_link_mut(key).filter(|link| link.peer_has_integrity)?;
        let status = self.volume(key, number).filter(|volume| volume.has_peer_disk())?.integrity_status()?;
        let report = Report {
            version: REPORT_VERSION,
            settings: status.settings?,
            disk: status.local,
            error: status.error,
        };
        let bytes = serde_json::to_vec(&report.sanitized()).ok()?;
        self.send_data_packet(
            key,
            number,
            &DataPacket::IntegrityReport(bytes.len() as u32),
            Bufs::from_iter([Buf::copy_of(&bytes)]),
        );
        Some(())
    }

    pub fn handle_integrity_report(&mut self, key: u32, number: u16, payload: &Bufs) {
        let bytes: Vec<u8> = payload.iter().flat_map(|buf| buf.iter().copied()).collect();
        let Ok(report @ Report { version: REPORT_VERSION, .. }) = serde_json::from_slice(&bytes) else {
            return self.handle_link_lost(key, "received an invalid INTEGRITY_REPORT".to_owned());
        };
        let Some(volume) = self.volume(key, number).filter(|volume| volume.has_peer_disk()) else { return };
        if let Some((scrubber, new)) = volume.scrubber().zip(report.disk.as_ref()) {
            scrubber.scrub(new.scrub_round);
            if volume
                .integrity
                .peer
                .as_ref()
                .and_then(|old| old.disk.as_ref())
                .is_none_or(|old| old.damaged_bytes > new.damaged_bytes)
            {
                scrubber.retry();
            }
        }
        volume.integrity.peer = Some(report.sanitized());
        self.follow_settings(key, number);
    }

    /// Applies the peer's settings if they are newer, or retries the local ones.
    fn follow_settings(&mut self, key: u32, number: u16) -> Option<()> {
        let (round, control) = (self.disk_watch.round, self.integrity.control.clone()?);
        let EngineVolume { minor, integrity: state, disk: Some(_), .. } = self.volume(key, number)? else {
            return None;
        };
        let local = state.settings.or_else(|| state.is_on_by_default.then(Settings::default));
        let (minor, wanted) = (*minor, local.max(state.peer.as_ref().map(|report| report.settings))?);
        if round < state.next_change_round || state.settings == Some(wanted) && state.error.is_none() {
            return None;
        }
        let change = move || {
            let result =
                control.change(minor, |current| current.map_or(wanted, |current| current.max(wanted)));
            control.engine.post_unbounded(move |engine| {
                let Some(state) = engine.volume(key, number).map(|volume| &mut volume.integrity) else {
                    return;
                };
                state.next_change_round = round + if result.is_ok() { 0 } else { RETRY_ROUNDS };
                if let Err(error @ IntegrityError::Store(_)) = result {
                    (state.settings, state.error) =
                        (state.settings.max(Some(wanted)), Some(error.to_string()));
                }
            });
        };
        // If no thread can start, the next round tries again.
        task::detach("replica-checksum", change).ok().map(|()| state.next_change_round = u64::MAX)
    }
}
