//! Random edits and writes against a model, with failovers and power failures at any request, also during recovery.

use pool_catalog::api::{MapOptions, SnapshotMapOptions, Undeletion, VolumeRename, VolumeUpdate};
use pool_catalog::{Catalog, Volume};
use world::RandomExt;

use super::*;

const ROUNDS: usize = 20;
/// The offsets that are written. The first two share a chunk.
const OFFSETS: [u64; 3] = [0, 8192, 3 * CHUNK];

/// A volume or snapshot.
#[derive(Clone, Debug, Default)]
struct Object {
    size_bytes: u64,
    hosts: BTreeSet<String>,
    /// For each offset, the last acknowledged value, and the others that a power failure may expose.
    values: [(u8, Vec<u8>); 3],
}

/// The objects, by `VOLUME` or `VOLUME@SNAPSHOT`, and those of each volume in the trash, by its ID and their names there.
#[derive(Clone, Debug, Default)]
struct Model(BTreeMap<String, Object>, BTreeMap<u64, BTreeMap<String, Object>>);

impl Model {
    /// Applies an edit that the pool has accepted as a change.
    fn after(&self, edit: &Edit, catalog: &Catalog) -> Model {
        let mut next = self.0.clone();
        let mut trash = self.1.clone();
        let copy = |name: &str| {
            let Object { size_bytes, values, .. } = self.0[name].clone();
            Object {
                size_bytes,
                hosts: BTreeSet::new(),
                values: values.map(|(value, _)| (value, Vec::new())),
            }
        };

        match edit {
            Edit::CreateVolume(new) => {
                let empty = || Object { size_bytes: new.size_bytes.unwrap(), ..Object::default() };
                let hosts = new.hosts.iter().cloned().collect();
                next.insert(
                    new.name.clone(),
                    Object { hosts, ..new.source.as_deref().map_or_else(empty, copy) },
                );
            }
            Edit::UpdateVolume(name, update) => {
                next.get_mut(name).unwrap().size_bytes = update.size_bytes.unwrap();
            }
            Edit::Map(name, hosts, _) => next.get_mut(name).unwrap().hosts.extend(hosts.clone()),
            Edit::Unmap(name, hosts) => {
                next.get_mut(name).unwrap().hosts.retain(|host| !hosts.contains(host));
            }
            Edit::DeleteVolume { name, .. } | Edit::PurgeVolume { name, .. } => {
                let deleted = next.extract_if(.., |key, _| key.split('@').next() == Some(name));
                let deleted = deleted.map(|(key, object)| {
                    (key.replace(name, ""), Object { hosts: BTreeSet::new(), ..object })
                });
                let deleted = BTreeMap::from_iter(deleted);

                if let (Edit::DeleteVolume { .. }, Some(id)) = (edit, catalog.trash.keys().last()) {
                    trash.insert(*id, deleted);
                }
            }
            Edit::Undelete(id, Undeletion { name }) => {
                let objects = trash.remove(id).unwrap().into_iter();
                next.extend(objects.map(|(key, object)| (name.clone().unwrap() + &key, object)));
            }
            Edit::PurgeTrash(id) => drop(trash.remove(id)),
            Edit::CreateSnapshot(new) => {
                next.extend(new.volumes.iter().map(|name| (format!("{name}@{}", new.name), copy(name))));
            }
            Edit::DeleteSnapshot(name) => drop(next.remove(&name.to_string())),
            Edit::Rollback(name) | Edit::RollbackWithSize(name) => {
                let Object { size_bytes, values, .. } = copy(&name.to_string());
                let volume = next.get_mut(&name.volume).unwrap();
                volume.values = values;

                if size_bytes > volume.size_bytes || matches!(edit, Edit::RollbackWithSize(_)) {
                    volume.size_bytes = size_bytes;
                }
            }
            Edit::SnapshotAndRollback { to, restores_size, keep_as } => {
                let backup = NewSnapshot { name: keep_as.clone(), volumes: vec![to.volume.clone()] };
                return self
                    .after(&Edit::CreateSnapshot(backup), catalog)
                    .after(&Edit::rollback(to.clone(), *restores_size, None), catalog);
            }
            Edit::MapSnapshot(name, hosts, _) => {
                next.get_mut(&name.to_string()).unwrap().hosts.extend(hosts.clone());
            }
            Edit::UnmapSnapshot(name, hosts) => {
                next.get_mut(&name.to_string()).unwrap().hosts.retain(|host| !hosts.contains(host));
            }
            Edit::RenameVolume(old, new) => {
                next = next.into_iter().map(|(key, object)| (key.replace(old, &new.name), object)).collect();
            }
            other => unreachable!("{other}"),
        }

        Model(next, trash)
    }
}

