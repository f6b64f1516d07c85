//! The registers of a controller, its admin commands, and what it has told its host about the subsystem.

mod events;
mod identify;
mod logs;

use std::collections::BTreeSet;
use std::sync::Arc;

use base::Mono;
use events::{Events, Notice};

use crate::api::{DiscoveryLog, HostAccess};
use crate::controller::Controller;
use crate::entry::{Entry, Page, le64};
use crate::limits::COMMANDS_MAX;
use crate::status::Status;

const GET_LOG_PAGE: u8 = 0x02;
const IDENTIFY: u8 = 0x06;
const ABORT: u8 = 0x08;
const SET_FEATURES: u8 = 0x09;
const GET_FEATURES: u8 = 0x0a;
const EVENT_REQUEST: u8 = 0x0c;
const KEEP_ALIVE: u8 = 0x18;
const OPCODES: [u8; 7] =
    [GET_LOG_PAGE, IDENTIFY, ABORT, SET_FEATURES, GET_FEATURES, EVENT_REQUEST, KEEP_ALIVE];

const ANA_LOG: u8 = 0x0c;

const WRITE_CACHE: u8 = 0x06;
const QUEUE_COUNT: u8 = 0x07;
const EVENT_CONFIGURATION: u8 = 0x0b;
const KEEP_ALIVE_TIMER: u8 = 0x0f;
const HOST_ID: u8 = 0x81;

/// CAP: the queue size, contiguous queues, 7.5 s to become ready, and the NVM command set.
const CAPABILITIES: u64 = (COMMANDS_MAX as u64 - 1) | 1 << 16 | 15 << 24 | 1 << 37;
/// CC.EN, and CSTS.RDY.
const ENABLED: u32 = 1;
/// CC.CSS, CC.MPS and CC.AMS, for which only 0 is supported.
const UNSUPPORTED_CONFIGURATION: u32 = 0x3ff0;
const SHUTDOWN_REQUESTED: u32 = 0b11 << 14;
const FATAL_STATUS: u32 = 0b10;
const SHUTDOWN_COMPLETE: u32 = 0b10 << 2;

/// The result of a command that has not failed.
pub(crate) enum Reply {
    Value(u64),
    /// The data, which is padded to the command's length.
    Data(Vec<u8>),
    /// It completes when an event occurs.
    Pending,
}

/// The controller's view of its subsystem.
pub(crate) enum Subject {
    Discovery(DiscoveryLog),
    Storage(Arc<HostAccess>),
}

/// The state of an admin queue.
pub(crate) struct Admin {
    controller: Arc<Controller>,
    subject: Subject,
    io_queues_max: u16,
    /// CC.
    configuration: u32,
    /// CSTS.
    status: u32,
    events: Events,
    changed_namespaces: BTreeSet<u32>,
    /// The namespaces that the host has asked for while their sizes may have been outdated.
    withheld_namespaces: BTreeSet<u32>,
    is_accessible: bool,
    ana_changes: u64,
}

/// Whether a command reads the ANA state.
pub(crate) fn reads_ana_log(entry: &Entry) -> bool {
    (entry.opcode(), entry.dword(10) as u8) == (GET_LOG_PAGE, ANA_LOG)
}

/// Whether a command reads the size of a namespace.
pub(crate) fn reads_namespace_size(entry: &Entry) -> bool {
    (entry.opcode(), entry.dword(10) as u8) == (IDENTIFY, 0)
}

/// The reply of a command whose data must have exactly `len` bytes.
fn data(entry: &Entry, bytes: Vec<u8>, len: u64) -> Result<Reply, Status> {
    if u64::from(entry.data_len()) == len { Ok(Reply::Data(bytes)) } else { Err(Status::INVALID_DATA_LENGTH) }
}

impl Admin {
    pub fn new(controller: Arc<Controller>, subject: Subject, io_queues_max: u16) -> Admin {
        controller.set_queue_count(io_queues_max);

        Admin {
            controller,
            subject,
            io_queues_max,
            configuration: 0,
            status: 0,
            events: Events::default(),
            changed_namespaces: BTreeSet::new(),
            withheld_namespaces: BTreeSet::new(),
            is_accessible: false,
            ana_changes: 1,
        }
    }

    fn access(&self) -> Option<&HostAccess> {
        match &self.subject {
            Subject::Discovery(_) => None,
            Subject::Storage(access) => Some(access),
        }
    }

