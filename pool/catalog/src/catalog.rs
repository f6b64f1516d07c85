//! The catalog of all records, and the changes that the journal stores.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use serde::{Deserialize, Serialize};

use crate::imports::Import;
use crate::mirrors::{Mirror, PartialStream, Receiver};
use crate::moves::Move;
use crate::records::{
    AuditEntry, DiskRemoval, Host, LunBinding, Schedule, ScsiIdentity, Snapshot, Token, TokenScope, Volume,
    VolumeExtras,
};
use crate::{AUDIT_ENTRIES_MAX, ErrorKind, Extension, Group, PoolResult, Retention, TrashItem};

/// Stores a record under a name, or removes it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// A volume.
    Volume(String, Option<Volume>),
    /// A snapshot, named by its volume and its own name.
    Snapshot((String, String), Option<Snapshot>),
    /// A host.
    Host(String, Option<Host>),
    /// A schedule.
    Schedule(String, Option<Schedule>),
    /// A token.
    Token(String, Option<Token>),
    /// See [`Catalog::last_lun`].
    LastLun(u16),
    /// See [`Catalog::is_retired`].
    Retired(bool),
    /// Appends an entry to the audit log.
    Audit(AuditEntry),
    /// Adds or removes some of an initiator's [`Catalog::bindings`].
    Bindings(String, Vec<(u16, Option<LunBinding>)>),
    /// A mirror.
    Mirror(String, Option<Mirror>),
    /// A stream that is being received.
    Stream(Receiver, Option<PartialStream>),
    /// See [`Catalog::received_ids`].
    ReceivedId((String, String), Option<u64>),
    /// See [`Catalog::reserved_devices`].
    ReservedDevices(Option<Vec<u32>>),
    /// Adds a volume to [`Catalog::reservations`], or removes it.
    Reservation(String, bool),
    /// Completes the preceding record of a volume or mapped snapshot. Only the encoding adds it.
    VolumeExtras(String, VolumeExtras),
    /// See [`Catalog::snapshot_exports`].
    SnapshotExport(String, Option<Volume>),
    /// See [`Catalog::token_scopes`].
    TokenScope(String, Option<TokenScope>),
    /// See [`Catalog::trash`].
    Trash(u64, Option<TrashItem>),
    /// A protection group.
    Group(String, Option<Group>),
    /// An import.
    Import(String, Option<Import>),
    /// Completes the preceding record of a volume. Only the encoding adds it.
    Identity(String, Option<ScsiIdentity>),
    /// Completes the preceding record of a snapshot. Only the encoding adds it.
    Lock((String, String), u64),
    /// Completes the preceding record of a schedule. Only the encoding adds it.
    Retention(String, Retention),
    /// See [`Catalog::disk_removal`].
    DiskRemoval(Option<DiskRemoval>),
    /// A move.
    Move(String, Option<Move>),
    /// Adds a record to [`Catalog::extensions`], or removes it. The encoding stores it as another variant.
    #[serde(skip)]
    Extension(Extension, bool),
}

impl Change {
    /// The first version of the journal that has this kind of record.
    pub fn journal_version(&self) -> u32 {
        match self {
            Change::Trash(..) | Change::Group(..) | Change::Import(..) | Change::DiskRemoval(_) => 5,
            Change::Identity(..) | Change::Lock(..) | Change::Retention(..) | Change::Move(..) => 5,
            _ if self.completion().is_some() => 5,
            Change::VolumeExtras(..) | Change::SnapshotExport(..) | Change::TokenScope(..) => 4,
            Change::Volume(..) if self.extras().is_some() => 4,
            Change::ReservedDevices(_) | Change::Reservation(..) => 3,
            Change::Mirror(..) | Change::Stream(..) | Change::ReceivedId(..) | Change::Extension(..) => 2,
            _ => 1,
        }
    }