/// A deliberate bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mutation {
    SkipFlushes,
    ForgetGarbage,
    AcknowledgeBeforeCommit,
    KeepOldExports,
}

struct Simulation {
    node: Node,
    pool: OpenPool,
    model: Model,
    random: SeededRandom,
    mutation: Option<Mutation>,
    /// The WWN that each initiator has ever seen under each LUN. The simulation releases none.
    devices: BTreeMap<(String, u16), String>,
}

/// What the failure interrupted.
enum Interrupted {
    Edit(Box<Edit>, Box<Catalog>),
    Write(String, usize, u8),
    Maintenance,
}

impl Simulation {
    fn volume_name(&mut self) -> String {
        format!("v{}", self.random.below(3))
    }

    fn random_edit(&mut self) -> Edit {
        let volume = self.volume_name();
        let other = self.volume_name();
        let name = format!("s{}", self.random.below(3));
        let hosts = vec![self.random.pick(&["a", "b"]).to_owned()];

        let item = self.model.1.keys().nth(self.random.below(2) as usize).copied().unwrap_or(0);

        match self.random.below(24) {
            20 => Edit::DeleteVolume { name: volume, snapshots: true },
            21 | 22 => Edit::Undelete(item, Undeletion { name: Some(volume) }),
            23 => Edit::PurgeTrash(item),
            0 | 1 => new_volume(&volume, 1 << 20),
            2 => {
                let source = Some(if self.random.one_in(2) { other } else { format!("{other}@{name}") });
                Edit::CreateVolume(NewVolume { name: volume, source, hosts, ..NewVolume::default() })
            }
            3 => Edit::UpdateVolume(
                volume,
                VolumeUpdate {
                    size_bytes: Some((1 + self.random.below(4)) << 20),
                    ..VolumeUpdate::default()
                },
            ),
            4 => Edit::Map(volume, hosts, MapOptions::default()),
            12 => Edit::Map(
                volume,
                hosts,
                MapOptions { lun: Some(1 + self.random.below(4) as u16), ..MapOptions::default() },
            ),
            13 => Edit::RenameVolume(volume, VolumeRename { name: other, wwn: None }),
            14 => Edit::MapSnapshot(snapshot_name(&volume, &name), hosts, SnapshotMapOptions::default()),
            15 | 16 => Edit::UnmapSnapshot(snapshot_name(&volume, &name), hosts),
            17 => Edit::RollbackWithSize(snapshot_name(&volume, &name)),
            18 | 19 => {
                let keep_as = format!("s{}", self.random.below(3));
                Edit::rollback(snapshot_name(&volume, &name), self.random.one_in(2), Some(keep_as))
            }
            5 => Edit::Unmap(volume, hosts),
            6 => delete_volume(&volume),
            7..=9 => Edit::CreateSnapshot(NewSnapshot { name, volumes: vec![volume, other] }),
            10 => Edit::DeleteSnapshot(snapshot_name(&volume, &name)),
            _ => Edit::Rollback(snapshot_name(&volume, &name)),
        }
    }

