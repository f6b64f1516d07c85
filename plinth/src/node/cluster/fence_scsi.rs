//! `agent="fence_scsi"`: fences nodes from shared disks with SCSI-3 persistent reservations (SPC-4 5.12).
//!
//! Each node registers its own key with every disk, and one node reserves the disk so that only registrants can write. Fencing a
//! node removes its key, which also aborts its outstanding commands. The agent reaches the disks through this node's own
//! sessions. `on` uses all paths, because each path is a separate registrant. Other actions use the first path that responds.
//!
//! | parameter | meaning |
//! |---|---|
//! | `devices` | comma-separated disk names; default: all disks that this node has logged in to, which must include those of the others |
//! | `key` | the node's key in hex; default: four digits of the MD5 of the cluster name, followed by the node ID |
//! | `aptpl` | `0`: registrations are lost if the target loses power |

use std::collections::BTreeSet;
use std::os::unix::fs::FileTypeExt;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use ha_engine::{FenceAgentError, REGISTRATION_WINDOW, ScsiInitiator, VictimKeys, is_aptpl_off};
use ha_node::{DeviceAction, FenceRun};
use initiator_engine::api::{DiskView, PathView};
use initiator_engine::{Initiator, RawCommand, RawResponse};
use initiator_scsi::cdb::{self, Cdb, REGISTRANTS_ONLY, ReserveAction};
use initiator_scsi::parameter_data::{self, Reservation};
use initiator_scsi::{SenseKey, Status};

/// The timeout for one SCSI command.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of attempts for a command. It is retried after a unit attention or a busy status.
const ATTEMPTS_MAX: u32 = 20;
/// The delay before retrying a busy LUN, and between searches for missing disks.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// The buffer size for READ KEYS, which holds more than 500 registrations.
const KEYS_BYTES: u16 = 4096;
/// The reservation types that let only registrants write: held by one registrant (5) or by all (7).
const RESERVATION_TYPES: [u8; 2] = [REGISTRANTS_ONLY, 7];

/// Why a node without `devices` does not register before startup fencing has finished.
const INCOMPLETE: &str = "a target in `iscsiadm -m node` has no session or a LUN that did not respond, so this node may be missing a disk; log in \
                          or rescan, list the disks in \
                          `devices`, or turn the missing nodes off and run `fence_ack_manual`";

/// The key that this node registered, and the disks with which it registered.
#[derive(Debug, Default)]
pub struct RegisteredKey(Mutex<(Option<u64>, BTreeSet<String>)>);

/// The agent's dependencies.
pub struct ScsiFenceAgent<'a> {
    /// The initiator, which owns the sessions.
    pub initiator: &'a Initiator,
    /// The registrations made by earlier `on` actions.
    pub registered: &'a RegisteredKey,
    /// Maps any name of a device to its registry name.
    pub name_of: &'a dyn Fn(&str) -> String,
    /// Whether some of this node's sessions are still logging in.
    pub coming: &'a dyn Fn() -> bool,
    /// Whether this node knows of a target to which it has no session, even after the first attempt.
    pub is_incomplete: &'a dyn Fn() -> bool,
}

/// Why an operation on a LUN failed.
#[derive(Debug)]
enum LunError {
    /// The path failed; another path may work.
    Path(String),
    /// The LUN rejected the operation.
    Unit(String),
    /// The LUN does not support persistent reservations.
    Unsupported(String),
    /// This node has been fenced from the LUN.
    Refused(String),
}

impl From<LunError> for FenceAgentError {
    fn from(error: LunError) -> Self {
        match error {
            LunError::Path(why) | LunError::Unit(why) | LunError::Unsupported(why) => {
                FenceAgentError::Failed(why)
            }
            LunError::Refused(why) => FenceAgentError::Refused(why),
        }
    }
}