    fn extras(&self) -> Option<Change> {
        let (Change::Volume(name, Some(volume)) | Change::SnapshotExport(name, Some(volume))) = self else {
            return None;
        };

        (volume.extras != VolumeExtras::default())
            .then(|| Change::VolumeExtras(name.clone(), volume.extras.clone()))
    }

    /// The record with the fields that version 5 has added.
    fn completion(&self) -> Option<Change> {
        match self {
            Change::Volume(name, Some(Volume { identity: identity @ Some(_), .. })) => {
                Some(Change::Identity(name.clone(), identity.clone()))
            }
            Change::Snapshot(key, Some(snapshot)) if snapshot.locked_until > 0 => {
                Some(Change::Lock(key.clone(), snapshot.locked_until))
            }
            Change::Schedule(name, Some(schedule)) if !schedule.retention.is_empty() => {
                Some(Change::Retention(name.clone(), schedule.retention))
            }
            _ => None,
        }
    }

    /// The thin devices that the record refers to.
    pub fn devices(&self) -> Vec<u32> {
        match self {
            Change::Volume(_, Some(Volume { device, .. }))
            | Change::Snapshot(_, Some(Snapshot { device, .. })) => vec![*device],
            Change::Stream(_, Some(stream)) => stream.devices.clone(),
            Change::ReservedDevices(Some(devices)) => devices.clone(),
            Change::Trash(_, Some(item)) => item.devices().collect(),
            _ => Vec::new(),
        }
    }

    /// Encodes the changes of one transaction.
    pub fn encode_all(changes: &[Change]) -> PoolResult<Vec<u8>> {
        let mut records = Vec::with_capacity(changes.len());
        for change in changes {
            records.push(match change {
                Change::Extension(extension, is_present) => {
                    let (key, id) = extension.to_carrier(*is_present)?;
                    Cow::Owned(Change::ReceivedId(key, id))
                }
                other => Cow::Borrowed(other),
            });
            records.extend(change.extras().into_iter().chain(change.completion()).map(Cow::Owned));
        }

        postcard::to_stdvec(&records)
            .map_err(|e| ErrorKind::Storage.error(format!("cannot encode the catalog: {e}")))
    }

    /// Decodes one transaction, and returns the bytes that follow it.
    pub fn decode_all(bytes: &[u8]) -> Option<(Vec<Change>, &[u8])> {
        let (records, rest): (Vec<Change>, _) = postcard::take_from_bytes(bytes).ok()?;

        Some((records.into_iter().map(Change::unwrapped).collect(), rest))
    }

    /// The extensions of later releases stay in their stored form, and so are retained.
    fn unwrapped(self) -> Change {
        let Change::ReceivedId(key, id) = &self else { return self };
        let is_present = id.is_some();

        Extension::from_carrier(key, *id).map_or(self, |extension| Change::Extension(extension, is_present))
    }
}

/// All records of a pool, by name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Catalog {
    /// The volumes.
    pub volumes: BTreeMap<String, Volume>,
    /// The snapshots, by volume and name.
    pub snapshots: BTreeMap<(String, String), Snapshot>,
    /// The mapped snapshots, by `VOLUME@SNAPSHOT`. Each uses its snapshot's device.
    pub snapshot_exports: BTreeMap<String, Volume>,
    /// The hosts.
    pub hosts: BTreeMap<String, Host>,
    /// The schedules.
    pub schedules: BTreeMap<String, Schedule>,
    /// The API tokens.
    pub tokens: BTreeMap<String, Token>,
    /// The scopes of the tokens that do not have the default one.
    pub token_scopes: BTreeMap<String, TokenScope>,
    /// For each initiator, the LUNs for which it may have a device.
    pub bindings: BTreeMap<String, BTreeMap<u16, LunBinding>>,
    /// The mirrors.
    pub mirrors: BTreeMap<String, Mirror>,
    /// The protection groups.
    pub groups: BTreeMap<String, Group>,
    /// The deleted volumes and snapshots, by the transaction that has deleted them.
    pub trash: BTreeMap<u64, TrashItem>,
    /// The imports, by the volume that they create.
    pub imports: BTreeMap<String, Import>,
    /// The moves from and to this pool, by volume.
    pub moves: BTreeMap<String, Move>,
    /// The streams that are being received.
    pub streams: BTreeMap<Receiver, PartialStream>,
    /// The IDs of the snapshots that were taken elsewhere.
    pub received_ids: BTreeMap<(String, String), u64>,
    /// The thin devices whose chunks an upgrade has taken for checksums and metadata. A pool of format 1 lacks this record.
    pub reserved_devices: Option<Vec<u32>>,
    /// The disk that is being removed.
    pub disk_removal: Option<DiskRemoval>,
    /// The volumes for which the pool keeps enough free space to write all of them.
    pub reservations: BTreeSet<String>,
    /// The records that release 0.4 does not understand.
    pub extensions: BTreeSet<Extension>,
    /// The most recently assigned LUN.
    pub last_lun: u16,
    /// The pool is being deleted, and accepts no volumes.
    pub is_retired: bool,
    /// The latest changes, oldest first.
    pub audit: VecDeque<AuditEntry>,
}

