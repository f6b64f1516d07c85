//! Queries one LUN's identity and capabilities, one command at a time. A probe runs during a scan, after a path's session has
//! recovered, and when the LUN reports a change.
//!
//! ```text
//!  INQUIRY ▶ TEST UNIT READY ▶ VPD pages ▶ READ CAPACITY ▶ MODE SENSE ▶ GET LBA STATUS ▶ REPORT TARGET PORT GROUPS ▶ done
//!                  ▲ a unit attention during the probe restarts it here
//! ```
//!
//! Anything that the LUN does not report has a safe default: no limits without a Block Limits page, and a volatile cache without
//! a caching page. A standby path reports the LUN's identity but not its size, so the result has size 0.

use std::time::Duration;

use base::Mono;
use block::{Features, Geometry};

use crate::disk::{DiskContext, PathAccessState, UnitInfo};
use crate::scsi::cdb::{self, Cdb};
use crate::scsi::parameter_data::{self, Capacity, Inquiry, ModeParameters};
use crate::scsi::vpd::{self, BlockLimits, CacheContinuity, Identification, Provisioning};
use crate::scsi::{Command, CommandData, CommandOutcome, CompletedCommand, Sense, SenseKey, Status};

const PROBE_COMMAND_TIMEOUT: Duration = Duration::from_secs(15);
/// The retry delay if the LUN is busy or not ready.
const BUSY_RETRY_DELAY: Duration = Duration::from_millis(100);
/// The number of unit attentions, busy responses and similar retries after which a probe fails.
const RETRIES_MAX: u32 = 100;
/// The allocation length for a VPD page, mode parameters or target port groups.
const PAGE_MAX: u16 = 4096;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ProbeStep {
    Inquiry,
    Ready,
    Pages,
    Serial,
    Identification,
    Capacity16,
    Capacity10,
    Modes6,
    Modes10,
    Limits,
    Characteristics,
    Provisioning,
    Continuity,
    Map,
    Groups,
    Finished,
}

/// What a probe queries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ProbeScope {
    All,
    /// Only the access state of a known port group.
    Groups,
}

/// The reason why a probe failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ProbeFailure {
    /// No logical unit exists at this LUN.
    NoLun,
    /// The session was lost.
    SessionLost,
    /// Any other failure, with a message.
    Other(String),
}

/// Why a LUN's reported capacity is unusable.
#[derive(Debug, thiserror::Error)]
enum GeometryError {
    #[error("unsupported block size of {0} bytes: expected a power of two from 512 to 65536")]
    BlockSize(u32),
    #[error("the capacity of {0} blocks is too large")]
    TooManyBlocks(u64),
}

/// The unit attentions that a probe received.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ProbeAttentions {
    /// Power on or reset (29h), or a deferred error.
    pub(crate) reset: bool,
    /// The target's LUN list has changed (3F/0E).
    pub(crate) luns: bool,
}

/// The state machine of one probe.
#[derive(Debug)]
pub(crate) struct LunProbe {
    lun: u64,
    step: ProbeStep,
    scope: ProbeScope,
    is_command_in_flight: bool,
    not_before: Mono,
    retries: u32,
    failure: Option<ProbeFailure>,
    attentions: ProbeAttentions,
    inquiry: Inquiry,
    pages: Vec<u8>,
    serial: String,
    identification: Identification,
    capacity: Option<Capacity>,
    modes: ModeParameters,
    limits: BlockLimits,
    rotational: bool,
    provisioning: Provisioning,
    continuity: Option<CacheContinuity>,
    maps: bool,
    access: Option<PathAccessState>,
}

impl LunProbe {
    /// Creates a full probe of `lun`.
    pub(crate) fn new(lun: u64) -> LunProbe {
        LunProbe {
            lun,
            step: ProbeStep::Inquiry,
            scope: ProbeScope::All,
            is_command_in_flight: false,
            not_before: Mono::ZERO,
            retries: 0,
            failure: None,
            attentions: ProbeAttentions::default(),
            inquiry: Inquiry::default(),
            pages: Vec::new(),
            serial: String::new(),
            identification: Identification::default(),
            capacity: None,
            modes: ModeParameters::default(),
            limits: BlockLimits::default(),
            rotational: false,
            provisioning: Provisioning::default(),
            continuity: None,
            maps: false,
            access: None,
        }
    }

