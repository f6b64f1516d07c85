//! `agent="fence_scsi"`: fences nodes from shared disks with SCSI-3 persistent reservations (SPC-4 5.12).
//!
//! Each node registers its own key with every disk, and one node reserves the disk so that only registrants can write. Fencing a
//! node removes its key, which also aborts its outstanding commands. The agent reaches the disks through this node's own
//! sessions. `on` uses all paths, because each path is a separate registrant. Other actions use the first path that responds.
//!
//! | parameter | meaning |
//! |---|---|
//! | `devices` | comma-separated disk names; default: all disks that this node has logged in to, which must include those of the other nodes |
//! | `key` | the node's key in hex; default: four digits of the MD5 of the cluster name, followed by the node ID |
//! | `aptpl` | `0`: registrations are lost if the target loses power |

mod error;
mod lun_path;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::os::unix::fs::FileTypeExt;
use std::sync::{Mutex, MutexGuard};
use std::time::Instant;

use ha_cluster::node::{DeviceAction, FenceRun};
use ha_engine::cluster::{FenceAgentError, REGISTRATION_WINDOW, ScsiInitiator, VictimKeys, is_aptpl_off};
use initiator_core::scsi::cdb::ReserveAction;
use initiator_engine::Initiator;
use initiator_engine::api::{DiskView, PathView};

use self::error::{LunError, LunFault, ScsiFenceError};
use self::lun_path::{LunPath, RETRY_DELAY};

/// The key that this node registered, and the disks with which it registered.
#[derive(Debug, Default)]
pub struct RegisteredKey(Mutex<RegisteredState>);

#[derive(Debug, Default)]
struct RegisteredState {
    key: Option<u64>,
    /// The disks on which this node has claimed its keys.
    claimed_disks: BTreeSet<String>,
}

/// The agent's dependencies.
pub struct ScsiFenceAgent<'a> {
    /// The initiator, which owns the sessions.
    pub initiator: &'a Initiator,
    /// The registrations made by earlier `on` actions.
    pub registered: &'a RegisteredKey,
    /// Maps any name of a device to its registry name.
    pub name_of: &'a dyn Fn(&str) -> String,
    /// Whether some of this node's sessions are still logging in.
    pub is_logging_in: &'a dyn Fn() -> bool,
    /// Whether this node knows of a target to which it has no session, even after the first login attempt.
    pub is_incomplete: &'a dyn Fn() -> bool,
    /// Whether this node also has sessions on the kernel data path, whose disks the agent cannot reach.
    pub has_kernel_sessions: &'a dyn Fn() -> bool,
}