fn put<K: Clone + Ord, V>(
    map: &mut BTreeMap<K, V>,
    key: K,
    value: Option<V>,
    wrap: fn(K, Option<V>) -> Change,
) -> Change {
    wrap(key.clone(), replace(map, key, value))
}

fn replace<K: Ord, V>(map: &mut BTreeMap<K, V>, key: K, value: Option<V>) -> Option<V> {
    match value {
        Some(value) => map.insert(key, value),
        None => map.remove(&key),
    }
}

/// Exchanges `value` with a field of a record, if that exists.
fn swapped<V>(field: Option<&mut V>, value: V) -> V {
    match field {
        Some(field) => std::mem::replace(field, value),
        None => value,
    }
}

fn records<K: Clone, V: Clone>(
    map: &BTreeMap<K, V>,
    wrap: fn(K, Option<V>) -> Change,
) -> impl Iterator<Item = Change> {
    map.iter().map(move |(key, value)| wrap(key.clone(), Some(value.clone())))
}

impl Catalog {
    /// Applies a change, and returns the change that reverts it.
    pub fn apply(&mut self, change: Change) -> Change {
        match change {
            Change::Volume(name, record) => put(&mut self.volumes, name, record, Change::Volume),
            Change::Snapshot(name, record) => put(&mut self.snapshots, name, record, Change::Snapshot),
            Change::Host(name, record) => put(&mut self.hosts, name, record, Change::Host),
            Change::Schedule(name, record) => put(&mut self.schedules, name, record, Change::Schedule),
            Change::Token(name, record) => put(&mut self.tokens, name, record, Change::Token),
            Change::Mirror(name, record) => put(&mut self.mirrors, name, record, Change::Mirror),
            Change::Stream(name, record) => put(&mut self.streams, name, record, Change::Stream),
            Change::ReceivedId(name, id) => put(&mut self.received_ids, name, id, Change::ReceivedId),
            Change::TokenScope(name, scope) => put(&mut self.token_scopes, name, scope, Change::TokenScope),
            Change::SnapshotExport(name, record) => {
                put(&mut self.snapshot_exports, name, record, Change::SnapshotExport)
            }
            Change::Trash(id, item) => put(&mut self.trash, id, item, Change::Trash),
            Change::Group(name, record) => put(&mut self.groups, name, record, Change::Group),
            Change::Import(name, record) => put(&mut self.imports, name, record, Change::Import),
            Change::Move(name, record) => put(&mut self.moves, name, record, Change::Move),
            Change::VolumeExtras(name, extras) => {
                let volume = self.volumes.get_mut(&name).or_else(|| self.snapshot_exports.get_mut(&name));
                Change::VolumeExtras(name, swapped(volume.map(|volume| &mut volume.extras), extras))
            }
            Change::Identity(name, identity) => {
                let field = self.volumes.get_mut(&name).map(|volume| &mut volume.identity);
                Change::Identity(name, swapped(field, identity))
            }
            Change::Lock(key, until) => {
                let field = self.snapshots.get_mut(&key).map(|snapshot| &mut snapshot.locked_until);
                Change::Lock(key, swapped(field, until))
            }
            Change::Retention(name, retention) => {
                let field = self.schedules.get_mut(&name).map(|schedule| &mut schedule.retention);
                Change::Retention(name, swapped(field, retention))
            }
            Change::Bindings(initiator, mut luns) => {
                let bound = self.bindings.entry(initiator.clone()).or_default();
                for (lun, binding) in &mut luns {
                    *binding = replace(bound, *lun, *binding);
                }

                if bound.is_empty() {
                    self.bindings.remove(&initiator);
                }

                Change::Bindings(initiator, luns)
            }
            Change::ReservedDevices(devices) => {
                Change::ReservedDevices(std::mem::replace(&mut self.reserved_devices, devices))
            }
            Change::DiskRemoval(removal) => {
                Change::DiskRemoval(std::mem::replace(&mut self.disk_removal, removal))
            }
            Change::Reservation(name, is_reserved) => {
                let was_reserved = self.reservations.remove(&name);
                self.reservations.extend(is_reserved.then(|| name.clone()));
                Change::Reservation(name, was_reserved)
            }
            Change::Extension(extension, is_present) => {
                let was_present = self.extensions.remove(&extension);
                self.extensions.extend(is_present.then(|| extension.clone()));
                Change::Extension(extension, was_present)
            }
            Change::LastLun(lun) => Change::LastLun(std::mem::replace(&mut self.last_lun, lun)),
            Change::Retired(is_retired) => {
                Change::Retired(std::mem::replace(&mut self.is_retired, is_retired))
            }
            Change::Audit(entry) => {
                let sequence = entry.sequence.saturating_add(1);
                let action = format!("reverted: {}", entry.action);
                let reverted = AuditEntry { sequence, action, ..entry.clone() };
                self.audit.push_back(entry);
                self.audit.drain(..self.audit.len().saturating_sub(AUDIT_ENTRIES_MAX));

                Change::Audit(reverted)
            }
        }
    }