    /// Creates a probe that queries only the access state of port group `group`.
    pub(crate) fn access(lun: u64, group: u16) -> LunProbe {
        let identification = Identification { port_group: Some(group), ..Identification::default() };
        LunProbe { step: ProbeStep::Groups, scope: ProbeScope::Groups, identification, ..LunProbe::new(lun) }
    }

    /// The LUN field.
    pub(crate) fn lun(&self) -> u64 {
        self.lun
    }

    pub(crate) fn is_full_probe(&self) -> bool {
        self.scope == ProbeScope::All
    }

    pub(crate) fn is_finished(&self) -> bool {
        self.failure.is_some() || (self.step == ProbeStep::Finished && !self.is_command_in_flight)
    }

    /// Returns the time at which a paused probe continues.
    pub(crate) fn deadline(&self) -> Mono {
        if self.is_command_in_flight || self.is_finished() { Mono::NEVER } else { self.not_before }
    }

    /// Returns the next command, or `None` if one is in flight, or if the probe is paused or finished.
    pub(crate) fn poll(&mut self, cx: &mut DiskContext<'_>) -> Option<Command> {
        if self.is_command_in_flight || self.is_finished() || cx.now < self.not_before {
            return None;
        }

        let (cdb, allocation) = self.next_command();
        self.is_command_in_flight = true;

        let data = match allocation {
            0 => CommandData::None,
            n => CommandData::In(std::iter::once(cx.pool.get(usize::from(n))).collect()),
        };

        Some(Command { lun: self.lun, cdb, data, timeout: PROBE_COMMAND_TIMEOUT })
    }

    fn next_command(&self) -> (Cdb, u16) {
        let page = |p| (cdb::inquiry(Some(p), PAGE_MAX), PAGE_MAX);
        match self.step {
            // Request only the 36 bytes that every device has, because some devices fail on more.
            ProbeStep::Inquiry => (cdb::inquiry(None, 36), 36),
            ProbeStep::Ready | ProbeStep::Finished => (cdb::test_unit_ready(), 0),
            // Some devices read only one byte of the allocation length.
            ProbeStep::Pages => (cdb::inquiry(Some(0x00), 255), 255),
            ProbeStep::Serial => (cdb::inquiry(Some(0x80), 255), 255),
            ProbeStep::Identification => page(0x83),
            ProbeStep::Capacity16 => (cdb::read_capacity16(32), 32),
            ProbeStep::Capacity10 => (cdb::read_capacity10(), 8),
            ProbeStep::Modes6 => (cdb::mode_sense6(0x08, 192), 192),
            ProbeStep::Modes10 => (cdb::mode_sense10(0x08, 192), 192),
            ProbeStep::Limits => (cdb::inquiry(Some(0xb0), 64), 64),
            ProbeStep::Characteristics => (cdb::inquiry(Some(0xb1), 64), 64),
            ProbeStep::Provisioning => (cdb::inquiry(Some(0xb2), 64), 64),
            ProbeStep::Continuity => {
                (cdb::inquiry(Some(vpd::CONTINUITY_PAGE), vpd::CONTINUITY_BYTES), vpd::CONTINUITY_BYTES)
            }
            ProbeStep::Map => (cdb::get_lba_status(0, 24), 24),
            ProbeStep::Groups => (cdb::report_target_port_groups(u32::from(PAGE_MAX)), PAGE_MAX),
        }
    }

