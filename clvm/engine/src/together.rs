//! Groups that other nodes of a cluster use, too.
//!
//! A change here has the others hold the volumes whose extents it moves, is written, and is taken over by all before it is answered
//! ([`Others`]). A change there does the same with the volumes of this node ([`Volumes::hold`], [`Volumes::reload`]).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

use base::lock;
use clvm_cluster::Step;
use clvm_metadata::vg::{Flags, PhysicalVolume as Pv, SegmentKind};
use clvm_metadata::{LogicalVolume, Uuid, VolumeGroup};
use clvm_store::identity::{Attached, Presents};
use clvm_store::lists::{self, List};
use clvm_store::look::Rules;
use clvm_store::places::{Below, Place};
use clvm_store::{Conf, Looked};
use clvm_volume::mapping::{self, Role};

use crate::api::{Activate, Deactivate, Share};
use crate::exchange::{Suspended, Wish};
use crate::group::Group;
use crate::kept::KeptGroup;
use crate::refused::Refused;
use crate::volumes::Volumes;

/// How long requests to volumes that are given up may take before that is told.
pub(crate) const SILENT: Duration = Duration::from_secs(10);

/// How long a request waits for a node of a quorate cluster to be let in among the others.
const MEET: Duration = Duration::from_secs(20);
const NO_CLUSTER: &str = "this node is in no cluster; `cman_tool join` brings it in";

/// The other nodes.
pub trait Others: Send + Sync {
    /// Has requests for these volumes of a group wait there until [`Others::reload`].
    ///
    /// # Errors
    /// Somebody cannot, or this node may not act.
    fn suspend(&self, group: Uuid, volumes: Vec<Uuid>) -> Result<(), Refused>;
    /// Has them take what the disks say. Who could not, in words.
    fn reload(&self, group: Uuid) -> Vec<String>;
    /// Has them activate volumes of a group, by name. Who could not, in words.
    fn activate(&self, group: &str, volumes: &[String]) -> Vec<String>;
    /// Has them take volumes away, or all of the group's. Who could not, in words.
    fn deactivate(&self, group: &str, volumes: &[String]) -> Vec<String>;
    /// Has them do a step of a volume's backup or restore. Who could not, in words.
    fn step(&self, volume: Uuid, step: Step) -> Vec<String>;
    /// The number of this node, and those of all members.
    fn nodes(&self) -> (u32, Vec<u32>);
    /// Takes the right to use a volume, for this node alone or beside others. One that is there already becomes the other kind. What it was
    /// before: whether for this node alone; none: there was none.
    ///
    /// # Errors
    /// Others use it: who. The right is as it was.
    fn claim(
        &self,
        group: &VolumeGroup,
        volume: &LogicalVolume,
        is_exclusive: bool,
    ) -> Result<Option<bool>, Refused>;
    /// Gives it up.
    fn release(&self, group: Uuid, volume: Uuid);
    /// Takes the group's lock for a change of this daemon's own; it ends with what is given.
    ///
    /// # Errors
    /// A command has it.
    fn lock(&self, group: &VolumeGroup) -> Result<Box<dyn Send>, Refused>;
    /// Keeps the other nodes from changing the group until this change is over, also where the command ends that has the group's lock.
    ///
    /// # Errors
    /// Another node is at it for long.
    fn alone(&self, group: &VolumeGroup) -> Result<Box<dyn Send>, Refused>;
}

/// Volumes that wait for a change of another node.
#[derive(Default)]
pub(crate) struct Held {
    /// Up to this place in the cluster's order, whoever wanted volumes to wait was heard.
    heard: u64,
    /// Later changes that are over, by their groups.
    over: BTreeMap<Uuid, u64>,
    /// By their groups, with the place of who wanted it.
    volumes: BTreeMap<Uuid, (u64, Suspended, health::InFlight)>,
}

/// Rights to use LVs as they were: whether for this node alone; none: there was none.
pub(crate) type Rights = Vec<(Uuid, Option<bool>)>;

/// What the others did for a change.
#[derive(Default)]
pub(crate) struct Asked {
    /// Who they are; none: the group is this node's alone.
    pub others: Option<Arc<dyn Others>>,
    /// LVs that none of them may use any more, those that go or become smaller, and the group as it was.
    alone: Rights,
    cut: Rights,
    before: Option<VolumeGroup>,
}