    fn edit(&mut self) -> Result<(), Interrupted> {
        let edit = self.random_edit();
        let before = Box::new(self.pool.catalog().clone());
        let exports = self.node.target.volumes.clone();

        match self.node.edit(&mut self.pool, &edit) {
            Ok(true) => self.model = self.model.after(&edit, self.pool.catalog()),
            Err(_) if self.node.has_failed() => return Err(Interrupted::Edit(Box::new(edit), before)),
            result => {
                assert!(
                    !result.is_err_and(|e| matches!(e.kind, ErrorKind::Storage | ErrorKind::Unavailable)),
                    "{edit} failed"
                );
                assert_eq!(*self.pool.catalog(), *before, "{edit} was refused, but took effect");
            }
        }

        match (self.mutation, edit) {
            (Some(Mutation::KeepOldExports), Edit::Unmap(..)) => {
                self.node.target.volumes.clone_from(&exports);
            }
            (Some(Mutation::AcknowledgeBeforeCommit), Edit::CreateSnapshot(_)) => {
                for (name, export) in &exports {
                    let record = self.pool.catalog().unit(name).unwrap();
                    let thin = self.pool.storage.thin().device(record.device, record.size_bytes);
                    export.device.exchange(crate::disk::whole_table(thin).unwrap());
                }
            }
            _ => {}
        }

        self.check_exports();
        Ok(())
    }

    fn write(&mut self) -> Result<(), Interrupted> {
        let name = self.volume_name();
        let slot = self.random.below(3) as usize;
        let value = 1 + self.random.below(255) as u8;

        let Some(object) = self.model.0.get_mut(&name).filter(|object| !object.hosts.is_empty()) else {
            return Ok(());
        };

        let volume = self.node.volume(&name);
        if let Err(error) = volume.write(OFFSETS[slot], &[value; 4096]) {
            assert_eq!(error.kind, IoErrorKind::Fenced, "the host would see this error");
            return Err(Interrupted::Write(name, slot, value));
        }

        let (latest, older) = &mut object.values[slot];
        older.push(std::mem::replace(latest, value));

        if self.random.one_in(3) {
            volume.flush().map_err(|_| Interrupted::Maintenance)?;
            for (_, older) in object.values.iter_mut() {
                older.clear();
            }
        }
        Ok(())
    }

    fn step(&mut self) -> Result<(), Interrupted> {
        let result = match self.random.below(40) {
            0 => {
                let bytes = self.node.disk.geometry().size_bytes + (200 << 20);
                self.node.disk.lower.resize(bytes);
                self.pool.grow(0, bytes, &mut self.node.target)
            }
            1 | 2 => self.pool.update_lvm_metadata(&mut self.node.target),
            3..18 => return self.edit(),
            _ => return self.write(),
        };

        assert!(result.is_ok() || self.node.has_failed(), "{result:?}");
        result.map(drop).map_err(|_| Interrupted::Maintenance)
    }

    fn round(&mut self) {
        self.node.fail_after(self.random.below(250));
        let interrupted = std::iter::repeat_with(|| self.step()).find_map(Result::err).unwrap();
        let has_lost_power;
        (self.pool, has_lost_power) = recover(&mut self.node, &mut self.random, Node::open);

        for object in self.model.0.values_mut().filter(|_| !has_lost_power) {
            for (_, older) in object.values.iter_mut() {
                older.clear();
            }
        }

        match interrupted {
            Interrupted::Edit(edit, before) if *self.pool.catalog() != *before => {
                self.model = self.model.after(&edit, self.pool.catalog());
            }
            Interrupted::Write(name, slot, value) => {
                self.model.0.get_mut(&name).unwrap().values[slot].1.push(value);
            }
            Interrupted::Edit(..) | Interrupted::Maintenance => {}
        }

        if self.mutation == Some(Mutation::ForgetGarbage) {
            self.pool.storage.thin_mut().forget_garbage();
        }

        while self.pool.reclaim().unwrap() {}

        assert_eq!(
            self.pool.storage.thin().stored_ids().unwrap(),
            self.pool.catalog().devices().collect(),
            "orphaned device"
        );

        self.check_exports();
        self.check_contents();
    }

    fn check_exports(&mut self) {
        for (name, volume) in &self.node.target.volumes {
            for (initiator, access) in &volume.initiators {
                let wwn =
                    self.devices.entry((initiator.clone(), access.lun)).or_insert_with(|| volume.wwn.clone());
                assert_eq!(*wwn, volume.wwn, "an old device of {initiator} reaches {name}");
                assert_eq!(access.is_read_only, name.contains('@'));
            }
        }

        let exported = self.node.target.volumes.iter().flat_map(|(name, volume)| {
            volume
                .initiators
                .keys()
                .map(move |initiator| (name, initiator.clone(), volume.device.geometry().size_bytes))
        });

        let mapped = self.model.0.iter().flat_map(|(name, object)| {
            object.hosts.iter().map(move |host| (name, format!("iqn.{host}"), object.size_bytes))
        });
        assert_eq!(Vec::from_iter(exported), Vec::from_iter(mapped), "wrong exports");
    }