    /// Replaces the view of the subsystem, and raises a notice if the host would see a difference.
    pub fn update(&mut self, subject: Subject) {
        match (&self.subject, &subject) {
            (Subject::Discovery(old), Subject::Discovery(new)) if old.entries != new.entries => {
                self.events.raise(Notice::Discovery);
            }
            (Subject::Storage(old), Subject::Storage(new)) if old.namespaces != new.namespaces => {
                let all = old.namespaces.iter().chain(&new.namespaces).map(|namespace| namespace.id);
                let changed = all.filter(|id| old.namespace(*id) != new.namespace(*id));

                self.changed_namespaces.extend(changed);
                self.ana_changes += 1;
                self.events.raise(Notice::Namespaces);
            }
            _ => {}
        }

        self.subject = subject;
    }

    /// Refuses to describe a namespace for now, if it exists. Linux gives a disk the size that any path has reported last, but ignores
    /// this status.
    pub fn withhold_namespace(&mut self, id: u32) -> Option<Status> {
        self.access()?.namespace(id)?;
        self.withheld_namespaces.insert(id);

        Some(Status::NAMESPACE_NOT_READY)
    }

    pub fn has_withheld_namespaces(&self) -> bool {
        !self.withheld_namespaces.is_empty()
    }

    pub fn announce_withheld_namespaces(&mut self) {
        self.changed_namespaces.append(&mut self.withheld_namespaces);
        self.events.raise(Notice::Namespaces);
    }

    pub fn is_accessible(&self) -> bool {
        self.is_accessible
    }

    pub fn set_accessible(&mut self, is_accessible: bool) {
        if std::mem::replace(&mut self.is_accessible, is_accessible) != is_accessible {
            self.ana_changes += 1;
            self.events.raise(Notice::Ana);
        }
    }

    /// The next Asynchronous Event Request to complete, with its result.
    pub fn next_event(&mut self) -> Option<(u16, u64)> {
        self.events.next()
    }

    pub fn get_property(&self, entry: &Entry) -> Result<Reply, Status> {
        let has_8_bytes = entry.dword(10) & 7 == 1;

        match (entry.dword(11), has_8_bytes) {
            (0x00, true) => Ok(CAPABILITIES),
            (0x08, false) => Ok(identify::VERSION.into()),
            (0x14, false) => Ok(self.configuration.into()),
            (0x1c, false) => Ok(self.status.into()),
            _ => Err(Status::INVALID_FIELD),
        }
        .map(Reply::Value)
    }

    /// Sets CC. Returns whether that ends any I/O queue.
    pub fn set_property(&mut self, entry: &Entry) -> Result<bool, Status> {
        if (entry.dword(10) & 7, entry.dword(11)) != (0, 0x14) {
            return Err(Status::INVALID_FIELD);
        }

        let new = entry.dword(12);
        let old = std::mem::replace(&mut self.configuration, new);

        if new & ENABLED == 0 {
            self.status = 0;
            self.events = Events::default();
        } else if old & ENABLED == 0 {
            self.status = if new & UNSUPPORTED_CONFIGURATION == 0 { ENABLED } else { FATAL_STATUS };
        }
        if new & SHUTDOWN_REQUESTED != 0 {
            self.status |= SHUTDOWN_COMPLETE;
            self.controller.mark_shut_down();
        }

        Ok(self.controller.set_enabled(self.status == ENABLED))
    }

    pub fn execute(&mut self, now: Mono, entry: &Entry) -> Result<Reply, Status> {
        if self.status != ENABLED {
            return Err(Status::SEQUENCE_ERROR);
        }

        match entry.opcode() {
            GET_LOG_PAGE => self.log_page(entry),
            IDENTIFY => {
                let page = identify::identify(entry, &self.controller, self.access())?;
                data(entry, page.0, identify::PAGE_BYTES as u64)
            }
            // Aborts are best effort, and this result says that the command continues.
            ABORT => Ok(Reply::Value(1)),
            SET_FEATURES => self.set_feature(now, entry),
            GET_FEATURES => self.get_feature(entry),
            EVENT_REQUEST => self.events.add_request(entry.id()).map(|()| Reply::Pending),
            KEEP_ALIVE => Ok(Reply::Value(0)),
            _ => Err(Status::INVALID_OPCODE),
        }
    }

