//! The reports in which the nodes tell each other their settings and their progress.

use base::text::escape_unprintable;
use block::{Buf, Bufs};
use checksums::Placement;
use replicator_formats::wire::{ConnectionState, DataPacket};
use scrub::{DiskStatus, Settings};
use serde::{Deserialize, Serialize};

use super::VolumeChecksums;
use super::queries::{MESSAGE_VERSION, Message};

const REPORT_VERSION: u32 = 1;
const PAYLOAD_BYTES_MAX: usize = 4080;
/// Keeps a report within one packet.
const ERROR_CHARS_MAX: usize = 250;

/// What a running pool says about its disks.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct PoolDeclaration {
    pub(super) placement: Option<Placement>,
}

/// The JSON payload of INTEGRITY_REPORT.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Report {
    version: u32,
    pub(super) settings: Settings,
    pub(super) disk: Option<DiskStatus>,
    pub(super) error: Option<String>,
    #[serde(default)]
    pub(super) answers_queries: bool,
    #[serde(default)]
    pub(super) pool: Option<PoolDeclaration>,
    /// The generation of the pool's label that the receiver's disk must have.
    #[serde(default)]
    pub(super) paired_generation: u64,
}

impl Report {
    fn sanitized(mut self) -> Report {
        self.pool.take_if(|pool| !pool.placement.iter().all(Placement::is_valid));
        for error in self.error.iter_mut().chain(self.disk.iter_mut().flat_map(|disk| &mut disk.error)) {
            *error = escape_unprintable(error).chars().take(ERROR_CHARS_MAX).collect();
        }
        self
    }
}

/// What an INTEGRITY_REPORT packet carries.
pub(crate) enum Incoming {
    Report(Box<Report>),
    Message(Message),
}

/// Returns `None` if the payload is invalid.
pub(crate) fn decode(payload: &Bufs) -> Option<Incoming> {
    let bytes: Vec<u8> = payload.iter().flat_map(|buf| buf.iter().copied()).collect();
    if let Ok(message @ Message { version: MESSAGE_VERSION, .. }) = serde_json::from_slice(&bytes) {
        return Some(Incoming::Message(message));
    }

    serde_json::from_slice(&bytes)
        .ok()
        .filter(|report: &Report| report.version == REPORT_VERSION)
        .map(|report| Incoming::Report(Box::new(report)))
}

/// The packet for a [`Report`] or a [`Message`]; `None` if it would be too large.
pub(crate) fn encode(payload: &impl Serialize) -> Option<(DataPacket, Bufs)> {
    let bytes = serde_json::to_vec(payload).ok().filter(|bytes| bytes.len() <= PAYLOAD_BYTES_MAX)?;
    Some((DataPacket::IntegrityReport(bytes.len() as u32), Bufs::from_iter([Buf::copy_of(&bytes)])))
}

impl VolumeChecksums<'_> {
    /// The report for the peer, if the volume is connected and has settings.
    pub fn report(&self) -> Option<Report> {
        let report = Report {
            version: REPORT_VERSION,
            settings: self
                .integrity
                .wanted_settings()
                .filter(|_| self.state().connection >= ConnectionState::Connected)?,
            disk: self.scrubber().map(|scrubber| scrubber.status()),
            error: self.integrity.problem(),
            answers_queries: true,
            pool: self.integrity.own_declaration(),
            paired_generation: self.paired_generation(),
        };

        Some(report.sanitized())
    }

    /// Records a connected peer's report. Returns whether it is the first one, which must be answered.
    pub fn record_peer_report(&mut self, report: Report) -> bool {
        if let Some((scrubber, new)) = self.scrubber().zip(report.disk.as_ref()) {
            scrubber.scrub(new.scrub_round);

            let old = self.integrity.peer.as_ref().and_then(|old| old.disk.as_ref());
            if old.is_none_or(|old| old.damaged_bytes > new.damaged_bytes) {
                scrubber.retry();
            }
        }

        self.integrity.peer.replace(report.sanitized()).is_none()
    }

    /// Acts on the peer's latest report.
    pub fn follow_peer(&mut self) {
        self.follow_pairing();
        self.follow_pool();
        self.follow_settings();
        self.guide_resync();
    }
}
