//! Groups LUNs into disks, and adds them to and removes them from the block device registry.
//!
//! Two LUNs are the same disk if they have the same designator. If the designator is only a per-target counter, as with stock
//! tgt, they must also belong to the same target. A LUN without a designator is never combined with another. Neither are two
//! LUNs of one session: they are not two paths, so equal designators mean that the target is misconfigured.

use std::rc::Rc;
use std::sync::Arc;

use base::{Epoch, NodeIncarnation, lock};
use block::BlockDevice;
use initiator_core::disk::{
    Disk, DiskAction, DiskConfig, DiskContext, PathAccessState, PathId, PathView, ResetOutcome, ScanResult,
    UnitInfo,
};
use iscsi::pdu::{TmfFunction, TmfResponse};
use reactor::{LocalChannel, ServedDevice};
use runtime::journal_files;
use sha2::{Digest, Sha256};

use super::imported_device::ImportedDevice;
use super::sessions::SessionLun;
use super::{CommandOwner, InitiatorEngine, with_disk, with_session};
use crate::DiskChange;
use crate::api::{ConnectParams, DiskView, PathView as ApiPathView, UnitView};

/// Peripheral device type of a disk (SPC-4 6.4.2).
const DEVICE_TYPE_DISK: u8 = 0;

/// The prefixes of stock tgt's default designators, which are followed by the target and LUN numbers.
const TGT_DESIGNATOR_PREFIXES: [&str; 2] = ["360000000000000000e", "1IET     0"];

/// The key by which LUNs are recognized as the same disk.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct DiskIdentity {
    designator: String,
    /// The target, if the designator is unique only within it.
    target_scope: Option<String>,
    /// The LUN, if an earlier LUN of the same session has the same designator.
    duplicate_at: Option<u64>,
    /// Identifies one start of the cluster node: the incarnation of the disk's sessions, with the epoch set to 0. Sessions from
    /// another start get a separate disk, so that they never carry a fenced incarnation's writes.
    node_start: Option<NodeIncarnation>,
}

fn node_start(incarnation: &NodeIncarnation) -> NodeIncarnation {
    NodeIncarnation { epoch: Epoch(0), ..incarnation.clone() }
}

impl DiskIdentity {
    fn of(info: &UnitInfo, target: &str, incarnation: Option<&NodeIncarnation>) -> Option<DiskIdentity> {
        if info.designator.is_empty() {
            return None;
        }

        let target_scope = (!info.is_globally_unique()).then(|| target.to_owned());
        let node_start = incarnation.map(node_start);
        Some(DiskIdentity {
            designator: info.designator.clone(),
            target_scope,
            duplicate_at: None,
            node_start,
        })
    }

    /// The identity of a LUN that has another LUN's designator.
    fn of_duplicate(&self, target: &str, lun: u64) -> DiskIdentity {
        DiskIdentity { target_scope: Some(target.to_owned()), duplicate_at: Some(lun), ..self.clone() }
    }

    fn lun_key(&self) -> String {
        let lun = self.duplicate_at.map(|lun| format!("\n{lun}")).unwrap_or_default();
        format!("{}\n{}{lun}", self.designator, self.target_scope.as_deref().unwrap_or_default())
    }

    /// Returns the disk's name in the registry, which is the name that udev would use. If the designator is tgt's default, the target
    /// name is appended, because every tgt host uses the same designators.
    fn name(&self) -> String {
        let id = file_name(&self.designator);
        let is_tgt_default = TGT_DESIGNATOR_PREFIXES.iter().any(|prefix| self.designator.starts_with(prefix));
        match self.target_scope.as_ref().filter(|_| is_tgt_default) {
            None => format!("/dev/disk/by-id/scsi-{id}"),
            Some(target) => format!("/dev/disk/by-id/scsi-{id}-{target}"),
        }
    }
}

/// Derives [`DiskView::id`] from a LUN's identity. Cluster members compare the results, so the function must not change.
fn disk_id(lun_key: &str) -> u64 {
    Sha256::digest(lun_key).iter().take(8).fold(0, |id, &byte| id << 8 | u64::from(byte))
}

