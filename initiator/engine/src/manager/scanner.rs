//! Adds the LUNs of kernel sessions, and keeps out those that user space provides already.
//!
//! Programs such as os-brick scan through sysfs, which Plinth cannot refuse. A guard removes a duplicate as soon as the kernel announces it.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use base::{Root, lock};
use runtime::task::{self, StopSignal, Worker};

use crate::Initiator;
use crate::api::{InitiatorError, InitiatorErrorKind, Sid};
use crate::kernel::{self, AddedLun, AddedLuns, ScsiDevice, SysfsSession};

const GUARD_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Clone)]
pub struct LunScanner {
    root: Root,
    user_space: Initiator,
    /// One entry for each running scan. The guard waits for these, so that they can report their duplicates to the user.
    scanning: Arc<Mutex<Vec<Sid>>>,
}

impl LunScanner {
    pub fn new(root: Root, user_space: Initiator) -> LunScanner {
        LunScanner { root, user_space, scanning: Arc::default() }
    }

    /// Each path makes its disk known before it looks at the other's, so two concurrent logins cannot both miss.
    fn admit(&self, device: &ScsiDevice) -> Result<(), String> {
        let disks = self.user_space.disks().map_err(|error| error.message)?;
        let wwid = device.wwid();

        match disks.iter().find(|disk| Some(&disk.wwid) == wwid.as_ref()) {
            None => Ok(()),
            Some(disk) => Err(format!(
                "LUN {} was left out, because it is already {} in user space; use one data path for all of a disk's targets",
                device.lun, disk.device
            )),
        }
    }

    /// Adds a session's new LUNs. Returns a message for each one that was left out.
    pub fn scan(&self, session: &SysfsSession) -> Result<Vec<String>, InitiatorError> {
        lock(&self.scanning).push(session.sid);
        let rejections = kernel::scan(session, |device| self.admit(device));

        let mut scanning = lock(&self.scanning);
        let index = scanning.iter().position(|&sid| sid == session.sid);
        scanning.swap_remove(index.expect("each scan has its entry"));
        rejections
    }

    /// Adds new LUNs, and reads the sizes of the others. Returns a message for each LUN that was left out.
    pub fn rescan(&self, session: &SysfsSession) -> Result<Vec<String>, InitiatorError> {
        for device in session.devices() {
            device.bring_online().and_then(|()| device.refresh()).map_err(|error| InitiatorError {
                kind: InitiatorErrorKind::Other,
                message: format!("cannot rescan LUN {} of session {}: {error}", device.lun, session.sid),
            })?;
        }

        self.scan(session)
    }

    pub fn rescan_in_background(&self, session: SysfsSession) {
        let scanner = self.clone();
        let started = task::detach("iscsi-scan", move || {
            for problem in scanner.rescan(&session).unwrap_or_else(|error| vec![error.message]) {
                tracing::error!(session = session.sid, "{problem}");
            }
        });

        if let Err(error) = started {
            tracing::error!(%error, "cannot scan for new LUNs; run `iscsiadm -m session --rescan`");
        }
    }

    /// Starts checking the LUNs that other programs add.
    pub fn start_guard(&self) -> std::io::Result<Worker> {
        let events = AddedLuns::subscribe(GUARD_INTERVAL)?;
        let scanner = self.clone();

        Worker::start("iscsi-guard", move |signal| scanner.guard(&events, signal))
    }

    fn guard(&self, events: &AddedLuns, signal: &StopSignal) {
        let mut unchecked = BTreeSet::new();

        while !signal.is_stopped() {
            match events.receive() {
                Ok(added) => unchecked.extend(added),
                Err(error) => {
                    tracing::error!(%error, "missed new LUNs; `plinth status` reports any duplicates");
                    std::thread::sleep(GUARD_INTERVAL);
                }
            }

            let scanning = lock(&self.scanning).clone();
            let scanned: BTreeSet<_>;
            (unchecked, scanned) = unchecked.into_iter().partition(|added| scanning.contains(&added.sid));
            for added in scanned {
                self.remove_if_duplicate(added);
            }
        }
    }

    fn remove_if_duplicate(&self, added: AddedLun) {
        // A daemon that is stopping cannot list its disks, which is no reason to remove one.
        if !self.user_space.disks().is_ok_and(|disks| !disks.is_empty()) {
            return;
        }

        let sessions = SysfsSession::all(&self.root);
        let own = sessions
            .iter()
            .filter(|session| session.sid == added.sid && kernel::is_own_session(&self.root, session));

        for device in own.flat_map(SysfsSession::devices).filter(|device| device.lun == added.lun) {
            let Err(reason) = self.admit(&device) else { continue };

            match device.remove() {
                Ok(()) => tracing::error!(session = added.sid, "{reason}"),
                Err(error) => {
                    tracing::error!(session = added.sid, lun = added.lun, %error, "cannot remove a duplicate disk");
                }
            }
        }
    }
}