    /// Handles the command's completion.
    pub(crate) fn completed(&mut self, cx: &mut DiskContext<'_>, completed: &CompletedCommand) {
        if !std::mem::take(&mut self.is_command_in_flight) {
            return;
        }
        match &completed.outcome {
            CommandOutcome::ConnectionLost { .. } => self.failure = Some(ProbeFailure::SessionLost),
            CommandOutcome::Aborted => {
                self.retry_after(cx, BUSY_RETRY_DELAY, "the command was aborted by a reset");
            }
            CommandOutcome::TimedOut => self.retry_after(cx, Duration::ZERO, "the command timed out"),
            CommandOutcome::Completed { status: Status::Good, .. } => {
                self.on_good_status(&completed.received());
            }
            CommandOutcome::Completed { status: Status::CheckCondition, sense, .. } => {
                self.on_check_condition(cx, Sense::parse(sense), &completed.received());
            }
            CommandOutcome::Completed { status: Status::ReservationConflict, .. } => self.skip(),
            CommandOutcome::Completed { status, .. } => {
                self.retry_after(cx, BUSY_RETRY_DELAY, &format!("the LUN returned status {status:?}"));
            }
        }
    }

    /// Retries the current step after `delay`, unless the retry limit is reached.
    fn retry_after(&mut self, cx: &DiskContext<'_>, delay: Duration, reason: &str) {
        // A timeout takes much longer than a busy response, so it uses up a third of the retry limit.
        self.retries += if delay.is_zero() { RETRIES_MAX / 3 } else { 1 };
        self.not_before = cx.now + delay;

        if self.retries > RETRIES_MAX {
            self.failure = Some(ProbeFailure::Other(format!("{:?}: {reason}", self.step)));
        }
    }

    fn on_check_condition(&mut self, cx: &DiskContext<'_>, sense: Sense, data: &[u8]) {
        // A deferred error is reported only once, and may concern a completed write.
        self.attentions.reset |= sense.deferred;

        match sense.key {
            SenseKey::RecoveredError | SenseKey::NoSense if !sense.deferred => self.on_good_status(data),
            SenseKey::UnitAttention => {
                self.attentions.reset |= sense.code() == 0x29;
                self.attentions.luns |= sense.asc == 0x3f0e;
                self.retries += 1;

                if self.retries > RETRIES_MAX {
                    let reason = format!("too many unit attentions; the last was {sense}");
                    self.failure = Some(ProbeFailure::Other(reason));
                } else if !matches!(self.step, ProbeStep::Inquiry | ProbeStep::Ready)
                    && self.scope == ProbeScope::All
                {
                    // The data read so far may have changed.
                    self.step = ProbeStep::Ready;
                }
            }
            SenseKey::NotReady => match (sense.asc, self.step) {
                (0x040a..=0x040c, ProbeStep::Ready | ProbeStep::Capacity16 | ProbeStep::Capacity10) => {
                    self.skip();
                }
                (_, ProbeStep::Ready | ProbeStep::Capacity16 | ProbeStep::Capacity10) => {
                    self.retry_after(cx, BUSY_RETRY_DELAY, &format!("the LUN is not ready: {sense}"));
                }
                _ => self.skip(),
            },
            SenseKey::AbortedCommand => self.retry_after(cx, BUSY_RETRY_DELAY, &sense.to_string()),
            SenseKey::IllegalRequest if sense.code() == 0x25 => self.failure = Some(ProbeFailure::NoLun),
            _ if self.step == ProbeStep::Inquiry || self.step == ProbeStep::Capacity10 => {
                self.failure = Some(ProbeFailure::Other(format!("{:?}: {sense}", self.step)));
            }
            _ => self.skip(),
        }
    }

    /// Skips a step that the LUN does not support.
    fn skip(&mut self) {
        self.step = match self.step {
            // Fall back to READ CAPACITY(10) and MODE SENSE(10).
            ProbeStep::Capacity16 => ProbeStep::Capacity10,
            ProbeStep::Modes6 => ProbeStep::Modes10,
            ProbeStep::Modes10 => self.next_step(ProbeStep::Modes10),
            step => self.next_step(step),
        };
    }

