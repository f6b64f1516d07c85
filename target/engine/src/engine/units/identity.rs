//! A LUN's identity: which other LUNs initiators see as the same disk, and the file for the state that outlives the daemon
//! (persistent reservations and an unfinished sanitize operation).
//!
//! ```text
//!   one disk, one identity, two targets ──▶ two paths to one disk: its reservations apply to both
//!   one disk, two identities            ──▶ initiators see two disks; atomic writes still exclude each other
//!   one identity, two disks             ──▶ a configuration error: each disk has its own state file
//! ```
//!
//! A state file belongs to the disk that backed the LUN when the file was written. If a different disk appears at the same path,
//! the state is discarded.

use std::collections::HashMap;
use std::fs::{self, Metadata};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::{Duration, UNIX_EPOCH};

use block::{IoError, IoErrorKind, Registry};
use runtime::state::{self, Stored, UpgradeError};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use target_config::backend::{DeviceType, LunHandle, LunSpec, StoreType};
use target_config::error::MgmtError;
use target_core::scsi::LogicalUnit;

use super::{BackedUnit, UnitTable};
use crate::engine::convert;
use crate::engine::keepers::KeptState;
use crate::engine::state_writer::WriteCallback;

/// How long the control plane waits for a state file to be written.
const STATE_WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// The contents of a LUN's state file.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct PersistedLunState {
    /// Identifies the backing store, if it can be distinguished from a replacement at the same path.
    medium: Option<String>,
    /// [`LogicalUnit::durable_state`].
    unit: Value,
}

impl Stored for PersistedLunState {
    const VERSION: u32 = 1;

    fn next(_: u32, fields: Map<String, Value>) -> Result<Map<String, Value>, UpgradeError> {
        Ok(migrate_unversioned_state(fields))
    }
}

/// In the unversioned format, the LUN's state was the whole file.
fn migrate_unversioned_state(fields: Map<String, Value>) -> Map<String, Value> {
    Map::from_iter([("medium".to_owned(), Value::Null), ("unit".to_owned(), Value::Object(fields))])
}

/// A LUN's identity and the name of its state file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LunIdentity {
    /// The backing store: a canonical file path, or a device in the registry.
    disk: String,
    medium: Option<String>,
    naa: [u8; 16],
    serial: String,
    /// The name of the state file.
    file: String,
}

impl LunIdentity {
    /// Whether both are the same disk with the same identifiers.
    fn is_same_disk(&self, other: &LunIdentity) -> bool {
        (&self.disk, &self.medium, self.naa, &self.serial)
            == (&other.disk, &other.medium, other.naa, &other.serial)
    }
}

/// A LUN that has a backing store.
struct IndexedLun {
    handle: LunHandle,
    target: String,
    identity: LunIdentity,
    unit: Weak<LogicalUnit>,
}

/// An index of all LUNs that have a backing store.
#[derive(Default)]
pub(crate) struct IdentityIndex(Mutex<IdentityMaps>);

#[derive(Default)]
struct IdentityMaps {
    by_disk: HashMap<String, Vec<IndexedLun>>,
    /// The state files in use, and how many LUNs use each.
    files: HashMap<String, usize>,
}

impl IdentityIndex {
    fn lock(&self) -> MutexGuard<'_, IdentityMaps> {
        base::lock(&self.0)
    }
}

impl IdentityMaps {
    fn remove(&mut self, handle: LunHandle, identity: &LunIdentity) {
        if let Some(members) = self.by_disk.get_mut(&identity.disk) {
            members.retain(|m| m.handle != handle);
            if members.is_empty() {
                self.by_disk.remove(&identity.disk);
            }
        }
        if let Some(count) = self.files.get_mut(&identity.file) {
            *count -= 1;
            if *count == 0 {
                self.files.remove(&identity.file);
            }
        }
    }

    fn add(&mut self, unit: &BackedUnit, identity: LunIdentity) {
        *self.files.entry(identity.file.clone()).or_default() += 1;
        let member = IndexedLun {
            handle: unit.handle,
            target: unit.target.clone(),
            identity: identity.clone(),
            unit: Arc::downgrade(&unit.lu),
        };

        self.by_disk.entry(identity.disk).or_default().push(member);
    }

    /// Finds a LUN of another target that initiators see as the same disk. Returns the LUN and its state file.
    fn find_same_disk(
        &self,
        unit: &BackedUnit,
        own_identity: &LunIdentity,
    ) -> Option<(Arc<LogicalUnit>, String)> {
        let same = |m: &&IndexedLun| m.target != unit.target && own_identity.is_same_disk(&m.identity);
        let same_disk_lun = self.by_disk.get(&own_identity.disk)?.iter().find(same)?;
        Some((same_disk_lun.unit.upgrade()?, same_disk_lun.identity.file.clone()))
    }