/// A path to a disk: one LUN in one session.
pub(crate) struct PathEntry {
    pub session: u32,
    pub disk: u32,
    pub lun: u64,
    alias: String,
    /// Commands in flight.
    commands: u32,
    /// Whether the LUN is gone or has been replaced. The path is removed after its last command.
    pub leaving: bool,
    /// Set while the path waits to be admitted.
    pub hold: Option<u64>,
}

/// A disk's state machine and its registered block device.
pub(crate) struct DiskEntry {
    pub state_machine: Disk,
    pub needs_poll: bool,
    /// Whether the incarnation that the disk belonged to was fenced or has ended.
    pub fenced: bool,
    /// See [`DiskView::id`].
    id: u64,
    /// The LUN's identity, independent of the incarnation.
    lun_key: String,
    /// The target at which the disk was first found.
    target: String,
    pub device: Arc<ImportedDevice>,
    channel: Rc<LocalChannel>,
}

/// Converts a designator to a file name as udev does. Each run of spaces and each disallowed character becomes an underscore.
fn file_name(designator: &str) -> String {
    let words: Vec<&str> = designator.split_whitespace().collect();
    let is_allowed = |c: char| c.is_alphanumeric() || "#+-.:=@_".contains(c);
    words.join("_").chars().map(|c| if is_allowed(c) { c } else { '_' }).collect()
}

fn by_path(connect: &ConnectParams, lun: u64) -> String {
    let target = connect.target.as_deref().unwrap_or_default();
    let host = &connect.host;
    let port = connect.port;

    // Like udev, write a LUN that is not a flat number as its raw value.
    let lun = iscsi::lun::decode(lun).map_or_else(|_| format!("{lun:#018x}"), |n| n.to_string());
    format!("/dev/disk/by-path/ip-{host}:{port}-iscsi-{target}-lun-{lun}")
}