/// Whether several nodes may use a group.
pub fn is_clustered(group: &VolumeGroup) -> bool {
    group.is_shared()
}

/// Refuses a clustered group with a PV that only one node may have. `names` are those of its devices.
pub(crate) fn check_devices(group: &VolumeGroup, names: &BTreeMap<Uuid, String>) -> Result<(), Refused> {
    let mut names = group.pvs.iter().filter(|_| is_clustered(group)).filter_map(|pv| names.get(&pv.uuid));
    names.try_for_each(|name| remote::check_shared(name)).map_err(|why| {
        Refused::new(format!("VG {}: a clustered or shared group cannot have this PV: {why}", group.name))
    })
}

/// Whether several nodes can use an LV at a time: what has a state of its own on the disks, only one can keep.
pub fn can_be_shared(group: &VolumeGroup, name: &str) -> bool {
    let is_plain = |lv: &LogicalVolume| {
        let mut lies_on_lvs = false;
        lv.segments.iter().for_each(|segment| segment.for_each_below(|_| lies_on_lvs = true));
        !lies_on_lvs && lv.segments.iter().all(|segment| matches!(segment.kind, SegmentKind::Striped(_)))
    };
    group.lv(name).is_some_and(is_plain)
        && mapping::volume(group, name).is_ok_and(|volume| volume.role == Role::Plain)
}

/// LVs whose content is to be that of a snapshot from now on.
pub(crate) fn gone_back(before: &VolumeGroup, next: &VolumeGroup) -> Vec<Uuid> {
    let goes_back = |group: &VolumeGroup, lv: &LogicalVolume| {
        clvm_volume::snapshot::all(group).any(|snapshot| snapshot.is_merging && snapshot.origin == lv.name)
    };
    let was = |lv: &LogicalVolume| {
        before.lvs.iter().find(|old| old.uuid == lv.uuid).is_some_and(|old| goes_back(before, old))
    };
    let merging: Vec<_> = clvm_volume::snapshot::all(next).filter(|snapshot| snapshot.is_merging).collect();
    let goes = |lv: &LogicalVolume| merging.iter().any(|snapshot| snapshot.origin == lv.name);
    next.lvs.iter().filter(|lv| goes(lv) && !was(lv)).map(|lv| lv.uuid).collect()
}

/// Whether a group is to have other locks than those that the users of its volumes hold, or no users at all.
pub fn is_recast(before: &VolumeGroup, next: &VolumeGroup) -> bool {
    let has = |flags: &Flags| before.flags.has(flags) != next.flags.has(flags);
    has(&Flags::CLUSTERED)
        || has(&Flags::EXPORTED)
        || before.lock_type != next.lock_type
        || before.name != next.name
}

/// LVs with users that go, lose extents, or change under their users.
fn cut(before: &VolumeGroup, next: Option<&VolumeGroup>) -> Vec<Uuid> {
    let next = next.filter(|next| !is_recast(before, next));
    let extents = |lv: &LogicalVolume| lv.segments.iter().map(|s| u64::from(s.extent_count)).sum::<u64>();
    let after = next.map(VolumeGroup::by_uuid).unwrap_or_default();
    let stays = |lv: &LogicalVolume| after.get(&lv.uuid).is_some_and(|after| extents(after) >= extents(lv));
    let back = next.map(|next| gone_back(before, next)).unwrap_or_default();
    let all = before.lvs.iter().zip(before.visible());
    all.filter(|(lv, is_visible)| *is_visible && (!stays(lv) || back.contains(&lv.uuid)))
        .map(|(lv, _)| lv.uuid)
        .collect()
}

/// LVs whose extents are elsewhere in `next`, or not there any more, with all that lie on them.
pub fn moved(old: &VolumeGroup, next: &VolumeGroup) -> Vec<Uuid> {
    let by_uuid = next.by_uuid();
    let is_same = |lv: &LogicalVolume| {
        by_uuid.get(&lv.uuid).is_some_and(|other| {
            let grew = other.segments.len() >= lv.segments.len();
            grew && other.segments.iter().zip(&lv.segments).all(|(new, old)| new == old)
        })
    };
    let mut moved: Vec<&str> = old.lvs.iter().filter(|lv| !is_same(lv)).map(|lv| lv.name.as_str()).collect();
    let mut seen = 0;
    while let Some(&name) = moved.get(seen) {
        seen += 1;
        for lv in &old.lvs {
            let mut is_on = false;
            lv.segments.iter().for_each(|segment| segment.for_each_below(|below| is_on |= below == name));
            if is_on && !moved.contains(&lv.name.as_str()) {
                moved.push(&lv.name);
            }
        }
    }
    old.lvs.iter().filter(|lv| moved.contains(&lv.name.as_str())).map(|lv| lv.uuid).collect()
}

