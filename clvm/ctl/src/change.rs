//! Changes of groups: under the group's lock, with a copy of the text before and after, through the node daemon where there is one.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use clvm_engine::api;
use clvm_metadata::commit::text_for;
use clvm_metadata::survey::{Group, targets};
use clvm_metadata::vg::{Flags, Segment, SegmentKind};
use clvm_metadata::{LogicalVolume, VolumeGroup};
use clvm_store::backup::{Backups, Stamp};
use clvm_store::commit::{Change, commit_group};
use clvm_store::{Looked, lock, owner};
use control::{CallError, Failure};
use ha_dlm::Mode;
use ha_locks::api::{About, Asks, GivesUp, Party, Wanted, Why};
use ha_locks::waiter::{Round, Sign, Waiter};
use serde::Deserialize;

use crate::activate::is_by_node;
use crate::daemon::Daemon;
use crate::lost;
use crate::session::{Done, Fail, Session};
use crate::world::{View, World};

/// A node that may not act for longer has lost its quorum.
const SUSPENDED_MAX: Duration = Duration::from_secs(5);
/// After which time it is said who is waited for.
const SILENT: Duration = Duration::from_secs(3);
/// How long a node may take to come to a lockspace.
const JOIN: Duration = Duration::from_secs(60);

/// Locks of this command; free once it is dropped.
#[derive(Default)]
pub struct Locks {
    /// In the order in which they were taken.
    _local: Vec<lock::Lock>,
    cluster: Vec<(base::Root, GivesUp, Sign)>,
}

impl Drop for Locks {
    fn drop(&mut self) {
        for (root, gives, _) in &self.cluster {
            // The daemon frees what a process has left behind.
            let _: Result<serde_json::Value, _> = tool::ask(root, ha_locks::api::UNLOCK, gives, tool::QUICK);
        }
    }
}

/// How long a pool in use may take to do what the last command had it do, and what to wait between two looks at it.
const TOLD: Duration = Duration::from_secs(15);
const PAUSE: Duration = Duration::from_millis(25);

/// Whether the daemon is about to note that a pool has done something.
fn is_told(world: &World, group: &VolumeGroup) -> bool {
    let is_waiting = |lv: &LogicalVolume| {
        lv.segments
            .iter()
            .any(|segment| matches!(&segment.kind, SegmentKind::ThinPool(pool) if !pool.messages.is_empty()))
    };
    let is_active = |pool: &LogicalVolume| {
        let is_of = |lv: &LogicalVolume| {
            lv.segments
                .iter()
                .any(|segment| matches!(&segment.kind, SegmentKind::Thin(thin) if thin.pool == pool.name))
        };
        group.lvs.iter().any(|lv| (lv.uuid == pool.uuid || is_of(lv)) && world.states.active(lv).is_some())
    };
    group.lvs.iter().any(|lv| is_waiting(lv) && is_active(lv))
}

/// What the node says of its cluster, as far as it matters here.
#[derive(Deserialize)]
struct Cluster {
    quorum: Quorum,
}

#[derive(Deserialize)]
struct Quorum {
    quorate: bool,
    why: String,
}

/// A group's lock in a cluster.
struct ClusterLock {
    group: String,
    at: About,
    /// What a change takes.
    mode: Mode,
}

/// As clvmd has them, or lvmlockd.
fn cluster_lock(group: &VolumeGroup) -> Option<ClusterLock> {
    let lock = |lockspace: String, name: String, mode| {
        Some(ClusterLock { group: group.name.clone(), at: About { lockspace, name }, mode })
    };
    if group.flags.has(&Flags::CLUSTERED) {
        return lock("clvmd".to_owned(), format!("V_{}", group.name), Mode::Pw);
    }
    let is_dlm = group.lock_type.as_deref() == Some("dlm");
    if is_dlm { lock(format!("lvm_{}", group.name), "VGLK".to_owned(), Mode::Ex) } else { None }
}