impl ScsiFenceAgent<'_> {
    /// Performs the action that `run` requests.
    pub fn run(&self, run: &FenceRun) -> Result<(), FenceAgentError> {
        let keys = VictimKeys::new(run, ScsiInitiator::Plinth)?;
        if run.verb == DeviceAction::On {
            if run.node != run.by.node {
                let why =
                    "only the node itself can register with its disks: its <unfence> is to name the device";
                return Err(why.to_owned().into());
            }
            return self.register_all(run, &keys);
        }
        let (own, deadline) = (self.registered.lock().0, Instant::now() + run.limit);
        let own = own.map_or_else(|| ScsiInitiator::Plinth.key(run, run.by.node, None), Ok)?;
        let (disks, missing) = self.find(run)?;
        if let Some(name) = missing.first() {
            return Err(format!("{name}: this node has no such disk").into());
        }
        match run.verb {
            DeviceAction::Off if keys.primary == own => {
                return Err("a node does not fence itself".to_owned().into());
            }
            DeviceAction::Off => match self.each(run, &disks, |unit| unit.preempt(own, &keys, deadline)) {
                // It was an earlier incarnation that was fenced.
                Err(LunError::Refused(why)) if run.registrations.is_joining => return Err(why.into()),
                result => result?,
            },
            DeviceAction::Status => self.each(run, &disks, |unit| unit.check(own))?,
            DeviceAction::Reboot | DeviceAction::On => {
                return Err("fence_scsi knows on, off and status".to_owned().into());
            }
        }
        Ok(())
    }

    /// Returns the selected disks, and the names of those that are missing.
    fn find(&self, run: &FenceRun) -> Result<(Vec<DiskView>, Vec<String>), String> {
        let all = self.initiator.disks().map_err(|e| e.to_string())?;
        let names = run.devices();
        if names.is_empty() {
            return if all.is_empty() {
                Err("this node has logged in to no disk".into())
            } else {
                Ok((all, vec![]))
            };
        }
        let (mut found, mut missing) = (Vec::new(), Vec::new());
        for name in names {
            let device = (self.name_of)(name);
            let is_it = |d: &&DiskView| d.matches_name(&device) || d.wwid == name;
            match all.iter().find(is_it) {
                Some(disk) => found.push(disk.clone()),
                None => missing.push(name.to_owned()),
            }
        }
        Ok((found, missing))
    }

    /// Registers with every disk and claims this node's keys, after waiting for sessions that are still logging in.
    fn register_all(&self, run: &FenceRun, own: &VictimKeys) -> Result<(), FenceAgentError> {
        let end = Instant::now() + run.limit / 2;
        let named = !run.devices().is_empty();
        let disks = loop {
            let late = Instant::now() >= end;
            // Query the sessions before the disks, so that the disks of a login that ends in between are not missed.
            let needs_all = !named && run.registrations.is_starting && !run.has_seen_all;
            let (is_coming, is_incomplete) = ((self.coming)(), needs_all && (self.is_incomplete)());
            match self.find(run) {
                Ok((disks, missing)) if missing.is_empty() && (late || !is_coming) => {
                    // A startup fence relies on this node having claimed its key on every disk.
                    if is_incomplete {
                        return Err(INCOMPLETE.to_owned().into());
                    }
                    break disks;
                }
                Ok((_, missing)) if late => {
                    return Err(format!("{}: this node has no such disk", missing.join(", ")).into());
                }
                Err(why) if late => return Err(why.into()),
                _ => std::thread::sleep(RETRY_DELAY),
            }
        };
        let (key, aptpl, is_joining) = (own.primary, !is_aptpl_off(run), run.registrations.is_joining);
        if is_joining {
            self.registered.lock().1.retain(|name| disks.iter().all(|disk| disk.device != *name));
        }
        let mut registered = Vec::new();
        for disk in disks {
            let is_claimed = self.registered.lock().1.contains(&disk.device);
            let earlier =
                if is_claimed { Ok(Vec::new()) } else { self.on_any_path(&disk, |unit| unit.keys()) };
            match earlier.and_then(|keys| Ok((keys, self.register(&disk, key, aptpl)?))) {
                Ok((keys, paths)) => registered.push((disk, own.claimed(&keys), paths)),
                Err(LunError::Unsupported(why)) if !named => tracing::info!("fence_scsi: {why}"),
                Err(error) => return Err(error.into()),
            }
        }
        self.registered.lock().0 = Some(key);
        if !is_joining && !registered.is_empty() {
            std::thread::sleep(REGISTRATION_WINDOW);
        }
        for (disk, earlier, paths) in &registered {
            claim(paths, own, earlier, aptpl)?;
            // From now on, a missing key means that this node has been fenced.
            self.registered.lock().1.insert(disk.device.clone());
            self.on_any_path(disk, |unit| unit.hold(key))?;
        }
        Ok(())
    }

    /// Registers through all working paths, and returns them.
    fn register(&self, disk: &DiskView, key: u64, aptpl: bool) -> Result<Vec<LunPath<'_>>, LunError> {
        let mut last = LunError::Path(format!("{}: no path works", disk.device));
        let mut registered = Vec::new();
        for unit in disk.paths.iter().map(|path| self.unit(disk, path)) {
            match unit.register(key, aptpl) {
                Ok(()) => registered.push(unit),
                Err(LunError::Path(why)) => {
                    tracing::warn!(
                        "fence_scsi: {why}: this path cannot write when it is back, until the node is unfenced again"
                    );
                    last = LunError::Path(why);
                }
                Err(error) => return Err(error),
            }
        }
        if registered.is_empty() { Err(last) } else { Ok(registered) }
    }

    /// Runs `act` on each disk, through the first path that responds. Without `devices`, that must cover the disks of all other nodes.
    fn each(
        &self,
        run: &FenceRun,
        disks: &[DiskView],
        act: impl Fn(&LunPath<'_>) -> Result<(), LunError>,
    ) -> Result<(), LunError> {
        // Check before the first command too, or this node could preempt the one that is able to fence.
        check_coverage(run, &disks.iter().map(|disk| disk.id).collect())?;
        let mut covered = BTreeSet::new();
        for disk in disks {
            match self.on_any_path(disk, &act) {
                Err(LunError::Unsupported(_)) if run.devices().is_empty() => {}
                done => {
                    done?;
                    covered.insert(disk.id);
                }
            }
        }
        if covered.is_empty() {
            return Err(LunError::Unit("no disk of this node knows persistent reservations".into()));
        }
        check_coverage(run, &covered)
    }

    /// Runs `act` through the first path of `disk` that responds.
    fn on_any_path<T>(
        &self,
        disk: &DiskView,
        act: impl Fn(&LunPath<'_>) -> Result<T, LunError>,
    ) -> Result<T, LunError> {
        let mut result = Err(LunError::Path(format!("{}: no path works", disk.device)));
        for path in &disk.paths {
            result = act(&self.unit(disk, path));
            if !matches!(result, Err(LunError::Path(_))) {
                break;
            }
        }
        result
    }

    fn unit<'b>(&'b self, disk: &DiskView, path: &PathView) -> LunPath<'b> {
        let was_registered = self.registered.lock().1.contains(&disk.device);
        let name = format!("{} by {}", disk.device, path.portal);
        let paths = disk.paths.iter().filter(|path| path.is_usable()).count();
        LunPath { initiator: self.initiator, name, sid: path.sid, lun: path.lun, was_registered, paths }
    }
}