impl ScsiFenceAgent<'_> {
    /// Performs the action that `run` requests.
    pub fn run(&self, run: &FenceRun) -> Result<(), FenceAgentError> {
        // If a joining node finds that its key is gone, the key was removed to fence its earlier incarnation. The node must not be
        // evicted again for that.
        let is_earlier_incarnation = run.verb == DeviceAction::Off && run.registrations.is_joining;
        self.perform(run).map_err(|error| match error {
            ScsiFenceError::Lun(LunError { fault: LunFault::Fenced(_), .. }) if !is_earlier_incarnation => {
                FenceAgentError::Refused(error.to_string())
            }
            _ => FenceAgentError::failed(error),
        })
    }

    fn perform(&self, run: &FenceRun) -> Result<(), ScsiFenceError> {
        let keys = VictimKeys::new(run, ScsiInitiator::Plinth)?;
        if run.verb == DeviceAction::On {
            if run.node != run.by.node {
                return Err(ScsiFenceError::UnfenceOtherNode);
            }
            return self.register_all(run, &keys);
        }

        let (local_key, deadline) = (self.registered.lock().key, Instant::now() + run.limit);
        let local_key = local_key.map_or_else(|| ScsiInitiator::Plinth.key(run, run.by.node, None), Ok)?;
        let (disks, missing) = self.select_disks(run)?;
        if let Some(name) = missing.first() {
            return Err(ScsiFenceError::MissingDisks(vec![name.clone()]));
        }

        match run.verb {
            DeviceAction::Off if keys.primary == local_key => Err(ScsiFenceError::FenceSelf),
            DeviceAction::Off => {
                self.on_each_disk(run, &disks, |lun| lun.preempt(local_key, &keys, deadline))
            }
            DeviceAction::Status => self.on_each_disk(run, &disks, |lun| lun.check(local_key)),
            DeviceAction::Reboot | DeviceAction::On => Err(ScsiFenceError::UnsupportedAction),
        }
    }

    /// Returns the selected disks, and the names of those that are missing.
    fn select_disks(&self, run: &FenceRun) -> Result<(Vec<DiskView>, Vec<String>), ScsiFenceError> {
        let all_disks = self.initiator.disks()?;
        let names = run.devices();
        if names.is_empty() && (self.has_kernel_sessions)() {
            return Err(ScsiFenceError::KernelSessions);
        }
        if names.is_empty() {
            return if all_disks.is_empty() { Err(ScsiFenceError::NoDisks) } else { Ok((all_disks, vec![])) };
        }

        let mut found = Vec::new();
        let mut missing = Vec::new();

        for name in names {
            let device = (self.name_of)(name);
            let is_named = |d: &&DiskView| d.matches_name(&device) || d.wwid == name;
            match all_disks.iter().find(is_named) {
                Some(disk) => found.push(disk.clone()),
                None => missing.push(name.to_owned()),
            }
        }

        Ok((found, missing))
    }

    /// Registers with every disk and claims this node's keys, after waiting for sessions that are still logging in.
    fn register_all(&self, run: &FenceRun, local_keys: &VictimKeys) -> Result<(), ScsiFenceError> {
        let deadline = Instant::now() + run.limit / 2;
        let has_device_list = !run.devices().is_empty();
        let disks = loop {
            let is_overdue = Instant::now() >= deadline;

            // Query the sessions before the disks, so that the disks of a login that ends in between are not missed.
            let needs_all_disks = !has_device_list && run.registrations.is_starting && !run.has_seen_all;
            let is_logging_in = (self.is_logging_in)();
            let is_incomplete = needs_all_disks && (self.is_incomplete)();

            match self.select_disks(run) {
                Ok((disks, missing)) if missing.is_empty() && (is_overdue || !is_logging_in) => {
                    // A startup fence relies on this node having claimed its key on every disk.
                    if is_incomplete {
                        return Err(ScsiFenceError::Incomplete);
                    }
                    break disks;
                }
                Ok((_, missing)) if is_overdue => {
                    return Err(ScsiFenceError::MissingDisks(missing));
                }
                Err(error) if is_overdue => return Err(error),
                _ => std::thread::sleep(RETRY_DELAY),
            }
        };

        let key = local_keys.primary;
        let aptpl = !is_aptpl_off(run);
        let is_joining = run.registrations.is_joining;
        if is_joining {
            self.registered.lock().claimed_disks.retain(|name| disks.iter().all(|disk| disk.device != *name));
        }

        let mut registered = Vec::new();
        for disk in disks {
            let is_claimed = self.registered.lock().claimed_disks.contains(&disk.device);
            let earlier_keys =
                if is_claimed { Ok(Vec::new()) } else { self.on_any_path(&disk, |lun| lun.keys()) };
            match earlier_keys.and_then(|keys| Ok((keys, self.register(&disk, key, aptpl)?))) {
                Ok((keys, paths)) => registered.push((disk, local_keys.claimed(&keys), paths)),
                Err(error @ LunError { fault: LunFault::Unsupported, .. }) if !has_device_list => {
                    tracing::info!(%error, "fence_scsi: skipping a disk");
                }
                Err(error) => return Err(error.into()),
            }
        }

        self.registered.lock().key = Some(key);
        if !is_joining && !registered.is_empty() {
            std::thread::sleep(REGISTRATION_WINDOW);
        }

        for (disk, earlier_keys, paths) in &registered {
            claim(paths, local_keys, earlier_keys, aptpl)?;
            // From now on, a missing key means that this node has been fenced.
            self.registered.lock().claimed_disks.insert(disk.device.clone());
            self.on_any_path(disk, |lun| lun.ensure_reserved(key))?;
        }
        Ok(())
    }

    /// Registers through all working paths, and returns them.
    fn register(&self, disk: &DiskView, key: u64, aptpl: bool) -> Result<Vec<LunPath<'_>>, LunError> {
        let mut last_error = LunError::no_path(&disk.device);
        let mut registered = Vec::new();

        for lun in disk.paths.iter().map(|path| self.lun_path(disk, path)) {
            match lun.register(key, aptpl) {
                Ok(()) => registered.push(lun),
                Err(error) if error.is_path_failure() => {
                    tracing::warn!(%error, "fence_scsi: cannot register a path; after it recovers, it cannot write until this node is unfenced again");
                    last_error = error;
                }
                Err(error) => return Err(error),
            }
        }

        if registered.is_empty() { Err(last_error) } else { Ok(registered) }
    }

    /// Runs `operation` on each disk, through the first path that responds. Without the `devices` parameter, `disks` must include
    /// every disk that another node uses.
    fn on_each_disk(
        &self,
        run: &FenceRun,
        disks: &[DiskView],
        operation: impl Fn(&LunPath<'_>) -> Result<(), LunError>,
    ) -> Result<(), ScsiFenceError> {
        // Check the coverage before the first command too. Otherwise this node could preempt the only node that is able to fence.
        check_coverage(run, &disks.iter().map(|disk| disk.id).collect())?;
        let mut covered = BTreeSet::new();

        for disk in disks {
            match self.on_any_path(disk, &operation) {
                Err(LunError { fault: LunFault::Unsupported, .. }) if run.devices().is_empty() => {}
                result => {
                    result?;
                    covered.insert(disk.id);
                }
            }
        }

        if covered.is_empty() {
            return Err(ScsiFenceError::NoReservationSupport);
        }

        check_coverage(run, &covered)
    }

    /// Runs `operation` through the first path of `disk` that responds.
    fn on_any_path<T>(
        &self,
        disk: &DiskView,
        operation: impl Fn(&LunPath<'_>) -> Result<T, LunError>,
    ) -> Result<T, LunError> {
        let mut result = Err(LunError::no_path(&disk.device));
        for path in &disk.paths {
            result = operation(&self.lun_path(disk, path));
            if !result.as_ref().is_err_and(LunError::is_path_failure) {
                break;
            }
        }

        result
    }

    fn lun_path<'b>(&'b self, disk: &DiskView, path: &PathView) -> LunPath<'b> {
        let was_registered = self.registered.lock().claimed_disks.contains(&disk.device);
        let name = format!("{} via {}", disk.device, path.portal);
        let working_paths = disk.paths.iter().filter(|path| path.is_usable()).count();
        LunPath {
            initiator: self.initiator,
            name,
            sid: path.sid,
            lun: path.lun,
            was_registered,
            working_paths,
        }
    }
}