/// What activates volumes of a clustered group on this node, beside others.
///
/// # Errors
/// A PV is on two disks, and nothing shows which one is the original.
pub(crate) fn here(looked: &Looked, text: &VolumeGroup) -> Result<Activate, Refused> {
    if looked.duplicates_of(text).any(|duplicate| !duplicate.is_in_use) {
        return Err(Refused::duplicates(text, looked));
    }
    let place =
        |pv: &Pv| Some((pv.uuid.to_string(), looked.devices[looked.place(pv.uuid)?].name().to_owned()));
    let devices = text.pvs.iter().filter_map(place).collect();
    Ok(Activate { group: text.name.clone(), devices, share: Share::Local, ..Activate::default() })
}

impl Volumes {
    /// This node is in a cluster, or not any more.
    pub fn set_others(&self, others: Option<Arc<dyn Others>>) {
        *lock(&self.others) = others;
    }

    /// The other nodes, as soon as they can be asked. None: this node is in no cluster.
    fn meet(&self, patience: Duration) -> Result<Option<Arc<dyn Others>>, String> {
        let known = || lock(&self.others).clone();
        if let Some(others) = known() {
            return Ok(Some(others));
        }
        let is_in = self.around.meet(patience)?;
        is_in
            .then(|| known().ok_or_else(|| "this node was put out of its cluster just now".to_owned()))
            .transpose()
    }

    /// [`crate::api::MEET`]
    ///
    /// # Errors
    /// The node is in a cluster, and its volumes are not: why.
    pub fn is_together(&self) -> Result<bool, Refused> {
        self.meet(MEET).map(|others| others.is_some()).map_err(Refused::new)
    }

    /// Does what somebody asks for. Where that needs the other nodes a moment before this one is among them, it waits for that, and keeps
    /// no other change waiting meanwhile.
    pub(crate) fn once_met<T>(&self, request: impl Fn() -> Result<T, Refused>) -> Result<T, Refused> {
        match request() {
            Err(e) if e.is_early => {
                // Where they do not come, the second refusal says why.
                drop(self.meet(MEET));
                request()
            }
            done => done,
        }
    }

    /// The others, where they may use a group.
    ///
    /// # Errors
    /// It is clustered, and they cannot be asked at this moment.
    pub(crate) fn others_of(&self, group: &VolumeGroup) -> Result<Option<Arc<dyn Others>>, Refused> {
        if !is_clustered(group) {
            return Ok(None);
        }
        let others = self.meet(Duration::ZERO).and_then(|others| others.ok_or_else(|| NO_CLUSTER.to_owned()));
        others.map(Some).map_err(|why| Refused {
            is_early: true,
            ..Refused::new(format!("VG {}: it is clustered, and {why}", group.name))
        })
    }

    /// Has the other nodes hold what a change moves.
    pub(crate) fn suspend_there(
        others: &dyn Others,
        old: &VolumeGroup,
        next: Option<&VolumeGroup>,
    ) -> Result<(), Refused> {
        let all = || old.lvs.iter().map(|lv| lv.uuid).collect();
        let moved = next.map_or_else(all, |next| moved(old, next));
        if moved.is_empty() { Ok(()) } else { others.suspend(old.uuid, moved) }
    }

    /// Another node changes a group: requests for these of its volumes wait, or for all where none is named. `place` is that of its
    /// word in the cluster's order.
    ///
    /// # Errors
    /// Requests that are under way do not end.
    pub fn hold(&self, group: Uuid, volumes: &[Uuid], place: u64) -> Result<(), Refused> {
        let Some(known) = lock(&self.groups).iter().find(|known| known.text.uuid == group).cloned() else {
            return Ok(());
        };
        self.copies.before_hold(&known, volumes);
        let mut suspended = Suspended::default();
        for node in known.parts.nodes.iter().rev() {
            if volumes.is_empty() || volumes.contains(&node.spec.uuid) {
                suspended.add(&node.outer)?;
                suspended.add(&node.base)?;
            }
        }
        let mut held = lock(&self.held);
        // The change may be over by now.
        if held.over.get(&group).is_none_or(|over| *over < place) {
            held.volumes.insert(group, (place, suspended, self.held_probe.begin()));
        }
        Ok(())
    }