impl Session<'_, '_> {
    /// Locks groups that are to be changed, and looks at what is there.
    ///
    /// # Errors
    /// Somebody else has one of them.
    pub fn begin(&mut self, groups: &[&str]) -> Done<(Locks, World)> {
        self.end_talk();
        let limit = if self.conf.is_on("global/wait_for_locks") { lock::LIMIT } else { Duration::ZERO };
        let is_locked = !self.given.has("nolocking") && self.conf.text("global/locking_type") != "0";
        let mut paths: Vec<_> = groups.iter().map(|group| lock::path(&self.conf, group)).collect();
        // In one order, so that two commands never wait for each other.
        paths.sort_unstable();
        paths.dedup();
        // Only they need what a pool was to do first: an origin stays until its snapshots are there.
        let has_to_wait = ["lvremove", "lvconvert"].contains(&self.command.name);
        let until = Instant::now() + TOLD;
        let (mut locks, mut world) = loop {
            let mut locks = Locks::default();
            for path in paths.iter().filter(|_| is_locked) {
                locks._local.push(lock::take(path, lock::Mode::Write, limit)?);
            }
            let world = self.look()?;
            let is_busy = groups
                .iter()
                .flat_map(|name| world.looked.named(name))
                .any(|found| is_told(&world, &found.group));
            if !is_busy || !has_to_wait || Instant::now() > until {
                break (locks, world);
            }
            // The daemon needs the lock for that.
            drop(locks);
            std::thread::sleep(PAUSE);
        };
        let shared: Vec<_> = groups
            .iter()
            .flat_map(|name| world.looked.named(name))
            .filter_map(|found| cluster_lock(&found.group))
            .collect();
        // What a node gives up is in nobody's way, and it has to be able to stop without quorum.
        let is_local = |found: &Group| self.given.value("activate") == Some("ln") || is_by_node(&found.group);
        let is_leaving =
            lost::is_leaving(self) && groups.iter().flat_map(|name| world.looked.named(name)).all(is_local);
        if shared.is_empty() || !is_locked || is_leaving {
            return Ok((locks, world));
        }
        for lock in shared {
            let (gives, sign) = self.lock_in_cluster(&lock, limit)?;
            locks.cluster.push((self.t.root.clone(), gives, sign));
        }
        // What another node did in between.
        world = self.look()?;
        Ok((locks, world))
    }

    /// Takes a lock of the cluster. Each change of members suspends a node for a moment, which is waited for.
    fn lock_in_cluster(&mut self, lock: &ClusterLock, limit: Duration) -> Done<(GivesUp, Sign)> {
        let ClusterLock { group, at, mode } = lock;
        let failed = |why: &dyn std::fmt::Display| Fail::failed(format!("Cannot lock VG {group}: {why}"));
        if let Some(why) = self.lost_quorum() {
            return Err(failed(&why));
        }
        let sign = Sign::new().map_err(|e| failed(&e))?;
        let (began, mut waiter, mut is_told) = (Instant::now(), Waiter::default(), false);
        loop {
            let About { lockspace, name } = at.clone();
            let patience_ms = limit.saturating_sub(began.elapsed()).as_millis() as u64;
            let wanted = Wanted { lockspace, name, mode: *mode, patience_ms, pid: std::process::id() };
            let asks = Asks { wanted, pipes: sign.pipes(), within: None, writes: false };
            let (why, most) = match waiter.ask(&self.t.root, &asks) {
                Ok(Round::Held(held)) => {
                    let gives = GivesUp { lockspace: at.lockspace.clone(), lock: held.lock, value: None };
                    return Ok((gives, sign));
                }
                Ok(Round::Waits) => {
                    if !is_told && began.elapsed() >= SILENT {
                        is_told = true;
                        let holder = self.in_use(at, Duration::ZERO);
                        self.warn(&format!("VG {group} is {holder}: waiting for it."));
                    }
                    continue;
                }
                // The others cannot say what they have before there is quorum.
                Ok(Round::Joins(why)) => match self.lacks_quorum() {
                    Some(why) => (why, SUSPENDED_MAX),
                    None => (why, JOIN),
                },
                Ok(Round::Suspended(why)) => (why, SUSPENDED_MAX),
                Err(CallError::Refused(failure)) if failure.kind == Failure::BUSY => {
                    return Err(failed(&self.in_use(at, limit)));
                }
                Err(e) => return Err(failed(&e)),
            };
            if began.elapsed() >= most {
                return Err(failed(&why));
            }
        }
    }