impl InitiatorEngine {
    /// Runs `call` on the disk that `path` leads to, and schedules the disk for polling.
    pub fn with_path(&mut self, path: u32, call: impl FnOnce(&mut Disk, &mut DiskContext<'_>, PathId)) {
        let Some(disk) = self.paths.get(path as usize).map(|p| p.disk) else { return };
        let Some(entry) = self.disks.get_mut(disk as usize) else { return };
        if !std::mem::replace(&mut entry.needs_poll, true) {
            self.disks_to_poll.push(disk);
        }

        call(
            &mut entry.state_machine,
            &mut DiskContext { now: self.now, pool: self.ring.pool() },
            PathId(path),
        );
    }

    pub fn run_disk_actions(&mut self, key: u32) -> bool {
        let mut any = false;
        if let Some(entry) = self.disks.get_mut(key as usize) {
            entry.needs_poll = false;
        }

        while let Some(action) = self.disks.get_mut(key as usize).and_then(|d| d.state_machine.poll_action())
        {
            any = true;
            self.disk_action(key, action);
        }

        if let Some(entry) = self.disks.get_mut(key as usize) {
            self.next_deadline = self.next_deadline.min(entry.state_machine.next_deadline());

            if entry.state_machine.has_reported_loss() && entry.device.write_loss().is_none() {
                entry.state_machine.forget_loss();
            }
        }
        any
    }

    fn disk_action(&mut self, key: u32, action: DiskAction) {
        match action {
            DiskAction::Issue { path, token, command } => {
                let Some(p) = self.paths.get_mut(path.0 as usize) else {
                    debug_assert!(false, "a command was issued on a removed path");
                    return;
                };

                p.commands += 1;
                let session = p.session;
                self.issue(session, CommandOwner::Disk { disk: key, path: path.0, token }, command);
            }
            DiskAction::Finish { request, result } => self.ring.completions().push(request, result),
            DiskAction::Reset { path, lun, token } => self.reset(key, path, lun, token),
            DiskAction::Abort { path, lun } => {
                if let Some(session) = self.paths.get(path.0 as usize).map(|p| p.session) {
                    let unowned_token = self.resets.insert((u32::MAX, 0)) as u64;
                    with_session!(self, session, manage, unowned_token, TmfFunction::AbortTaskSet, lun);
                }
            }
            DiskAction::Changed => {
                if let Some(entry) = self.disks.get(key as usize) {
                    let info = entry.state_machine.info();
                    entry.device.served.update(info.geometry, info.features);
                }
            }
            DiskAction::WritesLost => {
                if let Some(entry) = self.disks.get(key as usize) {
                    entry.device.record_loss();
                    tracing::error!(
                        device = %entry.device.name(),
                        "the target may have lost unflushed writes; flushes fail until the data is rewritten or the loss is accepted"
                    );
                }
            }
            DiskAction::Rescan(path) => {
                if let Some(session) = self.paths.get(path.0 as usize).map(|p| p.session) {
                    self.scan(session, None);
                }
            }
        }
    }

    /// Records that a command on a path has completed.
    pub fn on_path_command_done(&mut self, path: u32) {
        let Some(p) = self.paths.get_mut(path as usize) else { return };
        p.commands = p.commands.saturating_sub(1);

        if p.leaving && p.commands == 0 {
            self.drop_path(path);
        }
    }

    /// Updates a session's LUNs from the result of a scan.
    pub fn apply_scan_result(&mut self, session: u32, scanned: ScanResult) {
        let Some(entry) = self.sessions.get_mut(session as usize) else { return };
        let sid = entry.sid;
        let connect = entry.connect.clone();

        for (lun, reason) in &scanned.failed {
            tracing::error!(
                session = sid,
                lun = %format_args!("{lun:#018x}"),
                error = %reason,
                "cannot probe the LUN"
            );
        }

        // A LUN that is listed but does not respond keeps its previous state.
        let is_unresponsive = |lun| scanned.failed.iter().any(|f| f.0 == lun);
        let is_same_lun = |old: &UnitInfo, new: &UnitInfo| {
            old.lun == new.lun && old.device_type == new.device_type && old.designator == new.designator
        };
        let is_still_present = |u: &SessionLun| {
            is_unresponsive(u.info.lun) || scanned.luns.iter().any(|new| is_same_lun(&u.info, new))
        };
        let (mut units, removed): (Vec<_>, Vec<_>) =
            std::mem::take(&mut entry.luns).into_iter().partition(is_still_present);

        for unit in removed {
            self.remove_lun(&unit);
        }

        for info in scanned.luns {
            match units.iter_mut().find(|u| u.info.lun == info.lun) {
                Some(unit) => {
                    unit.info = info;
                    // The scan may have consumed a unit attention that was meant for the disk.
                    if let Some(path) = unit.path.and_then(|p| self.paths.get(p as usize)) {
                        with_disk!(self, path.disk, refresh);
                    }
                }
                // The disk must be removed first, so that its users do not continue on the new LUN.
                None if self.is_leaving_another_lun(session, &info) => {
                    tracing::warn!(
                        session = sid,
                        "a busy disk has moved to another LUN; rescan the session to use it"
                    );
                }
                None => {
                    let path = (info.device_type == DEVICE_TYPE_DISK)
                        .then(|| self.add_path(session, sid, &connect, &info));
                    units.push(SessionLun { info, path });
                }
            }
        }

        units.sort_by_key(|u| u.info.lun);
        if scanned.failed.is_empty()
            && let Some(target) = &connect.target
        {
            self.stale_luns.on_scan_complete(target);
        }

        if let Some(entry) = self.sessions.get_mut(session as usize) {
            entry.luns = units;
            entry.is_scanned = scanned.failed.is_empty();
        }
    }

    fn is_leaving_another_lun(&self, session: u32, info: &UnitInfo) -> bool {
        let leaving =
            self.paths.iter().filter(|(_, p)| p.leaving && p.session == session && p.lun != info.lun);
        let mut disks = leaving.filter_map(|(_, p)| self.disks.get(p.disk as usize));
        !info.designator.is_empty()
            && disks.any(|disk| disk.state_machine.info().designator == info.designator)
    }

    /// Notifies the disks on a LUN of a reset that the LUN reported only to a scan.
    pub fn notify_lun_reset(&mut self, session: u32, lun: u64) {
        let affected = self.paths.iter().filter(|(_, p)| p.session == session && p.lun == lun);
        let disks: Vec<u32> = affected.map(|(_, p)| p.disk).collect();
        for disk in disks {
            with_disk!(self, disk, on_lun_reset);
        }
    }

    /// Whether a session's disks have adopted the sizes that its last scan found.
    pub fn disk_sizes_are_current(&self, session: u32) -> bool {
        let Some(entry) = self.sessions.get(session as usize) else { return true };
        entry.luns.iter().all(|unit| {
            let path = unit.path.and_then(|p| self.paths.get(p as usize));
            let disk = path.and_then(|p| self.disks.get(p.disk as usize));

            // A standby path reports no size.
            let size = unit.info.geometry.size_bytes;
            size == 0 || disk.is_none_or(|d| d.state_machine.info().geometry.size_bytes == size)
        })
    }

    /// Removes any remaining paths of an ended session. There should be none, because all of its commands have completed. A
    /// leftover path would refer to whichever session reuses the slot.
    pub fn drop_paths(&mut self, session: u32) {
        let leftover = self.paths.iter().filter(|(_, p)| p.session == session);
        let leftover: Vec<u32> = leftover.map(|(path, _)| path as u32).collect();
        debug_assert!(leftover.is_empty(), "an ended session still has commands in flight");

        for path in leftover {
            self.drop_path(path);
        }
    }

    /// Handles the removal of a LUN or its session. The path is removed after its last command.
    pub fn remove_lun(&mut self, unit: &SessionLun) {
        let Some(path) = unit.path else { return };
        let Some(p) = self.paths.get_mut(path as usize) else { return };
        p.leaving = true;

        let disk = p.disk;
        self.with_path(path, |disk, cx, path| disk.path_down(cx, path));

        // Submit the commands that the disk has already issued, so that the path's command count is accurate.
        self.run_disk_actions(disk);
        if self.paths.get(path as usize).is_some_and(|p| p.commands == 0) {
            self.drop_path(path);
        }
    }

    /// Lets the sessions of `incarnation` add paths to the disks that were found outside the cluster.
    pub(crate) fn move_disks_into(&mut self, incarnation: &NodeIncarnation) {
        let outside = self.identities.iter().filter(|(identity, _)| identity.node_start.is_none());
        let outside = Vec::from_iter(outside.map(|(identity, disk)| (identity.clone(), *disk)));

        for (identity, disk) in outside {
            self.identities.remove(&identity);

            let moved = DiskIdentity { node_start: Some(node_start(incarnation)), ..identity };
            self.identities.entry(moved).or_insert(disk);
        }
    }

    /// Returns the identity of a session's new LUN.
    fn identify(&self, session: u32, target: &str, info: &UnitInfo) -> Option<DiskIdentity> {
        let incarnation = self.sessions.get(session as usize).and_then(|s| s.incarnation.as_ref());
        let identity = DiskIdentity::of(info, target, incarnation)?;
        let duplicate = identity.of_duplicate(target, info.lun);
        if self.identities.contains_key(&duplicate) {
            return Some(duplicate);
        }

        let is_in_session = |&disk: &u32| {
            self.paths.iter().any(|(_, p)| p.disk == disk && p.session == session && !p.leaving)
        };
        if !self.identities.get(&identity).is_some_and(is_in_session) {
            return Some(identity);
        }

        tracing::warn!(
            %target,
            lun = %format_args!("{:#018x}", info.lun),
            designator = %info.designator,
            "two LUNs have the same SCSI ID, so this one has only its by-path name; give each LUN its own ID on the target"
        );

        Some(duplicate)
    }

    fn add_path(&mut self, session: u32, sid: u32, connect: &ConnectParams, info: &UnitInfo) -> u32 {
        let target = connect.target.as_deref().unwrap_or_default();
        let identity = self.identify(session, target, info);
        let known = identity.as_ref().and_then(|id| self.identities.get(id)).copied();
        let alias = by_path(connect, info.lun);

        let disk = match known {
            Some(disk) => disk,
            None => self.add_disk(sid, connect, info, identity, &alias),
        };

        let path = PathEntry {
            session,
            disk,
            lun: info.lun,
            alias: alias.clone(),
            commands: 0,
            leaving: false,
            hold: None,
        };
        let path = self.paths.insert(path) as u32;
        let device = Arc::clone(&self.disks[disk as usize].device);
        if device.name() != alias {
            // Sessions with the same portal and target share this name.
            let _ = self.registry.insert(&alias, device);
        }

        let has_stale_writes = self.stale_luns.take(&self.disks[disk as usize].lun_key, target);
        let is_held = known.is_some() && self.holds_paths_of(session);
        self.with_path(path, |disk, cx, path| {
            if is_held {
                disk.add_unused_path(path, info);
            } else {
                disk.add_path(cx, path, info.clone());
            }

            if has_stale_writes {
                disk.expect_stale_writes(cx, path);
            }
        });

        if is_held {
            self.hold_path(path);
        }
        path
    }

    fn add_disk(
        &mut self,
        sid: u32,
        connect: &ConnectParams,
        info: &UnitInfo,
        identity: Option<DiskIdentity>,
        alias: &str,
    ) -> u32 {
        let by_id = identity.as_ref().filter(|id| id.duplicate_at.is_none()).map(DiskIdentity::name);
        let device = self.register(by_id.as_deref(), alias, sid, info);
        let name = device.name().to_owned();

        let config = DiskConfig { queue_depth: connect.limits.queue_depth.max(1), ..DiskConfig::default() };

        let vacant = self.disks.vacant_key() as u32;
        let channel = LocalChannel::open(&device.served, vacant, &self.inbox, &self.ring);
        tracing::info!(
            session = sid,
            device = %name,
            vendor = %info.vendor,
            product = %info.product,
            size_bytes = info.geometry.size_bytes,
            "found a disk"
        );

        let lun_key = identity.as_ref().map_or_else(|| alias.to_owned(), DiskIdentity::lun_key);

        // A LUN without a designator is recognized by its address, whichever portal a node uses.
        let address = format!("{}\n{}", connect.target.as_deref().unwrap_or_default(), info.lun);
        let id = disk_id(if identity.is_some() { &lun_key } else { &address });

        if let Some(identity) = identity {
            self.identities.insert(identity, vacant);
        }

        let mut state_machine = Disk::new(info.clone(), config);
        state_machine.use_journal(journal_files::open(&name));
        state_machine.journal().announce_inherited_writes(&device.loss_tracker);

        Arc::make_mut(&mut lock(&self.change_feed.disk_ids)).insert(id);
        self.disks.insert(DiskEntry {
            state_machine,
            needs_poll: false,
            fenced: false,
            id,
            lun_key,
            target: connect.target.clone().unwrap_or_default(),
            device,
            channel,
        });

        self.change_feed.push(DiskChange::Added { device: name, sid });
        vacant
    }

    /// Registers a disk under the first free name: its by-id name, its by-path name, or its by-path name with the session ID.
    fn register(&self, by_id: Option<&str>, by_path: &str, sid: u32, info: &UnitInfo) -> Arc<ImportedDevice> {
        let by_session = format!("{by_path}-session{sid}");
        let new_device = |name: &str| {
            let served = ServedDevice::new(name, self.me.reactor(), info.geometry, info.features);
            ImportedDevice::new(served, self.me.clone())
        };

        for name in by_id.into_iter().chain([by_path, &by_session]) {
            let device = new_device(name);
            if self.registry.insert(name, Arc::clone(&device) as Arc<dyn BlockDevice>).is_ok() {
                return device;
            }

            tracing::warn!(
                device = %name,
                "cannot register the disk under this name: another device uses it"
            );
        }

        new_device(&by_session)
    }

    /// Removes a path, after its last command has completed.
    fn drop_path(&mut self, path: u32) {
        self.with_path(path, |disk, cx, path| disk.remove_path(cx, path));
        let Some(removed) = self.paths.try_remove(path as usize) else { return };
        let Some(entry) = self.disks.get(removed.disk as usize) else { return };
        let shared = self.paths.iter().any(|(_, p)| p.disk == removed.disk && p.alias == removed.alias);
        if !shared && entry.device.name() != removed.alias {
            self.unregister_name(removed.disk, &removed.alias);
        }

        if !self.paths.iter().any(|(_, p)| p.disk == removed.disk) {
            self.remove_disk(removed.disk);
        }
    }

    /// Removes a name from the registry, if it belongs to this disk.
    fn unregister_name(&self, disk: u32, name: &str) {
        let Some(entry) = self.disks.get(disk as usize) else { return };
        let device: Arc<dyn BlockDevice> = Arc::clone(&entry.device) as _;
        if self.registry.get(name).is_none_or(|d| !Arc::ptr_eq(&d, &device)) {
            return;
        }

        self.registry.remove(name);

        // Another LUN may have appeared at the same address while this one was being removed.
        let next = self.paths.iter().find(|(_, p)| p.disk != disk && p.alias == name && !p.leaving);
        if let Some(entry) = next.and_then(|(_, p)| self.disks.get(p.disk as usize)) {
            let _ = self.registry.insert(name, Arc::clone(&entry.device) as _);
        }
    }

    /// Removes a disk that has no path left. Its pending and later requests fail.
    pub fn remove_disk(&mut self, disk: u32) {
        let Some(entry) = self.disks.get(disk as usize) else { return };
        entry.channel.close();

        let name = entry.device.name().to_owned();
        let target = entry.target.clone();
        self.unregister_name(disk, &name);

        // The session manager adds the multipath names.
        for name in self.registry.names().iter().filter(|name| name.starts_with("/dev/mapper/")) {
            self.unregister_name(disk, name);
        }

        let paths: Vec<u32> =
            self.paths.iter().filter(|(_, p)| p.disk == disk).map(|(path, _)| path as u32).collect();
        for path in paths {
            self.with_path(path, |disk, cx, path| disk.remove_path(cx, path));
            if let Some(alias) = self.paths.try_remove(path as usize).map(|p| p.alias) {
                self.unregister_name(disk, &alias);
            }
        }

        // Ignore the state machine's remaining path actions, but complete its finished requests.
        while let Some(action) = self.disks.get_mut(disk as usize).and_then(|d| d.state_machine.poll_action())
        {
            if let DiskAction::Finish { request, result } = action {
                self.ring.completions().push(request, result);
            }
        }

        let mut entry = self.disks.remove(disk as usize);
        let fenced = entry.fenced;

        // Otherwise, the disk's block device may live on, and continue when the disk returns.
        if fenced {
            entry.state_machine.clear_journal();
        }

        if entry.state_machine.has_stale_writes() {
            self.stale_luns.add(entry.lun_key.clone(), target);
        }

        if self.disks.iter().all(|(_, other)| other.id != entry.id) {
            Arc::make_mut(&mut lock(&self.change_feed.disk_ids)).remove(&entry.id);
        }

        self.identities.retain(|_, known| *known != disk);

        // Ignore the response to any reset that this disk requested.
        for (_, r) in self.resets.iter_mut().filter(|(_, r)| r.0 == disk) {
            r.0 = u32::MAX;
        }

        self.change_feed.push(DiskChange::Removed { device: name, fenced });
    }

    /// Sends a LOGICAL UNIT RESET that a disk requested.
    fn reset(&mut self, disk: u32, path: PathId, lun: u64, token: u64) {
        let Some(session) = self.paths.get(path.0 as usize).map(|p| p.session) else {
            with_disk!(self, disk, reset_done, token, ResetOutcome::NoResponse);
            return;
        };

        let sid = self.sessions.get(session as usize).map_or(0, |s| s.sid);
        tracing::warn!(
            session = sid,
            lun = %format_args!("{lun:#018x}"),
            "resetting the LUN to abort writes that a lost session may have left pending"
        );

        let key = self.resets.insert((disk, token)) as u64;
        with_session!(self, session, manage, key, TmfFunction::LogicalUnitReset, lun);
    }

    /// Handles the response to a reset. It is `None` if the session was lost or the target did not respond in time.
    pub fn on_tmf_response(&mut self, key: u64, response: Option<TmfResponse>) {
        let Some((disk, token)) = self.resets.try_remove(key as usize) else { return };
        let outcome = match response {
            Some(TmfResponse::Complete) => ResetOutcome::Done,
            Some(_) => ResetOutcome::Refused,
            None => ResetOutcome::NoResponse,
        };

        let name = self.disks.get(disk as usize).map(|d| d.device.name());
        match (name, response) {
            (Some(name), Some(refused)) if outcome == ResetOutcome::Refused => {
                tracing::error!(
                    device = %name,
                    response = ?refused,
                    "the target rejected the LUN reset; writes that overlap those of a lost session are delayed for a minute"
                );
            }
            (Some(name), None) => {
                tracing::warn!(
                    device = %name,
                    "the target has not responded to the LUN reset yet; writes are blocked"
                );
            }
            _ => {}
        }

        with_disk!(self, disk, reset_done, token, outcome);
    }

    /// Returns the status of a session's LUNs.
    pub fn lun_views(&self, session: u32) -> Vec<UnitView> {
        let Some(entry) = self.sessions.get(session as usize) else { return Vec::new() };
        let state = match (entry.up, entry.is_recovery_timed_out) {
            (true, _) => "running",
            (false, false) => "blocked",
            (false, true) => "offline",
        };

        let view = |unit: &SessionLun| {
            let disk = unit.path.and_then(|p| self.disks.get(self.paths.get(p as usize)?.disk as usize));
            let info = &unit.info;
            UnitView {
                lun: iscsi::lun::decode(info.lun).unwrap_or(u32::MAX),
                device_type: info.device_type,
                device: disk.map(|d| d.device.name().to_owned()),
                vendor: info.vendor.clone(),
                product: info.product.clone(),
                revision: info.revision.clone(),
                size_bytes: disk
                    .map_or(info.geometry.size_bytes, |d| d.state_machine.info().geometry.size_bytes),
                state: state.to_owned(),
            }
        };

        entry.luns.iter().map(view).collect()
    }

    /// Returns the status of every disk.
    pub fn disk_views(&self) -> Vec<DiskView> {
        self.disks.iter().map(|(key, entry)| self.disk_view(key as u32, entry)).collect()
    }

    fn disk_view(&self, key: u32, entry: &DiskEntry) -> DiskView {
        let info = entry.state_machine.info();
        let paths_of_disk = self.paths.iter().filter(|(_, p)| p.disk == key);
        let mut aliases: Vec<String> = paths_of_disk.map(|(_, p)| p.alias.clone()).collect();
        aliases.sort();
        aliases.dedup();
        aliases.retain(|a| a != entry.device.name());

        DiskView {
            device: entry.device.name().to_owned(),
            id: entry.id,
            aliases,
            wwid: info.designator.clone(),
            vendor: info.vendor.clone(),
            product: info.product.clone(),
            size_bytes: info.geometry.size_bytes,
            paths: entry.state_machine.paths().iter().filter_map(|view| self.path_view(view)).collect(),
        }
    }

    fn path_view(&self, view: &PathView) -> Option<ApiPathView> {
        let path = self.paths.get(view.id.0 as usize)?;
        let entry = self.sessions.get(path.session as usize)?;
        let connect = &entry.connect;

        let access = match view.access {
            PathAccessState::Optimized => "active/optimized",
            PathAccessState::NonOptimized => "active/non-optimized",
            PathAccessState::Standby => "standby",
            PathAccessState::Unavailable => "unavailable",
            PathAccessState::Transitioning => "transitioning",
        };

        let state = match view {
            PathView { usable: true, .. } => "active",
            PathView { access: PathAccessState::Standby, .. } if entry.up => "standby",
            _ => "failed",
        };

        let bracketed = connect.host.contains(':');
        let portal = if bracketed {
            format!("[{}]:{}", connect.host, connect.port)
        } else {
            format!("{}:{}", connect.host, connect.port)
        };

        Some(ApiPathView {
            sid: entry.sid,
            lun: iscsi::lun::decode(path.lun).unwrap_or(u32::MAX),
            portal,
            state: state.to_owned(),
            access: access.to_owned(),
            commands: view.commands,
            done: view.done,
            failed: view.failed,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_names_match_udev() {
        assert_eq!(file_name("360014055bdb0f7b3a5a4d7e8f9c0b1a2"), "360014055bdb0f7b3a5a4d7e8f9c0b1a2");
        assert_eq!(file_name("1IET     00010001"), "1IET_00010001");
        assert_eq!(file_name("1ATA  a/b  c "), "1ATA_a_b_c");
    }
}
