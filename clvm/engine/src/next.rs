//! Builds the next state of an active VG: new tables for its volumes. Existing objects are reused if they do not change.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use block::BlockDevice;
use clvm_map::copies::Image;
use clvm_map::{At, Kind, Part, Table, Volume};
use clvm_metadata::Uuid;
use clvm_snapshot::{Merging, Origin, Snapshot, Store};
use clvm_thin::Thin;

use crate::devices::Pv;
use crate::group::{Node, Parts, ThinDevice};
use crate::made::{Images, Merge, Seen, open_store, read_log};
use crate::pools::{InUse, PoolOf};
use crate::refused::Refused;
use crate::spec::{Leg, RaidOf, Spec, Spot, StoreOf, View, What};

/// The next state of an active VG, under construction.
pub(crate) struct Next<'a> {
    old: &'a Parts,
    pvs: &'a BTreeMap<Uuid, Pv>,
    pub parts: Parts,
    /// The existing volumes that get a new table, in dependency order, lowest first.
    pub pending: Vec<(Arc<Volume>, Table)>,
    /// The next table of each LV's base volume, by LV UUID.
    tables: HashMap<Uuid, Table>,
}

fn device(volume: &Arc<Volume>) -> Arc<dyn BlockDevice> {
    Arc::clone(volume) as Arc<dyn BlockDevice>
}

/// Returns the identity of a mirrored segment, without the sync state that changes at runtime. Returns `None` for other segments.
pub(crate) fn as_kept(what: &What) -> Option<What> {
    match what {
        What::Moving(_, [Spot::Missing, _] | [_, Spot::Missing]) => None,
        What::Moving(..) => Some(what.clone()),
        What::Raid(raid) => {
            let mut raid = RaidOf { is_synced: false, ..raid.clone() };
            raid.legs.iter_mut().flatten().for_each(|leg| leg.is_new = false);
            Some(What::Raid(raid))
        }
        _ => None,
    }
}

