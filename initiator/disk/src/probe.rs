//! Probes one LUN's identity and capabilities, one command at a time. A probe runs during a scan, after a path's session has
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
use initiator_scsi::answers::{self, Capacity, Inquiry, Modes};
use initiator_scsi::cdb::{self, Cdb};
use initiator_scsi::vpd::{self, BlockLimits, Identification, Provisioning};
use initiator_scsi::{Command, Completed, Data, Key, Outcome, Sense, Status};

use crate::{Access, Cx, UnitInfo};

/// The timeout for each command of a probe.
const COMMAND_MAX: Duration = Duration::from_secs(15);
/// The retry delay if the LUN is busy or not ready.
const PAUSE: Duration = Duration::from_millis(100);
/// The number of unit attentions, busy responses and similar retries after which a probe fails.
const RETRIES_MAX: u32 = 100;
/// The allocation length for a VPD page, mode parameters or target port groups.
const PAGE_MAX: u16 = 4096;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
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
    Map,
    Groups,
    Over,
}

/// What a probe queries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Scope {
    All,
    /// Only the access state of a known port group.
    Groups,
}

/// The reason why a probe failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Failure {
    /// No logical unit exists at this LUN.
    Absent,
    /// The session was lost.
    Lost,
    /// Any other failure, with a message.
    Refused(String),
}

/// The unit attentions that a probe received.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Seen {
    /// Power on or reset (29h).
    pub(crate) reset: bool,
    /// The target's LUN list has changed (3F/0E).
    pub(crate) luns: bool,
}

/// The state machine of one probe.
#[derive(Debug)]
pub(crate) struct Probe {
    lun: u64,
    step: Step,
    scope: Scope,
    out: bool,
    not_before: Mono,
    retries: u32,
    failure: Option<Failure>,
    seen: Seen,
    inquiry: Inquiry,
    pages: Vec<u8>,
    serial: String,
    identification: Identification,
    capacity: Option<Capacity>,
    modes: Modes,
    limits: BlockLimits,
    rotational: bool,
    provisioning: Provisioning,
    maps: bool,
    access: Option<Access>,
}

impl Probe {
    /// Creates a full probe of `lun`.
    pub(crate) fn new(lun: u64) -> Probe {
        Probe {
            lun,
            step: Step::Inquiry,
            scope: Scope::All,
            out: false,
            not_before: Mono::ZERO,
            retries: 0,
            failure: None,
            seen: Seen::default(),
            inquiry: Inquiry::default(),
            pages: Vec::new(),
            serial: String::new(),
            identification: Identification::default(),
            capacity: None,
            modes: Modes::default(),
            limits: BlockLimits::default(),
            rotational: false,
            provisioning: Provisioning::default(),
            maps: false,
            access: None,
        }
    }

    /// Creates a probe that queries only the access state of port group `group`.
    pub(crate) fn access(lun: u64, group: u16) -> Probe {
        let identification = Identification { port_group: Some(group), ..Identification::default() };
        Probe { step: Step::Groups, scope: Scope::Groups, identification, ..Probe::new(lun) }
    }

    /// The LUN field.
    pub(crate) fn lun(&self) -> u64 {
        self.lun
    }

    /// Whether this is a full probe.
    pub(crate) fn is_whole(&self) -> bool {
        self.scope == Scope::All
    }

    pub(crate) fn is_over(&self) -> bool {
        self.failure.is_some() || (self.step == Step::Over && !self.out)
    }

    /// Returns the time at which a paused probe continues.
    pub(crate) fn deadline(&self) -> Mono {
        if self.out || self.is_over() { Mono::NEVER } else { self.not_before }
    }

    /// Returns the next command, or `None` if one is in flight, or if the probe is paused or finished.
    pub(crate) fn poll(&mut self, cx: &mut Cx<'_>) -> Option<Command> {
        if self.out || self.is_over() || cx.now < self.not_before {
            return None;
        }
        let (cdb, allocation) = self.ask();
        self.out = true;
        let data = match allocation {
            0 => Data::None,
            n => Data::In(std::iter::once(cx.pool.get(usize::from(n))).collect()),
        };
        Some(Command { lun: self.lun, cdb, data, timeout: COMMAND_MAX })
    }