    fn log_page(&mut self, entry: &Entry) -> Result<Reply, Status> {
        let (page, notice) = match (entry.dword(10) as u8, &self.subject) {
            (0x70, Subject::Discovery(log)) => (logs::discovery(log), Some(Notice::Discovery)),
            (_, Subject::Discovery(_)) => return Err(Status::INVALID_LOG_PAGE),
            // No status refers to the error log.
            (0x01, _) => (Page::new(64), None),
            (0x02, _) => (logs::health(), None),
            (0x03, _) => (logs::firmware(), None),
            (0x04, _) => (logs::changed_namespaces(&self.changed_namespaces), Some(Notice::Namespaces)),
            (0x05, _) => (logs::effects(&OPCODES), None),
            (ANA_LOG, Subject::Storage(access)) => {
                let omits_namespaces = entry.dword(10) & 1 << 8 != 0;
                let namespaces = if omits_namespaces { &[][..] } else { &access.namespaces };
                (logs::ana(self.ana_changes, self.is_accessible, namespaces), Some(Notice::Ana))
            }
            _ => return Err(Status::INVALID_LOG_PAGE),
        };

        let dwords = u64::from(entry.dword(10) >> 16 | entry.dword(11) << 16) + 1;
        let offset = usize::try_from(le64(&entry.0, 48)).ok().filter(|offset| offset.is_multiple_of(4));
        let bytes = offset.and_then(|offset| page.0.get(offset..)).ok_or(Status::INVALID_FIELD)?;
        let reply = data(entry, bytes.to_vec(), 4 * dwords)?;

        let retains_event = entry.dword(10) & 1 << 15 != 0;
        if let Some(notice) = notice.filter(|_| !retains_event) {
            self.events.clear(notice);
            if notice == Notice::Namespaces {
                self.changed_namespaces.clear();
            }
        }
        Ok(reply)
    }

    fn set_feature(&mut self, now: Mono, entry: &Entry) -> Result<Reply, Status> {
        let value = entry.dword(11);
        if entry.dword(10) >> 31 != 0 {
            return Err(Status::FEATURE_NOT_SAVEABLE);
        }

        match (entry.dword(10) as u8, self.access()) {
            (KEEP_ALIVE_TIMER, _) => self.controller.set_timeout(now, value),
            (EVENT_CONFIGURATION, _) => self.events.enabled = value,
            (QUEUE_COUNT, Some(_)) => {
                let wanted = (value as u16).checked_add(1).zip(((value >> 16) as u16).checked_add(1));
                let (submission, completion) = wanted.ok_or(Status::INVALID_FIELD)?;

                if !self.controller.set_queue_count(submission.max(completion).min(self.io_queues_max)) {
                    return Err(Status::SEQUENCE_ERROR);
                }
                return Ok(self.queue_count());
            }
            (WRITE_CACHE, Some(_)) if value & 1 == 1 => {}
            (WRITE_CACHE, Some(_)) => return Err(Status::FEATURE_NOT_CHANGEABLE),
            (HOST_ID, Some(_)) => return Err(Status::SEQUENCE_ERROR),
            _ => return Err(Status::INVALID_FIELD),
        }

        Ok(Reply::Value(0))
    }

    fn get_feature(&self, entry: &Entry) -> Result<Reply, Status> {
        // Only the current values can be selected.
        if entry.dword(10) & 0x700 != 0 {
            return Err(Status::INVALID_FIELD);
        }

        match (entry.dword(10) as u8, self.access()) {
            (KEEP_ALIVE_TIMER, _) => Ok(Reply::Value(self.controller.timeout_ms().into())),
            (EVENT_CONFIGURATION, _) => Ok(Reply::Value(self.events.enabled.into())),
            (QUEUE_COUNT, Some(_)) => Ok(self.queue_count()),
            (WRITE_CACHE, Some(_)) => Ok(Reply::Value(1)),
            (HOST_ID, Some(_)) if entry.dword(11) & 1 == 1 => {
                data(entry, self.controller.identity.host_id.to_vec(), 16)
            }
            _ => Err(Status::INVALID_FIELD),
        }
    }

    fn queue_count(&self) -> Reply {
        Reply::Value(u64::from(self.controller.queue_count() - 1) * 0x1_0001)
    }
}