    /// All calls of [`Volumes::hold`] for earlier places have returned.
    pub fn has_held(&self, place: u64) {
        let mut held = lock(&self.held);
        held.heard = held.heard.max(place);
        held.over.retain(|_, over| *over > place);
    }

    /// Its volumes are what the disks say, and requests go on.
    ///
    /// # Errors
    /// The disks cannot be read: what was held stays so. Or requests go on, and a volume lacks a PV that it has got.
    pub fn reload(&self, group: Uuid, place: u64) -> Result<(), Refused> {
        {
            let mut held = lock(&self.held);
            if place > held.heard {
                held.over.insert(group, place);
            }
        }
        let _alone = self.changes.lock();
        let known = lock(&self.groups).iter().find(|known| known.text.uuid == group).cloned();
        let lacks = known.map(|known| self.take_over(known)).transpose()?.flatten();
        let mut held = lock(&self.held);
        // The next change may have begun.
        let is_its = held.volumes.get(&group).is_some_and(|(began, ..)| *began < place);
        let volumes = if is_its { held.volumes.remove(&group) } else { None };
        drop(held);
        drop(volumes);
        lacks.map_or(Ok(()), |words| Err(Refused::new(words)))
    }

    /// Devices of the registry that may be PVs of a group, and where lvm.conf has others looked for. None of them is the disk of a
    /// replicated device: also before that is up, what is written there does not reach its peer.
    fn candidates(&self) -> Result<[Vec<String>; 2], Refused> {
        let unknown =
            |why| Refused::new(format!("nobody knows which disks are those of replicated devices: {why}"));
        let promised = Below::new(self.around.promised().map_err(unknown)?);
        let registered = self.devices();
        // Reading an attachment would make this daemon a user of its own device. A partition is reachable in no other way.
        let attached = Attached::new(self.around.attached());
        let is_scanned = |place: &Place| match attached.presents(place.identity) {
            Some(Presents::Whole(_)) => false,
            Some(Presents::Partition(of)) => {
                registered.iter().any(|one| one.name == of && one.passed_over.is_none())
            }
            None => true,
        };
        let places = Conf::read(&self.root, None, &[])
            .and_then(|conf| clvm_store::places::places(&conf, &[], &self.devices.below()))
            .inspect_err(|e| tracing::warn!("{e}: only devices of this daemon are looked at"));
        let paths = places.into_iter().flatten().filter(is_scanned);
        let paths = paths.map(|place| place.path.to_string_lossy().into_owned()).collect();
        let usable = registered.into_iter().filter(|device| device.passed_over.is_none());
        let mut all: [Vec<String>; 2] = [usable.map(|device| device.name).collect(), paths];
        all.iter_mut().for_each(|names| names.retain(|name| !promised.has(name)));
        Ok(all)
    }

    /// What all devices of this machine say.
    pub(crate) fn look_at_all(&self) -> Result<Looked, Refused> {
        Ok(self.devices.look_with(self.candidates()?.iter().flatten(), &self.scan_rules()?))
    }

    /// Which devices count as PVs when this daemon searches for them.
    pub(crate) fn scan_rules(&self) -> Result<Rules, Refused> {
        let rules = Conf::read(&self.root, None, &[]).and_then(|conf| Rules::of(&conf, None));
        Ok(Rules { in_use: self.open_pvs(), ..rules.map_err(|e| Refused::new(e.to_string()))? })
    }

    /// The rules for devices that a group's metadata names. Such a name may lead to a copy or to a member of an array by now.
    pub(crate) fn known_device_rules(&self) -> Rules {
        // Volumes in use must keep working while lvm.conf has an error.
        let rules =
            self.scan_rules().unwrap_or_else(|_| Rules { in_use: self.open_pvs(), ..Rules::default() });
        Rules { devices_file: None, ..rules }
    }