    fn ask(&self) -> (Cdb, u16) {
        let page = |p| (cdb::inquiry(Some(p), PAGE_MAX), PAGE_MAX);
        match self.step {
            // Request only the 36 bytes that every device has, because some devices fail on more.
            Step::Inquiry => (cdb::inquiry(None, 36), 36),
            Step::Ready | Step::Over => (cdb::test_unit_ready(), 0),
            // Some devices read only one byte of the allocation length.
            Step::Pages => (cdb::inquiry(Some(0x00), 255), 255),
            Step::Serial => (cdb::inquiry(Some(0x80), 255), 255),
            Step::Identification => page(0x83),
            Step::Capacity16 => (cdb::read_capacity16(32), 32),
            Step::Capacity10 => (cdb::read_capacity10(), 8),
            Step::Modes6 => (cdb::mode_sense6(0x08, 192), 192),
            Step::Modes10 => (cdb::mode_sense10(0x08, 192), 192),
            Step::Limits => (cdb::inquiry(Some(0xb0), 64), 64),
            Step::Characteristics => (cdb::inquiry(Some(0xb1), 64), 64),
            Step::Provisioning => (cdb::inquiry(Some(0xb2), 64), 64),
            Step::Map => (cdb::get_lba_status(0, 24), 24),
            Step::Groups => (cdb::report_target_port_groups(u32::from(PAGE_MAX)), PAGE_MAX),
        }
    }

    /// Handles the command's completion.
    pub(crate) fn completed(&mut self, cx: &mut Cx<'_>, completed: &Completed) {
        if !std::mem::take(&mut self.out) {
            return;
        }
        match &completed.outcome {
            Outcome::Lost { .. } => self.failure = Some(Failure::Lost),
            Outcome::Aborted => self.pause(cx, PAUSE, "a reset ends its commands"),
            Outcome::TimedOut => self.pause(cx, Duration::ZERO, "it does not answer in time"),
            Outcome::Answered { status: Status::Good, .. } => self.good(&completed.received()),
            Outcome::Answered { status: Status::CheckCondition, sense, .. } => {
                self.refused(cx, Sense::parse(sense), &completed.received());
            }
            Outcome::Answered { status: Status::ReservationConflict, .. } => self.skip(),
            Outcome::Answered { status, .. } => self.pause(cx, PAUSE, &format!("it answers {status:?}")),
        }
    }

    /// Retries the current step after `pause`, unless the retry limit is reached.
    fn pause(&mut self, cx: &Cx<'_>, pause: Duration, why: &str) {
        // A timeout takes so long that it counts for more than a busy response.
        self.retries += if pause.is_zero() { RETRIES_MAX / 3 } else { 1 };
        self.not_before = cx.now + pause;
        if self.retries > RETRIES_MAX {
            self.failure = Some(Failure::Refused(format!("{:?}: {why}", self.step)));
        }
    }

    fn refused(&mut self, cx: &Cx<'_>, sense: Sense, data: &[u8]) {
        match sense.key {
            Key::RecoveredError | Key::NoSense if !sense.deferred => self.good(data),
            Key::UnitAttention => {
                self.seen.reset |= sense.code() == 0x29;
                self.seen.luns |= sense.asc == 0x3f0e;
                self.retries += 1;
                if self.retries > RETRIES_MAX {
                    let why = format!("unit attentions without end, the last {sense}");
                    self.failure = Some(Failure::Refused(why));
                } else if !matches!(self.step, Step::Inquiry | Step::Ready) && self.scope == Scope::All {
                    // The data read so far may have changed.
                    self.step = Step::Ready;
                }
            }
            Key::NotReady => match (sense.asc, self.step) {
                (0x040a..=0x040c, Step::Ready | Step::Capacity16 | Step::Capacity10) => self.skip(),
                (_, Step::Ready | Step::Capacity16 | Step::Capacity10) => {
                    self.pause(cx, PAUSE, &format!("it is not ready: {sense}"));
                }
                _ => self.skip(),
            },
            Key::AbortedCommand => self.pause(cx, PAUSE, &sense.to_string()),
            Key::IllegalRequest if sense.code() == 0x25 => self.failure = Some(Failure::Absent),
            _ if self.step == Step::Inquiry || self.step == Step::Capacity10 => {
                self.failure = Some(Failure::Refused(format!("{:?}: {sense}", self.step)));
            }
            _ => self.skip(),
        }
    }

    /// Skips a step that the LUN does not support.
    fn skip(&mut self) {
        self.step = match self.step {
            // Fall back to READ CAPACITY(10) and MODE SENSE(10).
            Step::Capacity16 => Step::Capacity10,
            Step::Modes6 => Step::Modes10,
            Step::Modes10 => self.after(Step::Modes10),
            step => self.after(step),
        };
    }