    /// An unused state file name for an identity. Skips the files of other disks with the same identity.
    fn unused_state_file(&self, naa: [u8; 16]) -> String {
        let hex = base::hex::encode(&naa);
        let names = std::iter::once(format!("{hex}.json")).chain((2..).map(|n| format!("{hex}.{n}.json")));
        names.into_iter().find(|name| !self.files.contains_key(name)).unwrap_or_default()
    }
}

/// The canonical name of a backing store, which is the same for all LUNs on it.
fn canonical_disk_name(path: &str, registry: &Registry) -> String {
    if let Some(disk) = remote::find(path) {
        return format!("device {}", disk.name());
    }
    if registry.get(path).is_some() {
        return format!("device {path}");
    }

    fs::canonicalize(path).map_or_else(|_| path.to_owned(), |path| path.to_string_lossy().into_owned())
}

/// An ID that distinguishes a disk from a later replacement at the same path. `None` if there is no such ID.
fn backing_medium_id(disk: &str) -> Option<String> {
    let meta = fs::metadata(disk).ok()?;
    if meta.file_type().is_block_device() { block_device_id(&meta) } else { file_id(&meta) }
}

/// Identifies a file by its inode number and birth time, because inode numbers alone are reused.
fn file_id(meta: &Metadata) -> Option<String> {
    let birth_time = meta.created().ok()?.duration_since(UNIX_EPOCH).ok()?;
    Some(format!("inode {} of {}", meta.ino(), birth_time.as_nanos()))
}

/// Identifies a block device by its logical volume UUID or its WWID.
fn block_device_id(meta: &Metadata) -> Option<String> {
    let major = rustix::fs::major(meta.rdev());
    let minor = rustix::fs::minor(meta.rdev());
    let at = format!("/sys/dev/block/{major}:{minor}");
    let read_attribute = |file: &str| fs::read_to_string(Path::new(&at).join(file)).ok();
    let id = ["dm/uuid", "device/wwid", "wwid", "../device/wwid"].into_iter().find_map(read_attribute)?;

    Some(id.trim().to_owned()).filter(|name| !name.is_empty())
}

impl BackedUnit {
    fn identity(&self) -> MutexGuard<'_, Option<LunIdentity>> {
        base::lock(&self.identity)
    }

    /// Whether both LUNs are backed by the same disk, whatever identifiers they give it.
    pub fn shares_backing_disk(&self, other: &BackedUnit) -> bool {
        let own_identity = self.identity().clone();
        let other_identity = other.identity().clone();
        matches!((own_identity, other_identity), (Some(own_identity), Some(other_identity)) if own_identity.disk == other_identity.disk)
    }

    /// The LUN's reservations, as its pool keeps them.
    pub fn kept_state(&self) -> Option<KeptState> {
        let LunIdentity { naa, medium, .. } = self.identity().clone()?;
        let unit = Arc::clone(&self.lu);
        let text = move || {
            unit.has_durable_state().then(|| String::from_utf8_lossy(&to_bytes(&unit, medium)).into_owned())
        };

        Some(KeptState::Reservations(base::hex::encode(&naa), Box::new(text)))
    }
}

fn to_bytes(unit: &LogicalUnit, medium: Option<String>) -> Vec<u8> {
    let state = serde_json::from_slice(&unit.durable_state()).map(|unit| PersistedLunState { medium, unit });
    state.and_then(|state| state::to_bytes(&state)).unwrap_or_else(|error| {
        debug_assert!(false, "the LUN's state was just serialized as JSON: {error}");
        tracing::error!(%error, "cannot serialize the state of a LUN");
        Vec::new()
    })
}

impl UnitTable {
    /// Persists a LUN's state, and calls `done` when it is durable.
    pub fn persist(&self, unit: &BackedUnit, done: WriteCallback) {
        let Some(LunIdentity { file, medium, .. }) = unit.identity().clone() else {
            return done(Err(IoErrorKind::Gone.into()));
        };

        let unit = Arc::clone(&unit.lu);
        self.writer.write(&file, Box::new(move || to_bytes(&unit, medium)), done);
    }

    /// An existing LUN that is backed by the disk at `path`.
    pub fn on_disk(&self, path: &str) -> Option<Arc<LogicalUnit>> {
        let disk = canonical_disk_name(path, &self.registry);
        let index = self.identities.lock();
        index.by_disk.get(&disk)?.iter().find_map(|m| m.unit.upgrade())
    }

    /// Whether a LUN is backed by the disk at `path`.
    pub fn is_on(&self, unit: &BackedUnit, path: &str) -> bool {
        unit.identity()
            .as_ref()
            .is_some_and(|own_identity| own_identity.disk == canonical_disk_name(path, &self.registry))
    }

