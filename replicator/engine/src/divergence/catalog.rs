//! Manages the snapshot stores, which are files in one directory, and their devices in the registry.

use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use base::lock;
use block::{BlockDevice, IoError, IoErrorKind, PAGE_BYTES, Registry};
use reactor::{BlockingDevice, FileDevice, FileOptions};
use replicator_core::snapshot::{
    ChunkMap, HEADER_BYTES, MAP_PAGE_BYTES, Snapshot, SnapshotDevice, SnapshotOrigin, StoreHeader,
    StoreLayout,
};
use replicator_formats::ondisk::Superblock;
use runtime::state;

use super::error::{CreateError, DivergenceError, LoadError};
use crate::api::{DivergenceSnapshot, DivergenceSnapshots, ResourceProblem};

/// Maximum number of snapshots per node. Each is an open file.
const SNAPSHOTS_MAX: usize = 64;
/// The size of each read of a map.
const MAP_READ_BYTES: u64 = 1 << 20;
/// Snapshots leave a tenth of the file system free. This reserve is capped at [`FREE_BYTES_MAX`].
const FREE_SPACE_DIVISOR: u64 = 10;
/// Enough free space for the immediate needs of the file system's other users.
const FREE_BYTES_MAX: u64 = 1 << 30;
/// The file name suffix of a store that is being created.
const NEW_STORE_SUFFIX: &str = ".new";

/// All divergence snapshots of a node.
pub(crate) struct SnapshotCatalog {
    pub directory: PathBuf,
    registry: Arc<Registry>,
    /// Oldest first.
    all: Mutex<Vec<CatalogEntry>>,
    /// The last number assigned. Locked while a store is created.
    last: Mutex<u32>,
    /// The snapshot IDs (`snapshot_uuid`) for which no snapshot remains. A disk's metadata may still contain such an ID.
    deleted: Mutex<BTreeSet<u64>>,
    /// Why snapshots could not be taken or cannot be read, each with the resource that it concerns.
    problems: Mutex<Vec<(Option<String>, String)>>,
}

#[derive(Clone)]
struct CatalogEntry {
    snapshot: Arc<Snapshot>,
    disk: Arc<Mutex<OriginDisk>>,
}

/// The location of a snapshot's disk.
#[derive(Clone, Debug, PartialEq, Eq)]
enum OriginDisk {
    /// This process has not attached the disk. The recorded path is not trusted, because paths change.
    NotAttached,
    At(String),
    /// The snapshot's device now uses this other disk.
    Replaced(String),
}

impl OriginDisk {
    fn path(&self) -> Option<String> {
        if let OriginDisk::At(path) = self { Some(path.clone()) } else { None }
    }
}

impl CatalogEntry {
    fn origin(&self) -> &SnapshotOrigin {
        &self.snapshot.header.origin
    }
}

/// The name in the registry.
fn device_name(origin: &SnapshotOrigin) -> String {
    format!("/dev/drbd{}-kept-{}", origin.minor, origin.id)
}

/// The free space that copies may use on the file system of `directory`.
fn usable_free_space(directory: &Path) -> u64 {
    let Ok(found) = rustix::fs::statvfs(directory) else { return 0 };
    let bytes = |blocks: u64| blocks.saturating_mul(found.f_frsize);
    bytes(found.f_bavail).saturating_sub((bytes(found.f_blocks) / FREE_SPACE_DIVISOR).min(FREE_BYTES_MAX))
}

impl SnapshotCatalog {
    /// Opens `directory` and loads the snapshots that an earlier process left there.
    pub fn open(directory: PathBuf, registry: &Arc<Registry>) -> SnapshotCatalog {
        let mut ids: Vec<u32> = Vec::new();
        let mut last = 0;
        let entries = fs::read_dir(&directory);
        let read_error = entries.as_ref().err().filter(|e| e.kind() != io::ErrorKind::NotFound);
        let read_error = read_error
            .map(|e| format!("cannot read the divergence snapshots in {}: {e}", directory.display()));

        for entry in entries.into_iter().flatten().flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            last = last.max(name.split('.').next().and_then(|number| number.parse().ok()).unwrap_or(0));

            match name.parse() {
                Ok(id) => ids.push(id),
                // The file is safe to delete, because no data on the disk is overwritten before the store has its final name.
                Err(_) if name.ends_with(NEW_STORE_SUFFIX) => drop(fs::remove_file(entry.path())),
                Err(_) => {}
            }
        }