    /// What the PVs of a group in use say, also those that nothing of it lies on here. It may have got some, and other machines have other
    /// names for them: others are looked at only while one is not found.
    pub(crate) fn look_at(&self, known: &Group) -> Looked {
        let is_whole = |looked: &Looked| {
            let mut pvs = looked.group(known.text.uuid).into_iter().flat_map(|found| &found.group.pvs);
            pvs.all(|pv| looked.place(pv.uuid).is_some())
        };
        let mut names: Vec<String> = KeptGroup::of(known).devices.into_values().collect();
        let mut looked = self.devices.look_with(names.iter(), &self.known_device_rules());
        if !is_whole(&looked)
            && let Ok((candidates, rules)) = (self.candidates().and_then(|all| Ok((all, self.scan_rules()?))))
                .inspect_err(|e| tracing::warn!("VG {}: no PV is looked for: {e}", known.text.name))
        {
            for more in candidates {
                names.extend(more);
                looked = self.devices.look_with(names.iter(), &rules);
                if is_whole(&looked) {
                    break;
                }
            }
        }
        looked
    }

    /// Takes what the disks say, where somebody has changed the group past this daemon, or a PV has come or gone. Whether `seen` is out of date.
    pub(crate) fn catch_up(&self, seen: &Group) -> bool {
        let _alone = self.changes.lock();
        let known = lock(&self.groups).iter().find(|known| known.text.uuid == seen.text.uuid).cloned();
        let Some(known) = known.filter(|known| known.text.seqno == seen.text.seqno) else { return true };
        let looked = self.look_at(&known);
        // That another machine has taken it over is seen by its old system ID.
        let is_other = |found: &VolumeGroup| {
            let is_missing = |pv: &Pv| pv.flags.has(&Flags::MISSING);
            found.system_id == known.text.system_id
                && (found.seqno > known.text.seqno
                    || found.seqno == known.text.seqno
                        && !found.pvs.iter().map(is_missing).eq(known.text.pvs.iter().map(is_missing)))
        };
        if !looked.group(known.text.uuid).is_some_and(|found| is_other(&found.group)) {
            return false;
        }
        let taken = self.take_over(known);
        taken
            .inspect_err(|e| {
                tracing::error!("VG {} has changed, and its volumes have not: {e}", seen.text.name);
            })
            .is_ok()
    }

    /// Has a group be what the disks say. In words: a volume of it lies on a PV now that this node has not.
    fn take_over(&self, known: Group) -> Result<Option<String>, Refused> {
        let looked = self.look_at(&known);
        let Some(text) = looked.group(known.text.uuid).map(|found| found.group.clone()) else {
            if !known.pvs.is_empty() && known.pvs.keys().all(|pv| looked.place(*pv).is_some()) {
                // It was removed.
                let wish = Wish { text: known.text.clone(), pvs: known.pvs.clone(), wanted: BTreeMap::new() };
                return self.turn(Some(known), wish, || Ok(None));
            }
            return Err(Refused::new(format!("VG {}: its devices cannot be read", known.text.name)));
        };
        let mut wanted = known.wanted.clone();
        let visible = text.visible();
        wanted.retain(|uuid, _| {
            text.lvs.iter().zip(&visible).any(|(lv, visible)| lv.uuid == *uuid && *visible)
        });
        let pvs = self.open((&text, Some(&known)), &looked, &wanted)?;
        let lacks = text.lvs.iter().filter(|lv| wanted.contains_key(&lv.uuid)).find_map(|lv| {
            let is_new =
                |pv: &Uuid| !pvs.contains_key(pv) && !mapping::pvs(&known.text, &lv.name).contains(pv);
            let pv = mapping::pvs(&text, &lv.name).into_iter().find(is_new)?;
            Some(format!(
                "{}/{} lies on PV {pv} now, which is missing here: that part gives errors until it comes",
                text.name, lv.name
            ))
        });
        self.turn(Some(known), Wish { text, pvs, wanted }, || Ok(lacks))
    }