/// Checks that `covered` includes the ID of every disk that another node uses, unless `devices` lists the disks. The check is not
/// limited to the victim's disks, because the victim may have logged in to another node's disk since its last report.
fn check_coverage(run: &FenceRun, covered: &BTreeSet<u64>) -> Result<(), ScsiFenceError> {
    if !run.devices().is_empty() {
        return Ok(());
    }
    if run.verb == DeviceAction::Off && run.registrations.awaits_member {
        return Err(ScsiFenceError::AwaitsMember);
    }

    match run.registrations.other_disks.iter().find(|(_, ids)| !ids.is_subset(covered)) {
        Some((node, _)) => Err(ScsiFenceError::NotCovered(*node)),
        None => Ok(()),
    }
}

/// Removes the registrations of `keys` (see [`VictimKeys::claimed`]), except the registrations made through `paths`. Every command
/// fails if this node has been fenced in the meantime.
fn claim(paths: &[LunPath<'_>], local_keys: &VictimKeys, keys: &[u64], aptpl: bool) -> Result<(), LunError> {
    let Some(first) = paths.first().filter(|_| !keys.is_empty()) else { return Ok(()) };
    let primary = local_keys.primary;
    let temporary = local_keys.temporary();
    paths.iter().try_for_each(|path| path.reserve(ReserveAction::Register, primary, temporary, aptpl))?;

    let registered = first.keys()?;
    for &key in keys.iter().filter(|key| registered.contains(key)) {
        tracing::info!(lun = %first.name, key = %format_args!("{key:#x}"), "fence_scsi: removing earlier registrations of the key");
        first.reserve(ReserveAction::PreemptAndAbort, temporary, key, false)?;
    }

    paths.iter().try_for_each(|path| path.reserve(ReserveAction::Register, temporary, primary, aptpl))
}

/// Whether `devices` names only kernel disks, which Debian's `fence_scsi` program handles.
pub fn names_only_kernel_disks(run: &FenceRun, is_plinth_disk: impl Fn(&str) -> bool) -> bool {
    let is_block = |name: &str| std::fs::metadata(name).is_ok_and(|m| m.file_type().is_block_device());
    let names = run.devices();
    !names.is_empty() && names.iter().all(|name| !is_plinth_disk(name) && is_block(name))
}

impl RegisteredKey {
    fn lock(&self) -> MutexGuard<'_, RegisteredState> {
        base::lock(&self.0)
    }
}
