//! A move between two pools, with writes between its steps and power failures at any request.

use std::cell::Cell;
use std::time::Duration;

use base::Mono;
use pool_api::mirror::mover::{MovePools, Mover, Side};
use pool_api::mirror::{Endpoint, LocalEndpoint};
use pool_catalog::api::typed::Reply;
use pool_catalog::api::{Caller, Credential, Query};
use pool_catalog::moves::{MoveEdit, MoveStatus};
use pool_catalog::stream::{TransferScope, TransferSession};

use super::*;

const CHUNKS: u64 = 32;
const TICKET: u64 = 7;

struct Pools {
    sides: [RefCell<(Node, OpenPool)>; 2],
    random: RefCell<SeededRandom>,
    /// The first byte of each chunk.
    model: RefCell<[u8; CHUNKS as usize]>,
    has_writer: Cell<bool>,
}

fn step(step: MoveEdit) -> Edit {
    Edit::Move("db".into(), TICKET, step)
}

fn contents(node: &Node, name: &str) -> [u8; CHUNKS as usize] {
    std::array::from_fn(|chunk| node.volume(name).read(chunk as u64 * CHUNK, 4096).unwrap()[0])
}

/// The request stays at the volume's gate if that is closed.
fn is_paused(node: &Node) -> bool {
    let volume = node.volume("db");
    let read = volume.start(Request::read(0, Bufs::from_iter([Buf::zeroed(4096)])));

    (0..100).for_each(|_| volume.pause());
    read.0.take().is_none()
}

impl Pools {
    fn new(seed: u64) -> Pools {
        let sides = [seed, seed + 100].map(|seed| {
            let mut node = Node { has_label: true, ..Node::new(seed, 64 << 20) };
            let pool = node.create().unwrap();
            RefCell::new((node, pool))
        });
        let pools = Pools {
            sides,
            random: SeededRandom::new(seed).into(),
            model: RefCell::default(),
            has_writer: true.into(),
        };

        pools.edit(Side::Source, new_volume("db", CHUNKS * CHUNK)).unwrap();
        (0..20).for_each(|_| pools.write());
        pools
    }

    fn start(&self) {
        let key = pool_catalog::mirrors::new_key(&mut SeededRandom::new(0));

        self.edit(Side::Source, step(MoveEdit::Start("other".into(), key))).unwrap();
    }

    /// Writes through each path that accepts it, as a host with multipath may. A power failure never interrupts that.
    fn write(&self) {
        let mut random = self.random.borrow_mut();
        let (chunk, value) = (random.below(CHUNKS), 1 + random.below(255) as u8);
        let mut writers = 0;

        for side in &self.sides {
            let (node, pool) = &*side.borrow();
            if !node.target.volumes.contains_key("db") || node.has_failed() || pool.check().is_err() {
                continue;
            }

            let budget = node.disk.budget.swap(i64::MAX, Ordering::Relaxed);
            let volume = node.volume("db");
            if !is_paused(node)
                && volume.write(chunk * CHUNK, &[value; 4096]).and_then(|()| volume.flush()).is_ok()
            {
                self.model.borrow_mut()[chunk as usize] = value;
                writers += 1;
            }
            node.disk.budget.store(budget, Ordering::Relaxed);
        }

        assert!(writers <= 1, "both pools accept writes");
    }

    fn with<T>(
        &self,
        side: Side,
        work: impl FnOnce(&mut Node, &mut OpenPool) -> PoolResult<T>,
    ) -> PoolResult<T> {
        if self.has_writer.get() {
            self.write();
        }

        let (node, pool) = &mut *self.sides[side as usize].borrow_mut();
        node.target.now += 1;
        let result = pool.check().and_then(|()| work(node, pool));

        // The reply may be lost too.
        if node.has_failed() { Err(ErrorKind::Unavailable.error("the node is down")) } else { result }
    }

    /// Returns whether the source still has a record.
    fn attempt(&self) -> PoolResult<bool> {
        let Some(record) = self.sides[0].borrow().1.catalog().moves.get("db").cloned() else {
            return Ok(false);
        };

        Mover { pools: self, pool: "tank", volume: "db", record: &record }.run().map(|()| true)
    }
}

impl MovePools for Pools {
    fn status(&self, side: Side, volume: &str) -> PoolResult<MoveStatus> {
        self.with(side, |node, pool| {
            let query = Query::MoveStatus(volume.into());
            let caller =
                Caller { name: "test".into(), credential: Credential::Role(pool_catalog::Role::Admin) };
            let grant = pool.catalog().authorize(&caller, &query.clone().into(), 0)?;
            let Reply::MoveStatus(status) = pool.query(&query, &grant, &node.target)? else { panic!() };

            Ok(status)
        })
    }