    /// Assigns a LUN's identity and loads its persisted state, when the LUN is new or its disk or identifiers have changed. On
    /// failure, the LUN keeps its old identity. Calls must not overlap, so only the control plane, which makes one change at a time,
    /// may call this.
    pub fn identify(&self, unit: &BackedUnit, spec: &LunSpec) -> Result<(), MgmtError> {
        let disk = match &spec.medium() {
            _ if spec.device_type != DeviceType::Disk => return Ok(()),
            Some(path) => canonical_disk_name(path, &self.registry),
            // tgt's null store is a disk without a path.
            None if spec.store == StoreType::Null => format!("nothing behind {}", unit.name()),
            None => return Ok(()),
        };

        let mut current = LunIdentity {
            medium: backing_medium_id(&disk),
            disk,
            // An imported volume can show the WWN of another disk, but its pool knows its state by its own.
            naa: if spec.is_pool_volume { spec.identity } else { convert::naa(spec) },
            serial: spec.scsi_sn.clone(),
            file: String::new(),
        };

        let previous = unit.identity().clone();
        if previous.as_ref().is_some_and(|previous| current.is_same_disk(previous)) {
            return Ok(());
        }

        if unit.registration().is_some() {
            // The cluster persists this LUN's state, so it has no state file and shares none with another LUN.
            current.serial = String::new();
            current.file = format!("none for {}", unit.name());

            let mut index = self.identities.lock();
            for previous in previous.iter() {
                index.remove(unit.handle, previous);
            }

            index.add(unit, current.clone());
            *unit.identity() = Some(current);
            return Ok(());
        }

        // With a new identity, the disk would look intact to initiators, and they would read it while it is being overwritten.
        if previous.as_ref().is_some_and(|previous| previous.disk == current.disk)
            && unit.lu.is_being_sanitized()
        {
            let name = unit.name();
            return Err(MgmtError::invalid(format!(
                "{name} is being sanitized or formatted; change scsi_id and scsi_sn after that has finished"
            )));
        }

        let (same_disk_lun, unshared) = {
            let mut index = self.identities.lock();
            for previous in previous.iter() {
                index.remove(unit.handle, previous);
            }

            let unshared = previous.as_ref().filter(|b| !index.files.contains_key(&b.file));
            let same_disk_lun = index.find_same_disk(unit, &current);
            current.file = match (&same_disk_lun, unshared) {
                (Some((_, file)), _) => file.clone(),
                (None, Some(previous)) if previous.naa == current.naa => previous.file.clone(),
                (None, _) => index.unused_state_file(current.naa),
            };

            (same_disk_lun, unshared)
        };

        let result = match same_disk_lun {
            Some((same_disk_lun, _)) => {
                unit.lu.share_reservations(&same_disk_lun);
                Ok(())
            }
            None => {
                if previous.is_some() && unshared.is_none() {
                    unit.lu.unshare_reservations();
                }
                self.inherit_state(unit, unshared, &current)
            }
        };

        if let Some(previous) = unshared.filter(|previous| result.is_ok() && previous.file != current.file) {
            self.remove_state_file(&previous.file);
        }

        let identity = if result.is_ok() { Some(current) } else { previous };
        for identity in identity.iter() {
            self.identities.lock().add(unit, identity.clone());
        }

        *unit.identity() = identity;
        result
    }

    /// Removes a state file, so that the next LUN with the same identity does not inherit it.
    fn remove_state_file(&self, file: &str) {
        let path = self.writer.path(file);
        if let Err(e) = state::remove_if_exists(&path) {
            tracing::error!(
                path = %path.display(),
                error = %e,
                "cannot remove a reservation file that no LUN uses"
            );
        }
    }

    /// This LUN and all others that initiators see as the same disk.
    pub fn luns_of_same_disk(&self, unit: LunHandle) -> Arc<[LunHandle]> {
        let Some(own_identity) = self.get(unit).and_then(|u| u.identity().clone()) else {
            return [unit].into();
        };

        let index = self.identities.lock();
        let luns = index.by_disk.get(&own_identity.disk).into_iter().flatten();
        let others =
            luns.filter(|m| m.identity.file == own_identity.file && m.handle != unit).map(|m| m.handle);

        others.chain([unit]).collect()
    }

    /// Removes a deleted LUN from the index. Its state file stays, because the LUN may be recreated, as on each run of `tgt-admin
    /// -e`.
    pub fn remove_from_index(&self, unit: &BackedUnit) {
        let identity = unit.identity().take();
        if let Some(identity) = identity {
            self.identities.lock().remove(unit.handle, &identity);
        }
    }

