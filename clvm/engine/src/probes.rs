//! The health probes of the volume engine: changes that stall, and PVs that hang or are no longer the disk that was opened.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use base::shell_command;
use clvm_formats::metadata::label::{LABEL_SECTORS_MAX, Label};
use clvm_formats::metadata::{SECTOR_BYTES, Uuid};
use runtime::health::{self, FailureScope, InFlight, Probe, ProbeSubject};
use runtime::task;

use crate::group::ActiveGroup;
use crate::open_pv::{OpenPv, address};

/// The stall timeout of a change. It exceeds the time that a change may spend waiting for another node to be fenced.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(90);
/// How long a PV may take to return its label.
const PV_TIMEOUT: Duration = Duration::from_secs(30);
const PV_CHECK_INTERVAL: Duration = Duration::from_secs(10);

fn change_probe(name: &str, remedy: &str) -> Probe {
    let name = name.to_owned();
    let remedy = remedy.to_owned();
    Probe::new(ProbeSubject { name, scope: FailureScope::Report, stall_timeout: CHANGE_TIMEOUT, remedy })
}

/// Creates the probe of the thread that commits pools, extends volumes and finishes moves.
pub(crate) fn maintenance_probe() -> Probe {
    change_probe("the background thread of the logical volumes", "run `pvs` to find a hung disk")
}

/// Creates the probe that reports volumes which stay suspended for too long during a change on another node.
pub(crate) fn suspension_probe() -> Probe {
    change_probe(
        "a node that suspended logical volumes here for a change",
        "run `fence_tool ls` to see whether that node must be fenced, and run `plinth status` on it",
    )
}

/// Serializes VG changes, and reports a change that stalls.
pub(crate) struct ChangeLock {
    mutex: Mutex<()>,
    probe: Probe,
}

/// A change in progress.
pub(crate) struct ChangeGuard<'l> {
    _in_flight: InFlight,
    _guard: MutexGuard<'l, ()>,
}

impl ChangeLock {
    pub fn new() -> ChangeLock {
        let remedy = "run `pvs` to find a hung disk, and `fence_tool ls` to find a node that must be fenced";
        ChangeLock { mutex: Mutex::default(), probe: change_probe("a change of a volume group", remedy) }
    }

    pub fn lock(&self) -> ChangeGuard<'_> {
        let guard = base::lock(&self.mutex);
        ChangeGuard { _in_flight: self.probe.track_request(), _guard: guard }
    }
}

/// Reads the label of each open PV periodically. Each read has its own thread, and each PV has at most one read in flight.
#[derive(Default)]
pub(crate) struct PvWatch {
    /// The watched PVs, by UUID and by the address of the open device.
    watched: BTreeMap<(Uuid, usize), WatchedPv>,
}

struct WatchedPv {
    probe: Probe,
    last_check: Instant,
    is_checking: Arc<AtomicBool>,
}

impl PvWatch {
    /// Tracks the PVs of these VGs, and starts the checks that are due.
    pub fn update(&mut self, groups: &[ActiveGroup], now: Instant) {
        let mut before = std::mem::take(&mut self.watched);
        for group in groups {
            for (uuid, pv) in &group.pvs {
                let key = (*uuid, address(&pv.device));
                let mut watched =
                    before.remove(&key).unwrap_or_else(|| WatchedPv::new(&group.vg.name, pv, now));
                if now.saturating_duration_since(watched.last_check) >= PV_CHECK_INTERVAL {
                    watched.last_check = now;
                    watched.start_check(&group.vg.name, *uuid, pv);
                }

                self.watched.insert(key, watched);
            }
        }
    }
}

impl WatchedPv {
    fn new(group: &str, pv: &OpenPv, now: Instant) -> WatchedPv {
        let probe = Probe::new(ProbeSubject {
            name: format!("PV {} of VG {group}", pv.name),
            // A mirror keeps serving without one of its PVs.
            scope: FailureScope::Report,
            stall_timeout: PV_TIMEOUT,
            remedy: format!(
                "check the disk and the path to it; `{}` shows the volumes on it",
                shell_command!("lvs -o +devices {}", group)
            ),
        })
        .about(health::StorageId::Device(pv.name.clone()));
        WatchedPv { probe, last_check: now, is_checking: Arc::default() }
    }

    fn start_check(&self, group: &str, uuid: Uuid, pv: &OpenPv) {
        if self.is_checking.swap(true, Ordering::AcqRel) {
            return;
        }

        let probe = self.probe.clone();
        let is_checking = Arc::clone(&self.is_checking);
        let group = group.to_owned();
        let pv = pv.clone();

        let body = move || {
            let in_flight = probe.track_request();
            let remedy =
                format!("reconnect the disk, then run `{}`", shell_command!("vgchange --refresh {}", group));
            probe.set_failure(check(uuid, &pv).err().map(|fault| format!("{fault}; {remedy}")));
            drop(in_flight);
            is_checking.store(false, Ordering::Release);
        };

        if let Err(e) = task::detach("volumes-probe", body) {
            tracing::error!(pv = %uuid, error = %e, "cannot start a thread to check the PV");
            self.is_checking.store(false, Ordering::Release);
        }
    }
}

#[derive(Debug, thiserror::Error)]
enum PvFault {
    #[error("it cannot be read: {0}")]
    Unreadable(#[from] std::io::Error),
    #[error("it is no longer the device that was opened")]
    Replaced,
    #[error("it no longer has the label of PV {0}")]
    Relabeled(Uuid),
}

fn check(uuid: Uuid, pv: &OpenPv) -> Result<(), PvFault> {
    let device = pv.reader()?;
    if device.identity() != pv.identity {
        return Err(PvFault::Replaced);
    }

    let mut start = [0; (LABEL_SECTORS_MAX * SECTOR_BYTES) as usize];
    device.read(0, &mut start)?;

    if Label::find(&start).is_ok_and(|label| label.uuid == uuid) {
        Ok(())
    } else {
        Err(PvFault::Relabeled(uuid))
    }
}

#[cfg(test)]
mod tests {
    use base::random::SeededRandom;
    use clvm_api::store::DiskIdentity;

    use super::*;

    #[test]
    fn pv_that_is_replaced_or_overwritten_fails_its_check() {
        let dir = world::TestDir::new();
        let path = dir.write_file("disk", vec![0; 4 << 20]);
        let uuid = Uuid::random(&mut SeededRandom::new(1));
        let disk = clvm_api::store::open(&path).unwrap();

        clvm_api::store::pv::create(&*disk, uuid, None, &clvm_formats::metadata::label::PvLayout::default())
            .unwrap();
        let device = Arc::new(reactor::FileDevice::open(&path, reactor::FileOptions::default()).unwrap());
        let pv = OpenPv { name: disk.name().to_owned(), device, identity: DiskIdentity::of(&path) };
        check(uuid, &pv).unwrap();

        let copy = dir.write_file("copy", std::fs::read(&path).unwrap());
        clvm_api::store::pv::remove(&*disk).unwrap();
        assert!(matches!(check(uuid, &pv), Err(PvFault::Relabeled(_))));

        std::fs::rename(copy, &path).unwrap();
        assert!(matches!(check(uuid, &pv), Err(PvFault::Replaced)));
    }

    #[test]
    fn unfinished_change_is_reported_as_stall() {
        let changes = ChangeLock::new();
        let is_healthy_later = || changes.probe.read(Instant::now() + 2 * CHANGE_TIMEOUT).is_healthy();
        let guard = changes.lock();
        assert!(!is_healthy_later());

        drop(guard);
        assert!(is_healthy_later());
    }
}