    fn on_good_status(&mut self, b: &[u8]) {
        match self.step {
            ProbeStep::Inquiry => match parameter_data::inquiry(b) {
                Some(i) if i.qualifier == 0 && i.device_type != 0x1f => self.inquiry = i,
                Some(_) => self.failure = Some(ProbeFailure::NoLun),
                None => {
                    self.failure = Some(ProbeFailure::Other("INQUIRY returned no usable data".into()));
                }
            },
            ProbeStep::Pages => self.pages = vpd::supported_pages(b),
            ProbeStep::Serial => self.serial = vpd::serial(b),
            ProbeStep::Identification => {
                self.identification = vpd::identification(b, &self.inquiry.vendor, &self.inquiry.product);
            }
            ProbeStep::Capacity16 => match parameter_data::capacity16(b) {
                Some(c) => self.capacity = Some(c),
                None => return self.skip(),
            },
            ProbeStep::Capacity10 => match parameter_data::capacity10(b) {
                Some((Some(blocks), block_bytes)) => {
                    let provisioned = false;
                    let unmapped_zeroes = false;
                    let capacity =
                        Capacity { blocks, block_bytes, physical_exponent: 0, provisioned, unmapped_zeroes };

                    self.capacity = Some(capacity);
                }
                _ => self.failure = Some(ProbeFailure::Other("READ CAPACITY returned no size".into())),
            },
            ProbeStep::Modes6 | ProbeStep::Modes10 => {
                match parameter_data::modes(b, self.step == ProbeStep::Modes10) {
                    Some(m) if m.write_cache.is_some() || self.step == ProbeStep::Modes10 => self.modes = m,
                    _ => return self.skip(),
                }
            }
            ProbeStep::Limits => self.limits = vpd::block_limits(b),
            ProbeStep::Characteristics => self.rotational = vpd::rotational(b),
            ProbeStep::Provisioning => self.provisioning = vpd::provisioning(b),
            ProbeStep::Continuity => self.continuity = vpd::cache_continuity(b),
            ProbeStep::Map => self.maps = !parameter_data::block_statuses(b).is_empty(),
            ProbeStep::Groups => {
                let groups = parameter_data::port_groups(b);
                let is_own_group =
                    |g: &&parameter_data::PortGroup| Some(g.id) == self.identification.port_group;
                self.access = groups.iter().find(is_own_group).map(|g| PathAccessState::from_code(g.state));
            }
            ProbeStep::Ready | ProbeStep::Finished => {}
        }
        self.step = self.next_step(self.step);
    }

    /// Returns the next step that applies to this LUN.
    fn next_step(&self, step: ProbeStep) -> ProbeStep {
        if self.scope != ProbeScope::All {
            return ProbeStep::Finished;
        }

        let disk = self.inquiry.device_type == 0;
        let has = |page| disk && self.pages.contains(&page);
        let provisioned = self.capacity.is_some_and(|c| c.provisioned);
        let order = [
            (ProbeStep::Inquiry, true),
            (ProbeStep::Ready, disk),
            (ProbeStep::Pages, true),
            (ProbeStep::Serial, self.pages.contains(&0x80)),
            (ProbeStep::Identification, self.pages.contains(&0x83)),
            (ProbeStep::Capacity16, disk),
            (ProbeStep::Capacity10, false),
            (ProbeStep::Modes6, disk),
            (ProbeStep::Modes10, false),
            (ProbeStep::Limits, has(0xb0)),
            (ProbeStep::Characteristics, has(0xb1)),
            (ProbeStep::Provisioning, has(0xb2)),
            (ProbeStep::Continuity, has(vpd::CONTINUITY_PAGE)),
            (ProbeStep::Map, provisioned),
            (ProbeStep::Groups, self.inquiry.port_groups && self.identification.port_group.is_some()),
        ];

        let next = order.iter().skip_while(|s| s.0 != step).skip(1).find(|s| s.1);
        next.map_or(ProbeStep::Finished, |s| s.0)
    }

    /// Returns the unit attentions that the probe received.
    pub(crate) fn attentions(&self) -> ProbeAttentions {
        self.attentions
    }