    /// [`crate::api::ACTIVATE`], in the cluster too where the group is clustered: on all nodes, unless one alone is meant, or could use them.
    ///
    /// # Errors
    /// An LV cannot be used here, or not on another node.
    pub fn activate_together(&self, wish: &Activate) -> Result<(), Refused> {
        self.once_met(|| self.activate(wish))?;
        let Some(text) = self.text(&wish.group) else { return Ok(()) };
        let Some(others) = self.others_of(&text)? else { return Ok(()) };
        let (shared, alone): (Vec<String>, Vec<String>) =
            wish.volumes.iter().cloned().partition(|name| can_be_shared(&text, name));
        match wish.share {
            Share::Exclusive | Share::Local | Share::Same => return Ok(()),
            Share::Shared if !alone.is_empty() => {
                let what = "is active on this node alone: only linear and striped volumes without snapshots can be shared";
                return Err(Refused::new(format!("{}/{} {what}", text.name, alone[0])));
            }
            Share::Shared | Share::Usual => {}
        }
        if shared.is_empty() {
            return Ok(());
        }
        others.activate(&text.name, &shared).first().map_or(Ok(()), |why| Err(Refused::new(why.clone())))
    }

    /// [`crate::api::DEACTIVATE`], on all nodes where the group is clustered and this one alone is not meant.
    ///
    /// # Errors
    /// Somebody uses one of them, or the other nodes cannot be asked.
    pub fn deactivate_together(&self, wish: &Deactivate) -> Result<Vec<String>, Refused> {
        let is_shared = self.text(&wish.group).is_none_or(|text| is_clustered(&text));
        let left = self.deactivate(wish)?;
        if !is_shared || wish.is_local {
            return Ok(left);
        }
        let unasked =
            |why| Refused::new(format!("VG {}: its volumes stay active on other nodes: {why}", wish.group));
        let Some(others) = self.meet(MEET).map_err(unasked)? else { return Ok(left) };
        let troubles = others.deactivate(&wish.group, &wish.volumes);
        troubles.first().map_or(Ok(left), |why| Err(Refused::busy(why.clone())))
    }

    /// The text of a group that is in use here.
    fn text(&self, group: &str) -> Option<VolumeGroup> {
        lock(&self.groups).iter().find(|known| known.text.name == group).map(|known| known.text.clone())
    }

    /// Another node wants volumes of a clustered group active on all. A node that does not see the group is not meant: a replicated device is
    /// two nodes', and others may be in their cluster, with groups of their own by the same name. Nor is one whose lvm.conf leaves them out.
    ///
    /// # Errors
    /// An LV cannot be used here.
    pub fn activate_too(&self, group: &str, volumes: &[String]) -> Result<(), Refused> {
        let looked = self.look_at_all()?;
        let Some(text) = looked.named(group).map(|found| &found.group).find(|text| is_clustered(text)) else {
            return Ok(());
        };
        let conf = Conf::read(&self.root, None, &[]).map_err(|e| Refused::new(e.to_string()))?;
        let list = List::of(&conf, lists::VOLUMES);
        let is_listed = |name: &&String| text.lv(name).is_none_or(|lv| list.admits(text, lv));
        let volumes: Vec<String> = volumes.iter().filter(is_listed).cloned().collect();
        if volumes.is_empty() {
            return Ok(());
        }
        self.activate(&Activate { volumes, ..here(&looked, text)? })
    }

    /// Another node wants them active nowhere.
    ///
    /// # Errors
    /// Somebody uses one of them.
    pub fn deactivate_too(&self, group: &str, volumes: &[String]) -> Result<(), Refused> {
        if self.text(group).is_some_and(|text| !is_clustered(&text)) {
            return Ok(());
        }
        let (group, volumes) = (group.to_owned(), volumes.to_vec());
        self.deactivate(&Deactivate { group, volumes, is_local: true, is_lost: false }).map(drop)
    }

    /// Takes the right to use LVs of a group; gives what it was. None of them is taken where one is refused.
    pub(crate) fn claim(
        &self,
        text: &VolumeGroup,
        lvs: &[Uuid],
        is_exclusive: bool,
    ) -> Result<Rights, Refused> {
        let mut before = Rights::new();
        let Some(others) = self.others_of(text)? else { return Ok(before) };
        for lv in text.lvs.iter().filter(|lv| lvs.contains(&lv.uuid)) {
            let is_alone = is_exclusive || !can_be_shared(text, &lv.name);
            match others.claim(text, lv, is_alone) {
                Ok(was) => before.push((lv.uuid, was)),
                Err(e) => {
                    self.give_back(text, &before);
                    return Err(e);
                }
            }
        }
        Ok(before)
    }