    /// Initializes a LUN's state for its new state file, either from its previous identity or from what the previous daemon
    /// persisted.
    fn inherit_state(
        &self,
        unit: &BackedUnit,
        previous: Option<&LunIdentity>,
        current: &LunIdentity,
    ) -> Result<(), MgmtError> {
        if previous.is_some_and(|previous| previous.file == current.file) {
            return Ok(());
        }

        let load_error = |reason: &dyn std::fmt::Display| {
            let path = self.writer.path(&current.file);
            MgmtError::invalid(format!(
                "cannot load the reservations in {}: {reason}; move the file away to continue without them",
                path.display()
            ))
        };

        if previous.is_some() && unit.lu.has_durable_state() {
            return self.write(unit, current);
        }

        let Some(bytes) = self.writer.read(&current.file).map_err(|e| load_error(&e))? else { return Ok(()) };
        let persisted: PersistedLunState = state::from_bytes(&bytes).map_err(|e| load_error(&e))?;
        if persisted.medium.is_some() && current.medium.is_some() && persisted.medium != current.medium {
            tracing::warn!(
                lun = %unit.name(),
                disk = %current.disk,
                "the backing store is a different disk than before; discarding the old disk's reservations"
            );
            return self.write(unit, current);
        }

        unit.lu.restore(persisted.unit.to_string().as_bytes()).map_err(|e| load_error(&e))?;
        if persisted.medium != current.medium && unit.lu.has_durable_state() {
            self.write(unit, current)
        } else {
            Ok(())
        }
    }

    /// Writes a LUN's reservations to its state file, even if the initiators have not asked for that.
    pub fn save_reservations(&self, unit: &BackedUnit) -> Result<(), MgmtError> {
        let identity = unit.identity().clone();
        let Some(identity) = identity.filter(|_| unit.lu.has_reservations()) else { return Ok(()) };

        unit.lu.make_reservations_durable();
        self.write(unit, &identity)
    }

    /// Writes a LUN's state, and waits a bounded time for it to reach stable storage.
    fn write(&self, unit: &BackedUnit, identity: &LunIdentity) -> Result<(), MgmtError> {
        let (result_tx, done) = std::sync::mpsc::sync_channel(1);
        let lu = Arc::clone(&unit.lu);
        let medium = identity.medium.clone();

        let on_result = move |result: Result<(), IoError>| {
            // Cannot block: the channel has capacity for the single reply.
            let _ = result_tx.send(result);
        };

        self.writer.write(&identity.file, Box::new(move || to_bytes(&lu, medium)), Box::new(on_result));
        let result =
            done.recv_timeout(STATE_WRITE_TIMEOUT).unwrap_or_else(|_| Err(IoErrorKind::TimedOut.into()));
        result.map_err(|e| {
            MgmtError::invalid(format!("cannot write {}: {e}", self.writer.path(&identity.file).display()))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_file_from_first_release_is_readable() {
        let registration = r#"{"initiator":"iqn.2001-04.com.example:host","isid":"800000000001","portal_group":1,"key":"abc0000000000001"}"#;
        let image = format!(
            r#"{{"version":1,"registrations":[{registration}],"reservation":{{"type":5,"holder":0}}}}"#
        );
        for old in [
            format!(r#"{{"persistent_reservations":{image}}}"#),
            r#"{"persistent_reservations":null,"interrupted":{"kind":"Sanitize","may_exit":false}}"#
                .to_owned(),
        ] {
            let persisted: PersistedLunState = state::from_bytes(old.as_bytes()).unwrap();
            assert_eq!(persisted.medium, None);

            let unit = LogicalUnit::new(
                Default::default(),
                block::Geometry { size_bytes: 1 << 20, ..geometry() },
                Default::default(),
            );

            unit.restore(persisted.unit.to_string().as_bytes()).unwrap();
            assert!(unit.has_durable_state());

            let again: PersistedLunState = state::from_bytes(&to_bytes(&unit, Some("disk".into()))).unwrap();
            assert_eq!(
                (again.medium.as_deref(), again.unit.to_string()),
                (Some("disk"), persisted.unit.to_string())
            );
        }
    }

    fn geometry() -> block::Geometry {
        block::Geometry {
            size_bytes: 0,
            logical_block_bytes: 512,
            physical_block_bytes: 512,
            optimal_io_bytes: 0,
            discard_granularity_bytes: 0,
        }
    }

    #[test]
    fn recreated_file_at_same_path_has_new_identity() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("disk");
        let make = || {
            fs::write(&path, "x").unwrap();
            backing_medium_id(path.to_str().unwrap()).unwrap()
        };

        let first = make();
        assert_eq!(make(), first, "rewriting the file must not change its identity");

        fs::remove_file(&path).unwrap();
        std::thread::sleep(std::time::Duration::from_millis(20));
        assert_ne!(make(), first);
        assert_eq!(backing_medium_id("device disk1"), None);
    }
}