/// Without `devices`, checks that the disks with the IDs `covered` include those of all other nodes. The victim may have logged in to
/// any of them since its last report.
fn check_coverage(run: &FenceRun, covered: &BTreeSet<u64>) -> Result<(), LunError> {
    if !run.devices().is_empty() {
        return Ok(());
    }
    if run.verb == DeviceAction::Off && run.registrations.awaits_member {
        return Err(LunError::Unit(
            "a member has not registered with its disks yet; `plinth status` on that node says why".into(),
        ));
    }
    match run.registrations.other_disks.iter().find(|(_, ids)| !ids.is_subset(covered)) {
        Some((node, _)) => Err(LunError::Unit(format!(
            "node {node} has a disk that this node lacks, or that has no persistent reservations; compare `plinth devices` on both \
             nodes, and list the shared disks in `devices`"
        ))),
        None => Ok(()),
    }
}

/// Removes the registrations of `keys` (see [`VictimKeys::claimed`]), except those of `paths`. Every command fails if this node has been
/// fenced in the meantime.
fn claim(paths: &[LunPath<'_>], own: &VictimKeys, keys: &[u64], aptpl: bool) -> Result<(), LunError> {
    let Some(first) = paths.first().filter(|_| !keys.is_empty()) else { return Ok(()) };
    let (primary, temporary) = (own.primary, own.temporary());
    paths.iter().try_for_each(|path| path.reserve(ReserveAction::Register, primary, temporary, aptpl))?;
    let registered = first.keys()?;
    for &key in keys.iter().filter(|key| registered.contains(key)) {
        tracing::info!("fence_scsi: {}: removing the earlier registrations of key {key:#x}", first.name);
        first.reserve(ReserveAction::PreemptAndAbort, temporary, key, false)?;
    }
    paths.iter().try_for_each(|path| path.reserve(ReserveAction::Register, temporary, primary, aptpl))
}

/// Whether `devices` names only kernel disks, which Debian's agent of the same name handles.
pub fn names_only_kernel_disks(run: &FenceRun, is_ours: impl Fn(&str) -> bool) -> bool {
    let is_block = |name: &str| std::fs::metadata(name).is_ok_and(|m| m.file_type().is_block_device());
    let names = run.devices();
    !names.is_empty() && names.iter().all(|name| !is_ours(name) && is_block(name))
}

impl RegisteredKey {
    fn lock(&self) -> std::sync::MutexGuard<'_, (Option<u64>, BTreeSet<String>)> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A disk, accessed through one path.
struct LunPath<'a> {
    initiator: &'a Initiator,
    name: String,
    sid: u32,
    lun: u32,
    was_registered: bool,
    /// The number of working paths to the disk.
    paths: usize,
}

impl LunPath<'_> {
    fn send(&self, cdb: Cdb, out: &[u8], room: u16) -> Result<RawResponse, LunError> {
        let raw = RawCommand { cdb, out: out.to_vec(), room: room.into(), limit: COMMAND_TIMEOUT };
        let mut said = String::new();
        for _ in 0..ATTEMPTS_MAX {
            let answer = self.initiator.command(self.sid, self.lun, raw.clone());
            let answer = answer.map_err(|e| LunError::Path(format!("{}: {e}", self.name)))?;
            match (answer.status, answer.sense.key) {
                (Status::Good, _) => return Ok(answer),
                (Status::CheckCondition, SenseKey::UnitAttention) => {}
                (Status::CheckCondition, SenseKey::IllegalRequest) if answer.sense.asc == 0x2000 => {
                    return Err(LunError::Unsupported(format!(
                        "{}: it knows no persistent reservations",
                        self.name
                    )));
                }
                (Status::Busy | Status::TaskSetFull, _) => std::thread::sleep(RETRY_DELAY),
                (Status::CheckCondition, _) => {
                    return Err(LunError::Unit(format!("{}: {}", self.name, answer.sense)));
                }
                // Another path may be registered.
                (Status::ReservationConflict, _) => {
                    return Err(LunError::Path(format!("{}: reservation conflict", self.name)));
                }
                (status, _) => return Err(LunError::Unit(format!("{}: {status:?}", self.name))),
            }
            said = format!("{:?}, {}", answer.status, answer.sense);
        }
        Err(LunError::Path(format!("{}: {said}, {ATTEMPTS_MAX} times", self.name)))
    }

    fn short(&self) -> LunError {
        LunError::Unit(format!("{}: an answer without content", self.name))
    }

    fn keys(&self) -> Result<Vec<u64>, LunError> {
        let answer = self.send(cdb::read_keys(KEYS_BYTES), &[], KEYS_BYTES)?;
        let (keys, all) = parameter_data::keys(&answer.data).ok_or_else(|| self.short())?;
        // Reject a truncated list, because a key that is cut off would appear to have been removed.
        if all > answer.data.len() {
            return Err(LunError::Unit(format!("{}: it has more registrations than can be read", self.name)));
        }
        Ok(keys)
    }

    fn reservation(&self) -> Result<Option<Reservation>, LunError> {
        let answer = self.send(cdb::read_reservation(64), &[], 64)?;
        let held = parameter_data::reservation(&answer.data).ok_or_else(|| self.short())?;
        match held {
            Some(r) if !RESERVATION_TYPES.contains(&r.kind) => Err(LunError::Unit(format!(
                "{}: key {:#x} holds a reservation of type {}, where 5 is right",
                self.name, r.key, r.kind
            ))),
            held => Ok(held),
        }
    }

    fn reserve(&self, action: ReserveAction, own: u64, about: u64, aptpl: bool) -> Result<(), LunError> {
        let list = cdb::reserve_list(own, about, aptpl);
        self.send(cdb::persistent_reserve_out(action), &list, 0).map(drop)
    }

    /// Registers this path with `key`.
    fn register(&self, key: u64, aptpl: bool) -> Result<(), LunError> {
        self.reserve(ReserveAction::RegisterAndIgnore, 0, key, aptpl)?;
        self.is_registered(key)
    }

    /// Ensures that a reservation exists.
    fn hold(&self, own: u64) -> Result<(), LunError> {
        if self.reservation()?.is_none()
            && let Err(e) = self.reserve(ReserveAction::Reserve, own, 0, false)
            // The failure is harmless if another node reserved the disk first.
            && self.reservation()?.is_none()
        {
            return Err(e);
        }
        Ok(())
    }

    fn is_registered(&self, own: u64) -> Result<(), LunError> {
        if self.keys()?.contains(&own) {
            return Ok(());
        }
        if self.was_registered {
            return Err(LunError::Refused(format!("{}: this node's key {own:#x} was taken away", self.name)));
        }
        Err(LunError::Unit(format!(
            "{}: this node is not registered with it; its <unfence> is to name the device",
            self.name
        )))
    }

    /// Checks that this node could fence another node from the disk.
    fn check(&self, own: u64) -> Result<(), LunError> {
        // A status request must not evict this node, which a refusal would do.
        self.is_registered(own).map_err(|error| match error {
            LunError::Refused(why) => {
                LunError::Unit(format!("{why}; restart plinthd on this node to register again"))
            }
            error => error,
        })?;
        let registered = self.keys()?.iter().filter(|&&key| key == own).count();
        if registered < self.paths {
            return Err(LunError::Unit(format!(
                "{}: only {registered} of {} paths are registered; restart plinthd on this node to register the others",
                self.name, self.paths
            )));
        }
        self.is_reserved()
    }

    fn is_reserved(&self) -> Result<(), LunError> {
        match self.reservation()? {
            Some(_) => Ok(()),
            None => Err(LunError::Unit(format!(
                "{}: nobody has reserved it, so that everybody can write",
                self.name
            ))),
        }
    }

    /// Removes the victim's keys and aborts its outstanding commands.
    fn preempt(&self, own: u64, victim: &VictimKeys, deadline: Instant) -> Result<(), LunError> {
        // If this node had been fenced, the fencing node would still be registered. An empty list means that the target lost all
        // registrations.
        if self.was_registered && self.keys()?.is_empty() {
            tracing::warn!(
                "fence_scsi: {}: all registrations are lost; this node registers again",
                self.name
            );
            self.reserve(ReserveAction::RegisterAndIgnore, 0, own, false)?;
        }
        self.is_registered(own)?;
        self.hold(own)?;
        let to_remove = || -> Result<BTreeSet<u64>, LunError> {
            let keys = victim.to_remove(&self.keys()?);
            let mut keys = keys.map_err(|e| LunError::Unit(format!("{}: {e}", self.name)))?;
            keys.remove(&own);
            Ok(keys)
        };
        for key in to_remove()? {
            // After the timeout, the cluster lets absent nodes register again.
            if Instant::now() >= deadline {
                return Err(LunError::Unit(format!("{}: timed out", self.name)));
            }
            tracing::info!("fence_scsi: {}: removing key {key:#x}", self.name);
            self.reserve(ReserveAction::PreemptAndAbort, own, key, false)?;
        }
        if let Some(key) = to_remove()?.first() {
            return Err(LunError::Unit(format!("{}: key {key:#x} is still registered", self.name)));
        }
        self.is_registered(own)?;
        self.is_reserved()
    }
}

#[cfg(test)]
mod tests;