    /// Returns whether the LUN has reported a power-on or reset, and removes it from [`LunProbe::attentions`].
    pub(crate) fn take_reset(&mut self) -> bool {
        std::mem::take(&mut self.attentions.reset)
    }

    /// The access state that was found.
    pub(crate) fn probed_access_state(&self) -> Option<PathAccessState> {
        self.access
    }

    /// Returns the LUN's identity and capabilities, once the probe has finished.
    pub(crate) fn result(&self) -> Result<UnitInfo, ProbeFailure> {
        if let Some(failure) = &self.failure {
            return Err(failure.clone());
        }

        let designator = if self.identification.designator.is_empty() {
            vpd::name_by_serial(&self.inquiry.vendor, &self.inquiry.product, &self.serial)
        } else {
            self.identification.designator.clone()
        };

        let geometry = self.geometry().map_err(|e| ProbeFailure::Other(e.to_string()))?;
        let block = u64::from(geometry.logical_block_bytes);
        let bytes = |blocks: u64| blocks.saturating_mul(block);
        let provisioned = self.capacity.is_some_and(|c| c.provisioned);
        let zeroes = self.capacity.is_some_and(|c| c.unmapped_zeroes);
        let unmaps = provisioned && self.provisioning.unmap && self.limits.unmap_max > 0;

        let write_same_unmaps = provisioned && self.provisioning.write_same;
        Ok(UnitInfo {
            lun: self.lun,
            device_type: self.inquiry.device_type,
            designator,
            is_name_derived: self.identification.is_name_derived
                && !crate::scsi::designator::is_counter(&self.serial),
            vendor: self.inquiry.vendor.clone(),
            product: self.inquiry.product.clone(),
            revision: self.inquiry.revision.clone(),
            serial: self.serial.clone(),
            geometry,
            features: Features {
                read_only: self.modes.write_protected,
                discard: unmaps || write_same_unmaps,
                // A discard uses UNMAP if it can, and the LUN may ignore any part of that (SBC-3 4.7.3.4).
                discard_zeroes: zeroes && write_same_unmaps && !unmaps,
                zero_holes: zeroes,
                volatile_cache: self.modes.write_cache.unwrap_or(true),
                // An unmapped block counts as a hole only if it reads as zeroes.
                maps: self.maps && zeroes,
                rotational: self.rotational,
            },
            transfer_bytes_max: bytes(u64::from(self.limits.transfer_max)),
            unmap_bytes_max: if unmaps { bytes(u64::from(self.limits.unmap_max)) } else { 0 },
            unmap_descriptors_max: if unmaps { self.limits.unmap_descriptors_max.max(1) } else { 0 },
            write_same_bytes_max: bytes(self.limits.write_same_max),
            write_same_unmaps: write_same_unmaps && zeroes,
            fua: self.modes.fua,
            access: self.access.zip(self.identification.port_group),
            continuity_clock: self.continuity.map(|continuity| continuity.clock),
        })
    }

    fn geometry(&self) -> Result<Geometry, GeometryError> {
        // The default if there is no medium, or if the path does not report a size yet.
        let empty_capacity = Capacity {
            blocks: 0,
            block_bytes: 512,
            physical_exponent: 0,
            provisioned: false,
            unmapped_zeroes: false,
        };

        let c = self.capacity.unwrap_or(empty_capacity);
        let block = c.block_bytes;
        if !block.is_power_of_two() || !(512..=65536).contains(&block) {
            return Err(GeometryError::BlockSize(block));
        }

        let size_bytes =
            c.blocks.checked_mul(u64::from(block)).ok_or(GeometryError::TooManyBlocks(c.blocks))?;
        Ok(Geometry {
            size_bytes,
            logical_block_bytes: block,
            physical_block_bytes: block << c.physical_exponent.min(8),
            optimal_io_bytes: self.limits.transfer_optimal.saturating_mul(block),
            discard_granularity_bytes: match self.limits.unmap_granularity {
                0 if c.provisioned => block,
                n => n.saturating_mul(block),
            },
        })
    }
}