    /// The changes that turn an empty catalog into this one. The audit entries come last.
    pub fn checkpoint(&self) -> Vec<Change> {
        records(&self.volumes, Change::Volume)
            .chain(records(&self.snapshots, Change::Snapshot))
            .chain(records(&self.hosts, Change::Host))
            .chain(records(&self.schedules, Change::Schedule))
            .chain(records(&self.tokens, Change::Token))
            .chain(records(&self.token_scopes, Change::TokenScope))
            .chain(records(&self.snapshot_exports, Change::SnapshotExport))
            .chain(records(&self.mirrors, Change::Mirror))
            .chain(records(&self.groups, Change::Group))
            .chain(records(&self.trash, Change::Trash))
            .chain(records(&self.imports, Change::Import))
            .chain(records(&self.moves, Change::Move))
            .chain(records(&self.streams, Change::Stream))
            .chain(records(&self.received_ids, Change::ReceivedId))
            .chain(self.bindings.iter().map(|(initiator, luns)| {
                Change::Bindings(
                    initiator.clone(),
                    luns.iter().map(|(lun, binding)| (*lun, Some(*binding))).collect(),
                )
            }))
            .chain(self.reserved_devices.clone().map(|devices| Change::ReservedDevices(Some(devices))))
            .chain(self.disk_removal.clone().map(|removal| Change::DiskRemoval(Some(removal))))
            .chain(self.reservations.iter().map(|name| Change::Reservation(name.clone(), true)))
            .chain(self.extensions.iter().map(|extension| Change::Extension(extension.clone(), true)))
            .chain([Change::LastLun(self.last_lun), Change::Retired(self.is_retired)])
            .chain(self.audit.iter().cloned().map(Change::Audit))
            .collect()
    }