impl<'a> Next<'a> {
    /// Creates all new objects, without changing the active volumes yet. The volumes that get a new table must already be
    /// suspended.
    ///
    /// # Errors
    /// An LV cannot be set up as specified.
    pub fn make(specs: Vec<Spec>, old: &'a Parts, pvs: &'a BTreeMap<Uuid, Pv>) -> Result<Next<'a>, Refused> {
        let (parts, pending, tables) = (Parts::default(), Vec::new(), HashMap::new());
        let mut next = Next { old, pvs, parts, pending, tables };
        for spec in specs {
            let named = |e: Refused| Refused { words: format!("{}: {}", spec.name, e.words), ..e };
            next.base(&spec).map_err(named)?;
        }
        for at in 0..next.parts.nodes.len() {
            if !next.parts.nodes[at].is_plain() {
                next.view(at)?;
            }
        }
        Ok(next)
    }

    fn table(&self, parts: &[Part], read_only: bool) -> Result<Table, Refused> {
        let sizes = |device: &Arc<dyn BlockDevice>| {
            let is_it = |(volume, _): &&(Arc<Volume>, Table)| {
                std::ptr::addr_eq(Arc::as_ptr(volume), Arc::as_ptr(device))
            };
            let pending = self.pending.iter().find(is_it).map(|(_, table)| table.size_bytes());
            pending.unwrap_or_else(|| device.geometry().size_bytes)
        };
        Table::with_sizes(parts, read_only, &sizes).map_err(|e| Refused::new(e.to_string()))
    }

    /// Returns a volume with this table: `known` with a pending table change if it exists, or else a new volume.
    fn volume(&mut self, known: Option<&Arc<Volume>>, table: Table) -> Result<Arc<Volume>, Refused> {
        let Some(volume) = known else { return Ok(Volume::new(table)) };
        if !volume.table().is_same(&table) {
            volume.check(&table).map_err(|e| Refused::new(e.to_string()))?;
            self.pending.push((Arc::clone(volume), table));
        }
        Ok(Arc::clone(volume))
    }

    /// Builds the base volume, which maps an LV's segments.
    fn base(&mut self, spec: &Spec) -> Result<(), Refused> {
        let mut parts = Vec::with_capacity(spec.parts.len());
        let mut start = 0;
        for (bytes, what) in &spec.parts {
            parts.push(Part { bytes: *bytes, kind: self.kind(spec.uuid, (start, *bytes), what)? });
            start = bytes.saturating_add(start);
        }
        let old = self.old.node(spec.uuid);
        let is_plain = spec.view == View::Plain;
        let table = self.table(&parts, spec.read_only && is_plain)?;
        self.tables.insert(spec.uuid, table.clone());
        let known = match old {
            Some(node) if is_plain => Some(&node.outer),
            Some(node) if !node.is_plain() => Some(&node.base),
            _ => None,
        };
        let base = self.volume(known, table)?;
        // For snapshots and origins, `view` sets the outer volume later.
        let outer = if is_plain {
            Arc::clone(&base)
        } else {
            old.map_or_else(|| Arc::clone(&base), |old| Arc::clone(&old.outer))
        };
        self.parts.nodes.push(Node { spec: spec.clone(), base, outer });
        Ok(())
    }

    fn at(&self, spot: Spot) -> Result<Option<At>, Refused> {
        let away = |uuid: Uuid| Refused::new(format!("nothing is known of {uuid}"));
        Ok(match spot {
            Spot::Missing => None,
            Spot::Pv(uuid, offset) => {
                let pv = self.pvs.get(&uuid).ok_or_else(|| away(uuid))?;
                Some(At { device: Arc::clone(&pv.device), offset })
            }
            Spot::Lv(uuid, offset) => {
                let node = self.parts.node(uuid).ok_or_else(|| away(uuid))?;
                Some(At { device: device(&node.base), offset })
            }
        })
    }

    fn kind(&mut self, lv: Uuid, place: (u64, u64), what: &What) -> Result<Kind, Refused> {
        let linear = |at: Option<At>| at.map_or(Kind::Error, Kind::Linear);
        Ok(match what {
            What::Error => Kind::Error,
            What::Zero => Kind::Zero,
            What::Linear(spot) => linear(self.at(*spot)?),
            What::Striped(chunk_bytes, spots) => {
                let stripes =
                    spots.iter().map(|spot| self.at(*spot)).collect::<Result<Option<Vec<At>>, _>>()?;
                match stripes {
                    Some(stripes) => Kind::Striped { chunk_bytes: *chunk_bytes, stripes },
                    None => Kind::Error,
                }
            }
            What::Moving(_, [from, to]) => match (self.at(*from)?, self.at(*to)?) {
                (Some(from), Some(to)) => self.images(lv, place, what, Some([from, to]))?,
                // If the destination is missing, the data is still at the source.
                (from, _) => linear(from),
            },
            What::Raid(_) => self.images(lv, place, what, None)?,
            What::Pool(of) => {
                self.pool(lv, of)?;
                Kind::Error
            }
            What::Thin(pool, number) => Kind::Linear(self.thin(*pool, *number, place.1)?),
        })
    }

    /// Builds a mirrored image set, or reuses the existing one if it is unchanged.
    fn images(
        &mut self,
        lv: Uuid,
        place: (u64, u64),
        what: &What,
        ends: Option<[At; 2]>,
    ) -> Result<Kind, Refused> {
        let kept = as_kept(what).unwrap_or_else(|| what.clone());
        let pvs: Vec<Arc<dyn BlockDevice>> = ends.iter().flatten().map(|at| Arc::clone(&at.device)).collect();
        let known = self.old.images.iter().find(|images| images.is(lv, place, &kept, &pvs));
        let images = match (known, ends, what) {
            (Some(images), ..) => Arc::clone(images),
            (None, Some(ends), _) => Images::moving(lv, place, &kept, ends)?,
            (None, None, What::Raid(raid)) => self.raid(lv, place, (&kept, raid))?,
            _ => return Err(Refused::new("nothing is kept the same there")),
        };
        let at = At { device: Arc::clone(&images.device), offset: 0 };
        self.parts.images.push(images);
        Ok(Kind::Linear(at))
    }

    fn raid(
        &self,
        lv: Uuid,
        place: (u64, u64),
        (kept, raid): (&What, &RaidOf),
    ) -> Result<Arc<Images>, Refused> {
        let image = |(number, leg): (usize, &Option<Leg>)| -> Option<(Image, Vec<u8>)> {
            let leg = leg.as_ref()?;
            let (data, metadata) = (self.parts.node(leg.data)?, self.parts.node(leg.metadata)?);
            match read_log(self.tables.get(&leg.metadata)?) {
                Ok(said) => {
                    let (data, metadata) = (device(&data.base), device(&metadata.base));
                    Some((Image { data, metadata, is_new: leg.is_new }, said))
                }
                Err(e) => {
                    tracing::error!("image {number} of a raid1 is left out: {e}");
                    None
                }
            }
        };
        let all = raid.legs.iter().enumerate().map(image).map(Option::unzip);
        let (images, said): (Vec<_>, Vec<_>) = all.unzip();
        Images::raid(lv, place, (kept, raid), images, &said)
    }

    /// Opens the pool of an LV, or reuses the open one if it is unchanged.
    fn pool(&mut self, lv: Uuid, of: &PoolOf) -> Result<(), Refused> {
        let known = self.old.pools.iter().find(|pool| pool.lv == lv && pool.of == *of);
        let pool = match known {
            Some(pool) => Arc::clone(pool),
            None => {
                let missing = || Refused::new("a volume of the pool is missing");
                let volume = |uuid: Uuid| {
                    let base = Arc::clone(&self.parts.node(uuid).ok_or_else(missing)?.base);
                    let now = Volume::new(self.tables.get(&uuid).ok_or_else(missing)?.clone());
                    Ok::<_, Refused>((base, now))
                };
                let ((metadata, now), (data, data_now)) = (volume(of.metadata)?, volume(of.data)?);
                InUse::open(lv, of.clone(), [metadata, data], [now, data_now])?
            }
        };
        self.parts.pools.push(pool);
        Ok(())
    }

    fn thin(&mut self, of: Uuid, number: u32, bytes: u64) -> Result<At, Refused> {
        let pool = self.parts.pools.iter().find(|pool| pool.lv == of);
        let pool = pool.ok_or_else(|| Refused::new("its pool is missing"))?;
        let is_it = |thin: &&ThinDevice| {
            Arc::ptr_eq(&thin.pool, pool) && (thin.number, thin.bytes) == (number, bytes)
        };
        let thin = self.old.thins.iter().find(is_it).cloned().unwrap_or_else(|| ThinDevice {
            pool: Arc::clone(pool),
            number,
            bytes,
            device: pool.anchored(Arc::new(Thin::new(Arc::clone(&pool.pool), number, bytes))),
        });
        let device = Arc::clone(&thin.device);
        self.parts.thins.push(thin);
        Ok(At { device, offset: 0 })
    }

    /// Opens or reuses the snapshot store for an origin of `origin_bytes` bytes.
    fn store(&mut self, of: StoreOf, origin_bytes: u64) -> Result<Arc<Store>, Refused> {
        if let Some((_, store)) = self.parts.stores.iter().find(|(lv, _)| *lv == of.lv) {
            return Ok(Arc::clone(store));
        }
        let missing = || Refused::new("the store of a snapshot is missing");
        let node = self.parts.node(of.lv).ok_or_else(missing)?;
        let table = self.tables.get(&of.lv).ok_or_else(missing)?;
        let store = match self.old.stores.iter().find(|(lv, _)| *lv == of.lv) {
            Some((_, store)) => {
                // The store may have filled further since the command checked it.
                let held = store.figures().used_bytes;
                if held > table.size_bytes() && table.size_bytes() < node.base.table().size_bytes() {
                    let words = format!(
                        "snapshot {} holds {held} bytes, and would have {}",
                        node.spec.name,
                        table.size_bytes()
                    );
                    return Err(Refused::new(words));
                }
                Arc::clone(store)
            }
            None => open_store(device(&node.base), table, (origin_bytes, of))?,
        };
        self.parts.stores.push((of.lv, Arc::clone(&store)));
        Ok(store)
    }

    /// Builds the user-visible device of an origin or a snapshot.
    fn view(&mut self, at: usize) -> Result<(), Refused> {
        let node = self.parts.nodes[at].clone();
        let (lv, view) = (node.spec.uuid, node.spec.view.clone());
        let named = |e: Refused| Refused { words: format!("{}: {}", node.spec.name, e.words), ..e };
        let (on, stores) = match &view {
            View::Plain => return Ok(()),
            View::Origin(stays, goes) => {
                let bytes = node.spec.bytes();
                let stores = stays.iter().chain(goes).map(|of| self.store(*of, bytes));
                (device(&node.base), stores.collect::<Result<Vec<_>, _>>().map_err(named)?)
            }
            View::Snapshot(origin, of) => {
                let origin =
                    self.parts.node(*origin).ok_or_else(|| named(Refused::new("its origin is missing")))?;
                let (bytes, on) = (origin.spec.bytes(), device(&origin.base));
                (on, vec![self.store(*of, bytes).map_err(named)?])
            }
        };
        let known = self.old.seen.iter().find(|seen| seen.is(lv, &view, &on, &stores)).cloned();
        let seen = match known {
            Some(seen) => seen,
            None => {
                let (device, merge) = see(&view, &on, &stores).map_err(named)?;
                Seen { lv, view, on, stores, device, merge }
            }
        };
        let bytes = match seen.view {
            // An origin grows with its segments, whose table may still be pending.
            View::Origin(..) => node.spec.bytes(),
            _ => seen.device.geometry().size_bytes,
        };
        let part = Part { bytes, kind: Kind::Linear(At { device: Arc::clone(&seen.device), offset: 0 }) };
        let table = Table::with_sizes(&[part], node.spec.read_only, &|_| bytes);
        let table = table.map_err(|e| named(Refused::new(e.to_string())))?;
        let old = self.old.node(lv).map(|node| &node.outer);
        self.parts.nodes[at].outer = self.volume(old, table)?;
        self.parts.seen.push(seen);
        Ok(())
    }
}

/// A user-visible device, and the merge in progress on it.
type Shown = (Arc<dyn BlockDevice>, Option<Arc<Merge>>);

fn see(view: &View, on: &Arc<dyn BlockDevice>, stores: &[Arc<Store>]) -> Result<Shown, Refused> {
    Ok(match (view, stores) {
        (View::Snapshot(..), [store]) => (Arc::new(Snapshot::new(Arc::clone(on), Arc::clone(store))), None),
        (View::Origin(_, Some(of)), [stays @ .., goes]) => {
            let origin = Arc::new(Origin::new(Arc::clone(on), stays.to_vec()));
            let merging = Merging::new(origin, Arc::clone(goes));
            let merging = merging.map_err(|e| Refused::new(format!("the snapshot cannot be merged: {e}")))?;
            let merge = Merge::new(of.lv, Arc::new(merging));
            (Arc::clone(&merge.merging) as Arc<dyn BlockDevice>, Some(merge))
        }
        _ => (Arc::new(Origin::new(Arc::clone(on), stores.to_vec())), None),
    })
}