    fn edit(&self, side: Side, edit: Edit) -> PoolResult<bool> {
        self.with(side, |node, pool| node.edit(pool, &edit))
    }

    fn check(&self, edit: Edit) -> PoolResult {
        self.with(Side::Destination, |node, pool| pool.plan(&edit, &mut node.target).map(drop))
    }

    fn open(&self, side: Side, scope: TransferScope) -> PoolResult<Box<dyn Endpoint + '_>> {
        let mut session = TransferSession::from(scope);

        Ok(Box::new(LocalEndpoint::new(move |request| {
            self.with(side, |node, pool| pool.transfer(&mut session, request, &mut node.target))
        })))
    }

    fn is_remote(&self) -> bool {
        false
    }

    fn now(&self) -> Mono {
        Mono::ZERO
    }

    fn sleep(&self, _: Duration) {}

    fn progress(&self, _: u64, _: u64) {}
}

#[test]
fn volume_arrives_with_its_snapshots_and_every_write_through_power_failures() {
    world::each_seed(10, |seed| {
        let pools = Pools::new(seed);
        pools.has_writer.set(false);
        pools.edit(Side::Source, new_snapshot("db", "monday")).unwrap();
        let monday = *pools.model.borrow();
        assert!(monday.iter().any(|value| *value > 0));
        let wwn = pools.sides[0].borrow().0.target.volumes["db"].wwn.clone();

        pools.has_writer.set(true);
        pools.start();
        for round in 1.. {
            let victim = pools.random.borrow_mut().below(2) as usize;
            let budget = pools.random.borrow_mut().below(40 * round);
            pools.sides[victim].borrow().0.fail_after(budget);

            let result = pools.attempt();
            assert!(
                result.as_ref().err().is_none_or(|error| error.kind == ErrorKind::Unavailable),
                "{result:?}"
            );
            assert!(round < 100, "{result:?}");

            let (node, pool) = &mut *pools.sides[victim].borrow_mut();
            node.crash(round % 2 == 0);
            *pool = node.open().unwrap();
            if result == Ok(false) {
                break;
            }
        }

        let (source, left) = &mut *pools.sides[0].borrow_mut();
        while left.reclaim().unwrap() {}
        assert!(source.target.volumes.is_empty() && left.details().usage.used_bytes == 0);

        let (node, pool) = &mut *pools.sides[1].borrow_mut();
        node.edit(
            pool,
            &Edit::MapSnapshot(snapshot_name("db", "monday"), vec!["b".into()], Default::default()),
        )
        .unwrap();
        assert_eq!([contents(node, "db"), contents(node, "db@monday")], [*pools.model.borrow(), monday]);
        assert_eq!((pool.catalog().snapshots.len(), pool.catalog().moves.len()), (1, 0));
        assert_eq!(node.target.volumes["db"].identity.as_ref().unwrap().wwn, wwn);
    });
}

#[test]
fn volume_that_was_written_after_its_pause_is_not_released() {
    let pools = Pools::new(2);
    pools.start();
    pools.edit(Side::Source, step(MoveEdit::Seal)).unwrap();
    assert!(is_paused(&pools.sides[0].borrow().0));

    let tick = |node: &mut Node, pool: &mut OpenPool| {
        node.target.now += 20;
        pool.tick(&mut node.target)
    };
    pools.with(Side::Source, tick).unwrap();

    assert_eq!(pools.edit(Side::Source, step(MoveEdit::Release)).unwrap_err().kind, ErrorKind::Unavailable);
    assert_eq!(pools.edit(Side::Source, delete_volume("db")).unwrap_err().kind, ErrorKind::InUse);
    assert_eq!(pools.attempt(), Ok(true));
    assert_eq!(contents(&pools.sides[1].borrow().0, "db"), *pools.model.borrow());
}

#[test]
fn released_volume_returns_with_its_mappings_only_if_it_was_never_served_elsewhere() {
    for (edit, is_mapped) in [(MoveEdit::TakeBack, true), (MoveEdit::ForceBack, false)] {
        let pools = Pools::new(2);
        pools.start();
        for earlier in [MoveEdit::Seal, MoveEdit::Release] {
            pools.edit(Side::Source, step(earlier)).unwrap();
        }

        assert_eq!(pools.edit(Side::Source, step(MoveEdit::Cancel)).unwrap_err().kind, ErrorKind::InUse);
        pools.edit(Side::Source, step(edit)).unwrap();
        assert_eq!(pools.sides[0].borrow().0.target.volumes.contains_key("db"), is_mapped);

        pools.edit(Side::Source, Edit::Map("db".into(), vec!["a".into()], Default::default())).unwrap();
        let (node, pool) = &*pools.sides[0].borrow();
        assert_eq!((contents(node, "db"), pool.catalog().snapshots.len()), (*pools.model.borrow(), 0));
    }
}