    /// The same where that has lasted longer than a change of members does: nobody waits for it.
    pub fn lost_quorum(&self) -> Option<String> {
        let suspended: Option<u64> = self.t.ask(api::SUSPENDED, &(), tool::QUICK).ok()?;
        suspended.filter(|ms| Duration::from_millis(*ms) >= SUSPENDED_MAX).and_then(|_| self.lacks_quorum())
    }

    /// Whether `global/locking_type` lets groups be changed.
    fn check_locking(&mut self, group: &VolumeGroup) -> Done {
        let refused = |why: &str| Err(Fail::failed(format!("Cannot change VG {}: {why}.", group.name)));
        match self.conf.text("global/locking_type").as_str() {
            _ if self.conf.is_on("global/metadata_read_only") => refused("global/metadata_read_only is set"),
            kind @ ("4" | "5") => refused(&format!("global/locking_type {kind} is read-only")),
            "3" if !group.is_shared()
                && self.t.ask::<Cluster>("cluster.status", &(), tool::QUICK).is_err() =>
            {
                if !self.conf.is_on("global/fallback_to_local_locking") {
                    return refused(
                        "this node is in no cluster, global/locking_type is 3, and fallback_to_local_locking is off",
                    );
                }
                self.warn_later(
                    "WARNING: Falling back to local file-based locking: this node is in no cluster.",
                );
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Why this side of the cluster may not go on.
    fn lacks_quorum(&self) -> Option<String> {
        let cluster: Cluster = self.t.ask("cluster.status", &(), tool::QUICK).ok()?;
        (!cluster.quorum.quorate).then(|| format!("no quorum: {}", cluster.quorum.why))
    }

    /// Who has a lock that was not to be had.
    fn in_use(&self, at: &About, limit: Duration) -> String {
        let why: Result<Why, CallError> = self.t.ask(ha_locks::api::WHY, at, tool::QUICK);
        let waited = if limit.is_zero() { String::new() } else { format!("; waited {} s", limit.as_secs()) };
        // Who had it may have given it up since.
        format!("in use on {}{waited}", Party::first_of(&why.map(|why| why.holders).unwrap_or_default()))
    }

    /// The group of that name, which is to be changed.
    ///
    /// # Errors
    /// There is none, or several.
    pub fn group<'w>(&mut self, world: &'w World, name: &str) -> Done<&'w VolumeGroup> {
        let named = world.looked.survey.groups.iter().filter(|found| found.group.name == name);
        let found: Vec<_> = named.collect();
        let group = match (&found[..], self.meant) {
            ([], _) => return Err(crate::chosen::no_group(self, name)),
            ([one], _) => *one,
            (several, meant) => {
                let is_it = |found: &&&clvm_metadata::survey::Group| Some(found.group.uuid) == meant;
                let words = format!(
                    "Multiple VGs found with the same name: {name}. The UUID of one of them names it, too."
                );
                several.iter().find(is_it).copied().ok_or_else(|| Fail::failed(words))?
            }
        };
        self.tell_missing(&group.group);
        self.check_owner(&group.group)?;
        Ok(&group.group)
    }

    /// The groups that this machine may look at. Whoever names another one hears why not.
    pub fn views<'w>(&mut self, world: &'w World) -> Vec<View<'w>> {
        let mut views = Vec::new();
        for found in &world.looked.survey.groups {
            match self.check_owner(&found.group) {
                Err(_) if self.given.has("foreign") => views.push(View::of(&found.group)),
                Ok(()) => views.push(View::of(&found.group)),
                Err(fail) => {
                    let group = &found.group;
                    self.foreign.push((group.name.clone(), fail));
                    if group.lvs.iter().any(|lv| world.states.active(lv).is_some()) {
                        let (name, owner) = (&group.name, group.system_id.as_deref().unwrap_or_default());
                        self.warn(&format!(
                            "WARNING: Found LVs active in VG {name} with foreign system ID {owner}.  Possible data corruption."
                        ));
                    }
                }
            }
        }
        views
    }

    /// Whether this machine may use the group.
    fn check_owner(&self, group: &VolumeGroup) -> Done {
        let Some(owner) = group.system_id.as_ref().filter(|id| !id.is_empty()) else { return Ok(()) };
        if owner::is_own(&self.conf, &self.t.root, owner) {
            return Ok(());
        }
        let own = self
            .system_id()
            .map_or("unknown local system ID".to_owned(), |own| format!("local system ID {own}"));
        Err(Fail::failed(format!("Cannot access VG {} with system ID {owner} with {own}.", group.name)))
    }

    /// This machine's name for `system_id`.
    pub fn system_id(&self) -> Option<String> {
        owner::system_id(&self.conf, &self.t.root)
    }

    /// Brings a changed group to its devices; of a new one, `old` is nothing, and of one that goes, `next`.
    ///
    /// # Errors
    /// Nothing was changed, or nobody knows.
    pub fn commit(&mut self, world: &World, old: Option<&VolumeGroup>, next: Option<&VolumeGroup>) -> Done {
        let Some(group) = next.or(old) else { return Ok(()) };
        let backups = Backups::of(&self.conf)?;
        // Of a group that goes, and of one that comes from a backup, nobody expects another one.
        let is_kept = next.is_some() || old.is_some_and(|old| !old.lvs.is_empty());
        let has_none = !backups.is_on() || self.given.is_yes("autobackup") == Some(false);
        if is_kept && has_none && self.command.name != "vgcfgrestore" {
            self.warn_later("WARNING: This metadata update is NOT backed up.");
        }
        if self.is_test() {
            return Ok(());
        }
        self.check_locking(group)?;
        let made = self.made();
        let line = self.line.clone();
        let stamp = Stamp { made: &made, local: self.local, command: &line };
        if let Some(old) = old.filter(|_| !world.states.daemon.runs()) {
            check_left(world, old, next)?;
        }
        // Who wants no copies gets by where there is no room for them.
        if let Some(old) = old.filter(|_| self.given.is_yes("autobackup") != Some(false)) {
            let kept = backups.before(old, &stamp, &mut reactor::SystemEntropy);
            kept.map_err(|e| {
                Fail::failed(format!("Volume group \"{}\" metadata archive failed: {e}", old.name))
            })?;
        }
        let from = old.map_or(0, |old| old.seqno);
        // A change of several steps is one.
        let mut next = next.map(|next| VolumeGroup { seqno: from + 1, ..next.clone() });
        next.iter_mut().for_each(|next| self.note_last_seen(next));
        let text = next
            .as_ref()
            .map_or_else(String::new, |next| text_for(next, &made, &targets(next, &world.looked.found)));
        let change = Change { uuid: group.uuid, from, text: &text };
        // Also where nobody asks what is active, a daemon that runs has to know.
        let daemon = match &world.states.daemon {
            Daemon::Unasked => Daemon::find(&self.t.root)?.0,
            known => known.clone(),
        };
        if let Daemon::Silent(why) = &daemon {
            return Err(Fail::failed(format!(
                "VG {} is not changed while its volumes may be in use: {why}",
                group.name
            )));
        }
        if daemon.runs() {
            let devices = devices(&world.looked, old.into_iter().chain(next.as_ref()));
            let body = api::Commit { group: group.uuid.to_string(), from, text: text.clone(), devices };
            // What there is to tell, if anything.
            let said: serde_json::Value = daemon.ask(api::COMMIT, &body)?;
            let remarks = said.as_array().into_iter().flatten().filter_map(|remark| remark.as_str());
            remarks.for_each(|remark| self.warn(&format!("WARNING: {remark}")));
        } else {
            let checked = next.iter().try_for_each(VolumeGroup::check);
            checked.map_err(|e| Fail::failed(format!("Failed to write VG {}: {e}", group.name)))?;
            let written = commit_group(&world.looked, &change, next.as_ref());
            let remarks =
                written.map_err(|e| Fail::failed(format!("Failed to write VG {}: {e}", group.name)))?;
            remarks.iter().for_each(|remark| self.warn(&format!("WARNING: {remark}")));
        }
        let kept = match &next {
            _ if self.given.is_yes("autobackup") == Some(false) => Ok(()),
            Some(next) => backups.after(next, &stamp),
            None => backups.forget(&group.name),
        };
        if let Err(e) = kept {
            self.warn(&format!("WARNING: This metadata update is NOT backed up: {e}"));
        }
        Ok(())
    }

    /// A second change of the same command: what is there now.
    pub fn again(&mut self, world: World) -> World {
        if self.is_test() {
            return world;
        }
        World { looked: self.read(world.looked.devices), ..world }
    }
}