    /// Makes the rights to use LVs what they were.
    pub(crate) fn give_back(&self, text: &VolumeGroup, before: &Rights) {
        let Some(others) = lock(&self.others).clone().filter(|_| is_clustered(text)) else { return };
        for (uuid, was) in before {
            let lv = text.lvs.iter().find(|lv| lv.uuid == *uuid);
            match (was, lv) {
                (Some(was), Some(lv)) => {
                    if let Err(e) = others.claim(text, lv, *was) {
                        tracing::warn!("VG {}: {e}", text.name);
                    }
                }
                _ => others.release(text.uuid, *uuid),
            }
        }
    }

    /// Nobody else may be at an LV that is removed or reduced, or that only one node can use from now on: a snapshot of it does that, say.
    pub(crate) fn claim_alone(
        &self,
        before: &VolumeGroup,
        next: Option<&VolumeGroup>,
        asked: &mut Asked,
    ) -> Result<(), Refused> {
        asked.before = Some(before.clone());
        asked.cut = self.claim(before, &cut(before, next), true)?;
        let Some(next) = next else { return Ok(()) };
        let turns = |lv: &&LogicalVolume| can_be_shared(before, &lv.name) && !can_be_shared(next, &lv.name);
        let alone: Vec<Uuid> = next.lvs.iter().filter(turns).map(|lv| lv.uuid).collect();
        asked.alone = self.claim(next, &alone, true)?;
        Ok(())
    }

    /// A change was made, or not. Who could not follow, in words.
    pub(crate) fn tell_others(&self, group: Uuid, asked: &Asked, is_made: bool) -> Vec<String> {
        let Some(others) = &asked.others else { return Vec::new() };
        let used: Vec<Uuid> = lock(&self.groups)
            .iter()
            .filter(|known| known.text.uuid == group)
            .flat_map(|known| known.wanted.keys().copied())
            .collect();
        let stays = |(lv, _): &(Uuid, Option<bool>)| !is_made || used.contains(lv);
        let (stay, go): (Rights, Rights) = asked.cut.iter().partition(|right| stays(right));
        if let Some(before) = &asked.before {
            if !is_made {
                self.give_back(before, &asked.alone);
            }
            self.give_back(before, &stay);
        }
        let go = go.iter().chain(asked.alone.iter().filter(|right| !stays(right)));
        go.for_each(|(lv, _)| others.release(group, *lv));
        others.reload(group)
    }

    /// This node does not use them any more.
    pub(crate) fn release(&self, text: &VolumeGroup, lvs: &[Uuid]) {
        let Some(others) = lock(&self.others).clone().filter(|_| is_clustered(text)) else { return };
        lvs.iter().for_each(|lv| others.release(text.uuid, *lv));
    }

    /// Others may use the volumes of clustered groups without this node: whoever has one open here is refused for good, and nothing is under way
    /// when this returns. They come back by themselves once the node is in its cluster again.
    pub fn give_up(&self, why: &str) {
        self.members_changed(why);
        let (settles, settled) = channel::<()>();
        let fence = || {
            let groups: Vec<Group> =
                lock(&self.groups).iter().filter(|group| is_clustered(&group.text)).cloned().collect();
            for node in groups.iter().flat_map(|group| &group.parts.nodes) {
                for volume in [&node.outer, &node.base] {
                    let one = settles.clone();
                    volume.fence(move || drop(one));
                }
            }
            groups
        };
        // Nobody waits for a change that is under way: it may wait for the others. It may also end with more volumes.
        fence();
        let alone = self.changes.lock();
        let groups = fence();
        drop(settles);
        for group in groups {
            tracing::error!("VG {}: its volumes are given up: {why}", group.text.name);
            let kept = KeptGroup { why: why.to_owned(), ..KeptGroup::of(&group) };
            self.forget(&group);
            lock(&self.awaited).push(kept);
        }
        *lock(&self.held) = Held::default();
        self.save();
        drop(alone);
        while settled.recv_timeout(SILENT) == Err(RecvTimeoutError::Timeout) {
            tracing::error!(
                "volumes were given up, and a disk below them does not answer: this node is no member before that"
            );
        }
    }

    /// Groups whose volumes wait for a change of another node, by their names.
    pub fn held(&self) -> Vec<String> {
        let held: Vec<Uuid> = lock(&self.held).volumes.keys().copied().collect();
        let groups = lock(&self.groups);
        groups
            .iter()
            .filter(|group| held.contains(&group.text.uuid))
            .map(|group| group.text.name.clone())
            .collect()
    }
}