    fn check_contents(&mut self) {
        let catalog = self.pool.catalog();
        let mut records = catalog.volumes.clone();

        for ((volume, name), snapshot) in &catalog.snapshots {
            let record = Volume {
                device: snapshot.device,
                size_bytes: snapshot.size_bytes,
                ..catalog.volumes[volume].clone()
            };
            records.insert(format!("{volume}@{name}"), record);
        }

        assert_eq!(Vec::from_iter(records.keys()), Vec::from_iter(self.model.0.keys()), "wrong objects");
        for ((name, record), object) in records.iter().zip(self.model.0.values_mut()) {
            assert_eq!(record.size_bytes, object.size_bytes);
            let device =
                self.node.handle(&*self.pool.storage.thin().device(record.device, record.size_bytes));

            for (offset, (latest, others)) in OFFSETS.into_iter().zip(&mut object.values) {
                let actual = device.read(offset, 4096).unwrap()[0];
                assert!(
                    actual == *latest || others.contains(&actual),
                    "lost write: {name} has {actual} at {offset}, not {latest}"
                );

                *latest = actual;
                *others = Vec::new();
            }
        }
    }
}

/// Crashes the node until `open` succeeds. Returns whether any of the crashes was a power failure.
fn recover(
    node: &mut Node,
    random: &mut SeededRandom,
    open: fn(&mut Node) -> PoolResult<OpenPool>,
) -> (OpenPool, bool) {
    let mut has_lost_power = false;
    loop {
        let loses_power = random.one_in(2);
        has_lost_power |= loses_power;
        node.crash(loses_power);
        node.fail_after(random.below(120));

        match open(node) {
            Ok(pool) => {
                node.fail_after(u64::MAX);
                return (pool, has_lost_power);
            }
            Err(error) => assert!(node.has_failed(), "cannot recover: {error}"),
        }
    }
}

fn run(seed: u64, mutation: Option<Mutation>) {
    let mut node = Node::new(seed, layout::DISK_BYTES_MIN);
    let mut random = SeededRandom::new(seed);
    let (pool, _) = recover(&mut node, &mut random, Node::create);
    node.disk.lower.lie_on_flush(mutation == Some(Mutation::SkipFlushes));

    let mut simulation =
        Simulation { node, pool, model: Model::default(), random, mutation, devices: BTreeMap::new() };
    for _ in 0..ROUNDS {
        simulation.round();
    }

    let Simulation { mut node, mut pool, .. } = simulation;
    for (volume, name) in pool.catalog().snapshots.clone().into_keys() {
        node.edit(
            &mut pool,
            &Edit::UnmapSnapshot(snapshot_name(&volume, &name), vec!["a".into(), "b".into()]),
        )
        .unwrap();
    }
    for name in ["v0", "v1", "v2"] {
        node.edit(&mut pool, &delete_volume(name)).unwrap();
    }

    node.target.now += pool_catalog::TRASH_SECONDS;
    while pool.work_in_background(node.target.now).unwrap() {}

    assert_eq!(pool.details().usage.used_bytes, 0, "leaked space");
}

#[test]
fn edits_are_atomic_and_writes_survive_a_crash_at_any_request() {
    world::each_seed(20, |seed| run(seed, None));
}

#[test]
fn each_mutation_is_detected() {
    for (mutation, expected) in [
        (Mutation::SkipFlushes, "cannot recover"),
        (Mutation::ForgetGarbage, "orphaned device"),
        (Mutation::AcknowledgeBeforeCommit, "lost write"),
        (Mutation::KeepOldExports, "wrong exports"),
    ] {
        let is_detected = |seed| {
            world::catch_panic(|| run(seed, Some(mutation))).is_err_and(|panic| panic.contains(expected))
        };
        assert!((0..300).any(is_detected), "{mutation:?}");
    }
}