    fn good(&mut self, b: &[u8]) {
        match self.step {
            Step::Inquiry => match answers::inquiry(b) {
                Some(i) if i.qualifier == 0 && i.device_type != 0x1f => self.inquiry = i,
                Some(_) => self.failure = Some(Failure::Absent),
                None => self.failure = Some(Failure::Refused("INQUIRY: an answer without content".into())),
            },
            Step::Pages => self.pages = vpd::supported_pages(b),
            Step::Serial => self.serial = vpd::serial(b),
            Step::Identification => {
                self.identification = vpd::identification(b, &self.inquiry.vendor, &self.inquiry.product);
            }
            Step::Capacity16 => match answers::capacity16(b) {
                Some(c) => self.capacity = Some(c),
                None => return self.skip(),
            },
            Step::Capacity10 => match answers::capacity10(b) {
                Some((Some(blocks), block_bytes)) => {
                    let (provisioned, unmapped_zeroes) = (false, false);
                    let capacity =
                        Capacity { blocks, block_bytes, physical_exponent: 0, provisioned, unmapped_zeroes };
                    self.capacity = Some(capacity);
                }
                _ => self.failure = Some(Failure::Refused("READ CAPACITY: no size".into())),
            },
            Step::Modes6 | Step::Modes10 => match answers::modes(b, self.step == Step::Modes10) {
                Some(m) if m.write_cache.is_some() || self.step == Step::Modes10 => self.modes = m,
                _ => return self.skip(),
            },
            Step::Limits => self.limits = vpd::block_limits(b),
            Step::Characteristics => self.rotational = vpd::rotational(b),
            Step::Provisioning => self.provisioning = vpd::provisioning(b),
            Step::Map => self.maps = !answers::block_statuses(b).is_empty(),
            Step::Groups => {
                let groups = answers::port_groups(b);
                let own = |g: &&answers::PortGroup| Some(g.id) == self.identification.port_group;
                self.access = groups.iter().find(own).map(|g| Access::from_code(g.state));
            }
            Step::Ready | Step::Over => {}
        }
        self.step = self.after(self.step);
    }

    /// Returns the next step that applies to this LUN.
    fn after(&self, step: Step) -> Step {
        if self.scope != Scope::All {
            return Step::Over;
        }
        let disk = self.inquiry.device_type == 0;
        let has = |page| disk && self.pages.contains(&page);
        let provisioned = self.capacity.is_some_and(|c| c.provisioned);
        let order = [
            (Step::Inquiry, true),
            (Step::Ready, disk),
            (Step::Pages, true),
            (Step::Serial, self.pages.contains(&0x80)),
            (Step::Identification, self.pages.contains(&0x83)),
            (Step::Capacity16, disk),
            (Step::Capacity10, false),
            (Step::Modes6, disk),
            (Step::Modes10, false),
            (Step::Limits, has(0xb0)),
            (Step::Characteristics, has(0xb1)),
            (Step::Provisioning, has(0xb2)),
            (Step::Map, provisioned),
            (Step::Groups, self.inquiry.port_groups && self.identification.port_group.is_some()),
        ];
        let next = order.iter().skip_while(|s| s.0 != step).skip(1).find(|s| s.1);
        next.map_or(Step::Over, |s| s.0)
    }

    /// Returns the unit attentions that the probe received.
    pub(crate) fn seen(&self) -> Seen {
        self.seen
    }

    /// The access state that was found.
    pub(crate) fn found_access(&self) -> Option<Access> {
        self.access
    }

    /// Returns the LUN's identity and capabilities, once the probe has finished.
    pub(crate) fn result(&self) -> Result<UnitInfo, Failure> {
        if let Some(failure) = &self.failure {
            return Err(failure.clone());
        }
        let designator = if self.identification.designator.is_empty() {
            vpd::name_by_serial(&self.inquiry.vendor, &self.inquiry.product, &self.serial)
        } else {
            self.identification.designator.clone()
        };
        let geometry = self.geometry().map_err(Failure::Refused)?;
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
            is_named: self.identification.is_named && !initiator_scsi::named::counts(&self.serial),
            vendor: self.inquiry.vendor.clone(),
            product: self.inquiry.product.clone(),
            revision: self.inquiry.revision.clone(),
            serial: self.serial.clone(),
            geometry,
            features: Features {
                read_only: self.modes.write_protected,
                discard: unmaps || write_same_unmaps,
                discard_zeroes: zeroes,
                volatile_cache: self.modes.write_cache.unwrap_or(true),
                // Otherwise an unmapped block is not a hole, because it may read as anything.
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
        })
    }

    fn geometry(&self) -> Result<Geometry, String> {
        // The default if there is no medium, or if the path does not report a size yet.
        let nothing = Capacity {
            blocks: 0,
            block_bytes: 512,
            physical_exponent: 0,
            provisioned: false,
            unmapped_zeroes: false,
        };
        let c = self.capacity.unwrap_or(nothing);
        let block = c.block_bytes;
        if !block.is_power_of_two() || !(512..=65536).contains(&block) {
            return Err(format!("blocks of {block} bytes; a power of two from 512 to 65536 would do"));
        }
        let size_bytes = c
            .blocks
            .checked_mul(u64::from(block))
            .ok_or_else(|| format!("{} blocks are too many", c.blocks))?;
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