/// Where the PVs of groups are.
pub fn devices<'g>(
    looked: &Looked,
    groups: impl Iterator<Item = &'g VolumeGroup>,
) -> BTreeMap<String, String> {
    let place = |pv: &clvm_metadata::vg::PhysicalVolume| {
        let device = looked.devices.get(looked.place(pv.uuid)?)?;
        Some((pv.uuid.to_string(), device.name().to_owned()))
    };
    groups.flat_map(|group| &group.pvs).filter_map(place).collect()
}

/// Refuses to take a volume, or extents of it, from users who wait for the next node daemon.
///
/// # Errors
/// Somebody does.
fn check_left(world: &World, old: &VolumeGroup, next: Option<&VolumeGroup>) -> Done {
    let moved = next.map_or_else(Vec::new, |next| clvm_engine::moved(old, next));
    // One that only grows keeps what it has.
    let grows = |lv: &LogicalVolume| {
        let new = next.and_then(|next| next.lv(&lv.name)).map_or(&[][..], |new| &new.segments);
        let has = |(old, new): (&Segment, &Segment)| {
            let extent_count = old.extent_count.min(new.extent_count);
            Segment { extent_count, ..new.clone() } == *old
        };
        new.len() >= lv.segments.len() && lv.segments.iter().zip(new).all(has)
    };
    let stays = |lv: &LogicalVolume| {
        let is_same = |next: &VolumeGroup| {
            next.name == old.name && next.lv(&lv.name).is_some_and(|other| other.uuid == lv.uuid)
        };
        next.is_some_and(is_same) && (!moved.contains(&lv.uuid) || grows(lv))
    };
    let left = |lv: &LogicalVolume| {
        let left = world.states.left(old, lv).filter(|_| !stays(lv))?;
        Some((lv.name.clone(), left.path.clone()))
    };
    let Some((name, path)) = old.lvs.iter().find_map(left) else { return Ok(()) };
    Err(is_left(old, &name, &path))
}

/// Why nothing is taken from an LV that was attached when its daemon ended.
pub fn is_left(group: &VolumeGroup, name: &str, path: &std::path::Path) -> Fail {
    Fail::failed(format!(
        "Logical volume {}/{name} is attached as {}, and its users wait for the node daemon: start plinthd first.",
        group.name,
        path.display()
    ))
}

/// Refuses what would take extents from under a volume that device-mapper has: it would go on writing there.
///
/// # Errors
/// Another program has it active.
pub fn check_kernel(world: &World, group: &VolumeGroup, lv: &LogicalVolume) -> Done {
    if world.states.is_in_kernel(group, lv) {
        let words =
            "is active in the kernel's device-mapper; deactivate it there first (lvm2's own lvchange -an).";
        return Err(Fail::failed(format!("Logical volume {}/{} {words}", group.name, lv.name)));
    }
    Ok(())
}