    /// The thin devices that hold volumes, snapshots, the trash and partial streams.
    pub fn devices(&self) -> impl Iterator<Item = u32> {
        self.volumes
            .values()
            .map(|volume| volume.device)
            .chain(self.snapshots.values().map(|snapshot| snapshot.device))
            .chain(self.trash.values().flat_map(TrashItem::devices))
            .chain(self.streams.values().flat_map(|stream| stream.devices.iter().copied()))
            .chain(self.reserved_devices.iter().flatten().copied())
    }

    /// Looks up a volume.
    pub fn volume(&self, name: &str) -> PoolResult<&Volume> {
        let missing =
            || ErrorKind::NotFound.error(format!("volume {name:?} does not exist; see `plinth volume list`"));
        self.volumes.get(name).ok_or_else(missing)
    }

    /// The volumes and the mapped snapshots, which are what hosts can see.
    pub fn units(&self) -> impl Iterator<Item = (&String, &Volume)> {
        self.volumes.iter().chain(&self.snapshot_exports)
    }

    /// Looks up a volume or a mapped snapshot.
    pub fn unit(&self, name: &str) -> Option<&Volume> {
        self.volumes.get(name).or_else(|| self.snapshot_exports.get(name))
    }

    /// Looks up a snapshot.
    pub fn snapshot(&self, volume: &str, name: &str) -> PoolResult<&Snapshot> {
        self.volume(volume)?;
        let missing = || {
            ErrorKind::NotFound
                .error(format!("volume {volume} has no snapshot {name:?}; see `plinth snapshot list`"))
        };

        self.snapshots.get(&(volume.to_owned(), name.to_owned())).ok_or_else(missing)
    }

    /// Looks up a mirror.
    pub fn mirror(&self, name: &str) -> PoolResult<&Mirror> {
        self.mirrors.get(name).ok_or_else(|| {
            ErrorKind::NotFound.error(format!("mirror {name:?} does not exist; see `plinth mirror list`"))
        })
    }

    /// The ID of a snapshot's contents.
    pub fn snapshot_id(&self, volume: &str, name: &str) -> PoolResult<u64> {
        let own = self.volume(volume)?.id_of(self.snapshot(volume, name)?);
        Ok(self.received_ids.get(&(volume.to_owned(), name.to_owned())).copied().unwrap_or(own))
    }

    /// Looks up a snapshot that must have the contents `id`.
    pub fn identified_snapshot(&self, volume: &str, name: &str, id: u64) -> Option<&Snapshot> {
        self.snapshot(volume, name).ok().filter(|_| self.snapshot_id(volume, name) == Ok(id))
    }

    /// A volume's snapshots.
    pub fn snapshots_of<'a>(
        &'a self,
        volume: &'a str,
    ) -> impl Iterator<Item = (&'a (String, String), &'a Snapshot)> {
        self.snapshots
            .range((volume.to_owned(), String::new())..)
            .take_while(move |((owner, _), _)| owner == volume)
    }

    /// The host called `name`, or the members of the group called `name`.
    pub fn members<'a>(&'a self, name: &str) -> Vec<(&'a String, &'a Host)> {
        match self.hosts.get_key_value(name) {
            Some(host) => vec![host],
            None => self.hosts.iter().filter(|(_, host)| host.groups.contains(name)).collect(),
        }
    }

    /// The volumes and snapshots that the host `name` would see if it had the record `host`.
    pub fn volumes_of<'a>(
        &'a self,
        name: &'a str,
        host: &'a Host,
    ) -> impl Iterator<Item = (&'a String, &'a Volume)> {
        self.units().filter(move |(_, volume)| volume.luns_for(name, host).next().is_some())
    }

    /// The hosts that see a volume and have an initiator in `sessions`.
    pub fn connected_hosts(&self, volume: &Volume, sessions: &BTreeSet<String>) -> BTreeSet<String> {
        let hosts = volume.mappings.keys().flat_map(|name| self.members(name));
        hosts
            .filter(|(_, host)| !host.initiators.is_disjoint(sessions))
            .map(|(name, _)| name.clone())
            .collect()
    }
}