        ids.sort_unstable();
        let catalog = SnapshotCatalog {
            directory,
            registry: Arc::clone(registry),
            all: Mutex::default(),
            last: Mutex::new(last),
            deleted: Mutex::default(),
            problems: Mutex::default(),
        };

        if let Some(reason) = read_error {
            catalog.record_problem(reason);
        }

        let dependencies: Vec<(u32, u32)> =
            ids.into_iter().filter_map(|id| Some((id, catalog.load_snapshot_or_log(id)?))).collect();
        for (id, newer) in dependencies {
            let Some(entry) = catalog.find(id).filter(|_| newer != 0 && catalog.find(newer).is_none()) else {
                continue;
            };
            catalog.stop_copying(
                &entry.snapshot,
                &format!("it depends on the newer snapshot {newer}, which is missing"),
            );
        }

        catalog
    }

    fn find(&self, id: u32) -> Option<CatalogEntry> {
        lock(&self.all).iter().find(|entry| entry.origin().id == id).cloned()
    }

    /// Loads a snapshot or reports the failure. Returns the number of the newer snapshot that it depends on, or 0.
    fn load_snapshot_or_log(&self, id: u32) -> Option<u32> {
        let reason = match self.load(id) {
            Ok(newer) => return Some(newer),
            Err(reason) => reason,
        };

        let path = self.path(id);

        // Rename the file, because writes to its disk will now bypass the snapshot.
        let quarantine_path = path.with_extension("damaged");
        let moved = fs::rename(&path, &quarantine_path);
        let moved = moved.map_or_else(
            |e| format!("cannot rename the file: {e}"),
            |()| format!("the file was renamed to {}", quarantine_path.display()),
        );

        self.record_problem(format!(
            "cannot load divergence snapshot {}: {reason}; the snapshot is lost; {moved}",
            path.display()
        ));

        // Any older snapshot may depend on this one, because this snapshot's disk is unknown. Invalidate all of them.
        let older = lock(&self.all).clone();
        for entry in older.iter() {
            self.stop_copying(&entry.snapshot, "a newer snapshot is corrupt");
        }
        None
    }

    /// Invalidates a snapshot. Only the data that has been copied remains readable.
    fn stop_copying(&self, snapshot: &Snapshot, reason: &str) {
        if snapshot.stats().is_invalidated {
            return;
        }

        let id = snapshot.header.origin.id;
        snapshot.invalidate();

        let marker_note = write_marker(snapshot, snapshot.layout.invalidation_marker, &[1; PAGE_BYTES]);
        let marker_note = marker_note
            .map_or_else(|e| format!(" (cannot record this in its file: {e})"), |()| String::new());
        self.record_problem(format!(
            "divergence snapshot {id} retains only the data already copied: {reason}{marker_note}"
        ));
    }

    /// Logs a problem and retains it for later queries.
    fn record_problem(&self, reason: String) {
        self.report(None, reason);
    }

    /// Like `record_problem`, but also records the resource that the problem concerns, if any.
    pub fn report(&self, resource: Option<String>, reason: String) {
        tracing::error!("replicator: {reason}");
        let mut problems = lock(&self.problems);
        problems.insert(0, (resource, reason));
        problems.truncate(SNAPSHOTS_MAX);
    }

    fn path(&self, id: u32) -> PathBuf {
        self.directory.join(id.to_string())
    }

    fn load(&self, id: u32) -> Result<u32, LoadError> {
        let store = FileDevice::open_at_startup(&self.path(id), &FileOptions::default(), Instant::now());
        let store: Arc<dyn BlockDevice> = Arc::new(store?);
        let blocking = BlockingDevice::open(Arc::clone(&store))?;
        let read = |at, len: u64| blocking.read(at, len as usize);
        let header = StoreHeader::decode(&read(0, HEADER_BYTES)?)?;
        let layout = header.layout();

        let found = store.geometry().size_bytes;
        if header.origin.id != id || found < layout.bytes {
            return Err(LoadError::HeaderMismatch { id: header.origin.id, bytes: layout.bytes });
        }

        let is_copy_stopped =
            read(layout.invalidation_marker, PAGE_BYTES as u64)?.iter().any(|byte| *byte != 0);
        let newer = read(layout.newer, PAGE_BYTES as u64)?;
        let newer = newer.first_chunk().map_or(0, |bytes| u32::from_be_bytes(*bytes));
        let mut map = ChunkMap::default();
        let end = layout.map + u64::from(layout.map_pages) * MAP_PAGE_BYTES;

        let mut pages = 0..;
        for at in (layout.map..end).step_by(MAP_READ_BYTES as usize) {
            let bytes = read(at, MAP_READ_BYTES.min(end - at))?;
            for (bytes, page) in bytes.chunks(MAP_PAGE_BYTES as usize).zip(&mut pages) {
                map.load(page, bytes);
            }
        }

        let previous = self.newest(header.origin.snapshot_uuid);
        let snapshot = self.add(header, (map, is_copy_stopped), store, OriginDisk::NotAttached);

        if let Some(previous) = previous {
            previous.chain_to_newer(&snapshot);
        }
        Ok(newer)
    }

    /// The newest snapshot with the ID `uuid`.
    fn newest(&self, uuid: u64) -> Option<Arc<Snapshot>> {
        let all = lock(&self.all);
        let newest = all.iter().rev().find(|entry| uuid != 0 && entry.origin().snapshot_uuid == uuid)?;
        Some(Arc::clone(&newest.snapshot))
    }

    /// Adds a store to the list, and its device to the registry.
    fn add(
        &self,
        header: StoreHeader,
        state: (ChunkMap, bool),
        store: Arc<dyn BlockDevice>,
        disk: OriginDisk,
    ) -> Arc<Snapshot> {
        let directory = self.directory.clone();
        let snapshot = Snapshot::new(header, state, store, move || usable_free_space(&directory));
        let disk = Arc::new(Mutex::new(disk));
        let registry = Arc::downgrade(&self.registry);
        let path = Arc::clone(&disk);

        let open = move || {
            let path = lock(&path).path().ok_or(IoErrorKind::Gone)?;
            let known = registry.upgrade().and_then(|registry| registry.get(&path));
            let known = known.or_else(|| Some(remote::find(&path)? as Arc<dyn BlockDevice>));
            known.map_or_else(|| open_to_read(&path), Ok)
        };

        let name = device_name(&snapshot.header.origin);
        if self.registry.insert(&name, Arc::new(SnapshotDevice::new(Arc::clone(&snapshot), open))).is_err() {
            self.record_problem(format!("cannot register {name}: another device on this node has that name"));
        }

        lock(&self.all).push(CatalogEntry { snapshot: Arc::clone(&snapshot), disk });
        snapshot
    }

    /// Creates a store for a disk's current contents, and assigns its number. The disk must not be written to meanwhile.
    pub fn create_store(
        &self,
        origin: SnapshotOrigin,
        size_bytes: u64,
        block_bytes: u32,
    ) -> Result<Arc<Snapshot>, CreateError> {
        let mut last = lock(&self.last);
        if lock(&self.all).len() >= SNAPSHOTS_MAX {
            return Err(CreateError::TooMany(SNAPSHOTS_MAX));
        }

        *last += 1;
        let path = self.path(*last);
        let disk = origin.disk.clone();
        let header = StoreHeader::new(SnapshotOrigin { id: *last, ..origin }, size_bytes, block_bytes);

        self.create_snapshot_file(&path, &header)
            .map_err(|cause| CreateError::Write { path: path.clone(), cause })?;

        let store = FileDevice::open(&path, FileOptions::default())
            .map_err(|cause| CreateError::Open { path, cause })?;

        if let Some(previous) = self.newest(header.origin.snapshot_uuid)
            && let Err(e) = write_marker(&previous, previous.layout.newer, &last.to_be_bytes())
        {
            let id = previous.header.origin.id;
            tracing::error!(
                snapshot = id, newer_snapshot = *last, error = %e,
                "cannot record that a divergence snapshot depends on a newer one"
            );
        }

        Ok(self.add(header, (ChunkMap::default(), false), Arc::new(store), OriginDisk::At(disk)))
    }

    /// Creates the file with its map fully allocated, so that map updates never run out of space.
    fn create_snapshot_file(&self, path: &Path, header: &StoreHeader) -> io::Result<()> {
        state::make_dir(&self.directory)?;
        let new = path.with_extension(&NEW_STORE_SUFFIX[1..]);
        let write = || {
            let mut file =
                OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&new)?;
            file.write_all(&header.encode().map_err(io::Error::other)?)?;

            let StoreLayout { invalidation_marker, map, map_pages, bytes, .. } = header.layout();
            let pages = (map - invalidation_marker) / MAP_PAGE_BYTES + u64::from(map_pages);
            (0..pages).try_for_each(|_| file.write_all(&[0; MAP_PAGE_BYTES as usize]))?;
            file.set_len(bytes)?;
            file.sync_all()?;
            fs::rename(&new, path)?;

            File::open(&self.directory)?.sync_all()
        };

        write().inspect_err(|_| drop(fs::remove_file(&new)))
    }

    /// Returns the snapshot that matches the disk's current contents, if any. Such a snapshot exists if the connection was lost after
    /// the snapshot was taken, but before the resync started.
    pub fn unmodified_snapshot(&self, uuid: u64) -> Option<Arc<Snapshot>> {
        self.newest(uuid).filter(|newest| newest.is_untouched())
    }

    /// Checks the snapshots of the disk at `path` before the disk is attached. Invalidates the snapshots whose files were missing
    /// during an earlier attach. If the disk's snapshot files are missing now, clears the snapshot ID in `superblock`, so that the
    /// snapshots are invalidated when they reappear.
    pub fn check_before_attach(&self, path: &str, superblock: &mut Superblock) {
        let uuid = superblock.snapshot_uuid;
        if uuid != 0 && self.newest(uuid).is_none() {
            superblock.snapshot_uuid = 0;
            if !lock(&self.deleted).remove(&uuid) {
                self.record_problem(format!(
                    "the metadata of {path} refers to divergence snapshots, but none is in {}; check that its file system is mounted. \
                     Writes to the disk now bypass the snapshots: if they reappear, only the data already copied is readable",
                    self.directory.display()
                ));
            }
        }

        let disk = superblock.device_uuid;
        let uuid = superblock.snapshot_uuid;
        let missed_writes =
            |e: &&CatalogEntry| e.origin().device_uuid == disk && e.origin().snapshot_uuid != uuid;
        let all = lock(&self.all).clone();

        for e in all.iter().filter(missed_writes) {
            self.stop_copying(&e.snapshot, "its disk was written to while the snapshot was unavailable");
        }
    }

    /// Records that the disk at `path`, with the snapshot ID `uuid`, is attached to the device `minor`. Returns the snapshot that
    /// must receive the copies of overwritten data.
    pub fn attached(&self, minor: u32, path: &str, uuid: u64) -> Option<Arc<Snapshot>> {
        for entry in lock(&self.all).iter() {
            let mut disk = lock(&entry.disk);
            if entry.origin().snapshot_uuid == uuid {
                *disk = OriginDisk::At(path.to_owned());
            } else if entry.origin().minor == minor || disk.path().is_some_and(|known| known == path) {
                *disk = OriginDisk::Replaced(path.to_owned());
            }
        }
        self.newest(uuid).filter(|newest| !newest.stats().is_invalidated)
    }

    pub fn list(&self) -> DivergenceSnapshots {
        let describe = |entry: &CatalogEntry| {
            let origin = entry.origin();
            let stats = entry.snapshot.stats();
            let disk = lock(&entry.disk).clone();
            DivergenceSnapshot {
                id: origin.id,
                resource: origin.resource.clone(),
                volume: origin.volume,
                device: device_name(origin),
                generation: format!("{:016X}", origin.generation),
                taken_at: origin.taken_at,
                diverged_bytes: origin.diverged_bytes,
                size_bytes: entry.snapshot.header.size_bytes,
                copied_bytes: stats.stored_bytes,
                missing_bytes: stats.lost_bytes,
                is_copy_stopped: stats.is_invalidated,
                is_complete: stats.is_intact() && !matches!(disk, OriginDisk::Replaced(_)),
                disk: disk.path(),
                other_disk: if let OriginDisk::Replaced(path) = disk { Some(path) } else { None },
                file: self.path(origin.id).display().to_string(),
            }
        };

        let snapshots = lock(&self.all).iter().map(describe).collect();
        let problems = lock(&self.problems);
        let of_resources = problems.iter().filter_map(|(resource, message)| {
            Some(ResourceProblem { resource: resource.clone()?, message: message.clone() })
        });

        DivergenceSnapshots {
            snapshots,
            problems: problems.iter().map(|(_, message)| message.clone()).collect(),
            resource_problems: (!problems.is_empty()).then(|| of_resources.collect()),
        }
    }

    /// Removes a snapshot from the list. Older snapshots of the same disk must be removed first.
    pub fn remove(&self, id: u32) -> Result<Arc<Snapshot>, DivergenceError> {
        let mut all = lock(&self.all);
        let Some(at) = all.iter().position(|entry| entry.origin().id == id) else {
            return Err(DivergenceError::NoSnapshot(id));
        };

        let uuid = all[at].origin().snapshot_uuid;
        let is_dependent =
            |e: &&CatalogEntry| e.origin().snapshot_uuid == uuid && !e.snapshot.stats().is_invalidated;
        if let Some(older) = all[..at].iter().find(is_dependent) {
            return Err(DivergenceError::NeededByOlder { id, older: older.origin().id });
        }

        Ok(all.remove(at).snapshot)
    }

    /// Whether no snapshot with the ID `uuid` remains. If none does, also records the ID as deleted.
    pub fn has_no_snapshot(&self, uuid: u64) -> bool {
        let has_no_snapshot = self.newest(uuid).is_none();
        if has_no_snapshot {
            lock(&self.deleted).insert(uuid);
        }

        has_no_snapshot
    }

    /// Deletes the device and the file of a snapshot that has been removed from the list.
    pub fn delete(&self, snapshot: &Snapshot) -> Result<(), DivergenceError> {
        self.registry.remove(&device_name(&snapshot.header.origin));
        let path = self.path(snapshot.header.origin.id);
        fs::remove_file(&path).map_err(|cause| DivergenceError::Remove { path, cause })
    }
}

impl Drop for SnapshotCatalog {
    fn drop(&mut self) {
        for entry in lock(&self.all).iter() {
            self.registry.remove(&device_name(entry.origin()));
        }
    }
}

/// Durably writes a marker page to a snapshot's store.
fn write_marker(snapshot: &Snapshot, at: u64, bytes: &[u8]) -> Result<(), IoError> {
    let mut block = bytes.to_vec();
    block.resize(PAGE_BYTES, 0);
    let store = BlockingDevice::open(Arc::clone(&snapshot.store)).map_err(|_| IoErrorKind::Other)?;
    store.write(at, &block, true)
}

/// Opens a snapshot's disk for reading, even if the replicator has it open too.
fn open_to_read(path: &str) -> Result<Arc<dyn BlockDevice>, IoError> {
    let options = FileOptions { read_only: true, exclusive: false, ..FileOptions::default() };
    match FileDevice::open(Path::new(path), options) {
        Ok(device) => Ok(Arc::new(device)),
        Err(e) => {
            tracing::error!(error = %e, "cannot open the disk of a divergence snapshot; data that was not copied is unreadable");
            Err(IoErrorKind::Gone.into())
        }
    }
}
