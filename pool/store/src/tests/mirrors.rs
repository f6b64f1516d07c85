//! A seeded simulation of two sites with a mirror of two volumes. Hosts write during transfers, messages are lost, and either site
//! crashes at any disk request, also during promotions and failbacks.
//!
//! - `CompleteCopy`: a receiver's volumes are what the sender's were when it took that copy.
//! - `Incremental`: only the first stream lacks a base.
//! - `CompleteJoin`: a third volume, which joins at any time, reaches the second site.
//! - `LosslessFailback`: when the first site is the source again, it has every write, and the second site accepts none.

use pool_api::mirror::{LocalEndpoint, Verification, replicate};
use pool_catalog::api::{MapOptions, SyncMode};
use pool_catalog::mirrors::{IncomingSettings, Mirror, MirrorEdit, MirrorRole, OutgoingSettings, new_key};
use pool_catalog::stream::{
    Batch, Completion as StreamCompletion, StreamHeader, TransferReply, TransferRequest, TransferScope,
    TransferSession,
};
use world::RandomExt;

use super::*;

const VOLUMES: [&str; 2] = ["db", "log"];
/// The volume that joins the mirror.
const JOINING: &str = "joining";
const VOLUME_BYTES: u64 = 1 << 20;
/// The part of each volume that hosts use.
const USED_BYTES: u64 = 3 * CHUNK;

/// Bugs that are injected between the sites.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mutation {
    /// Discarded ranges are not sent.
    DropZeroes,
    /// The sender deletes its base before the receiver has committed.
    ConfirmEarly,
    /// A failback ends while the promoted copy is writable.
    FinishEarly,
}

fn key() -> pool_catalog::Secret {
    new_key(&mut SeededRandom::new(1))
}

fn session() -> TransferSession {
    TransferScope::Mirror("m".into(), key()).into()
}

fn outgoing() -> OutgoingSettings {
    OutgoingSettings {
        url: "plinth://b/tank".parse().unwrap(),
        every_seconds: 60,
        max_age_seconds: None,
        bytes_per_second: 0,
    }
}

struct Site {
    node: Node,
    pool: OpenPool,
}

impl Site {
    fn new(seed: u64) -> Site {
        let mut node = Node::new(seed, 64 << 20);
        // A mirror needs both pools encrypted, or neither.
        node.target.key = None;
        Site { pool: node.create().unwrap(), node }
    }

    fn edit(&mut self, edit: &Edit) -> PoolResult<bool> {
        self.node.edit(&mut self.pool, edit)
    }

    fn edit_mirror(&mut self, edit: MirrorEdit) {
        self.edit(&Edit::Mirror("m".into(), edit)).unwrap();
    }

    fn transfer(
        &mut self,
        session: &mut TransferSession,
        request: TransferRequest,
    ) -> PoolResult<TransferReply> {
        self.pool.transfer(session, request, &mut self.node.target)
    }

    fn mirror(&self) -> &Mirror {
        &self.pool.catalog().mirrors["m"]
    }

    fn set_mapped(&mut self, is_mapped: bool) -> PoolResult {
        VOLUMES.iter().try_for_each(|name| {
            let name = name.to_string();
            let hosts = vec!["a".into()];
            self.edit(&if is_mapped {
                Edit::Map(name, hosts, MapOptions::default())
            } else {
                Edit::Unmap(name, hosts)
            })
            .map(drop)
        })
    }

    fn checksum(&self, name: &str) -> u32 {
        let device = self.pool.storage.thin().device(self.pool.catalog().volumes[name].device, VOLUME_BYTES);
        crc32c::crc32c(&self.node.handle(&*device).read(0, USED_BYTES as usize).unwrap())
    }

    fn contents(&self) -> [u32; 2] {
        VOLUMES.map(|name| self.checksum(name))
    }

    /// Adds a volume with data to the mirror, unless it has that volume or is failing back.
    fn join(&mut self) {
        if self.mirror().role != MirrorRole::Source || self.mirror().volumes.contains(JOINING) {
            return;
        }

        self.edit(&new_volume(JOINING, VOLUME_BYTES)).unwrap();
        self.node.volume(JOINING).write(0, &[7; 8192]).unwrap();
        self.pool.flush().unwrap();
        self.edit(&Edit::Unmap(JOINING.into(), vec!["a".into()])).unwrap();

        let volumes = VOLUMES.into_iter().chain([JOINING]).map(str::to_owned).collect();
        self.edit_mirror(MirrorEdit::Create(key(), outgoing(), volumes));
    }

    fn write_randomly(&self, random: &mut SeededRandom) {
        for volume in self.node.target.volumes.keys().map(|name| self.node.volume(name)) {
            let offset = random.below(USED_BYTES / 4096 - 1) * 4096;
            match random.below(4) {
                0 => volume.zero(offset / CHUNK * CHUNK, CHUNK).unwrap(),
                _ => volume.write(offset, &[random.below(4) as u8; 8192]).unwrap(),
            }
        }
    }
}

struct Simulation {
    sites: [Site; 2],
    random: SeededRandom,
    mutation: Option<Mutation>,
    has_faults: bool,
    /// The contents of each copy.
    copies: BTreeMap<String, [u32; 2]>,
    sent_bytes: u64,
}

impl Simulation {
    fn new(seed: u64, mutation: Option<Mutation>) -> Simulation {
        let [mut first, mut second] = [seed, !seed].map(Site::new);
        for name in VOLUMES.iter() {
            _ = first.edit(&new_volume(name, VOLUME_BYTES)).unwrap();
        }

        first.edit_mirror(MirrorEdit::Create(key(), outgoing(), VOLUMES.map(str::to_owned).into()));
        let settings = IncomingSettings {
            listen: "[::]:5408".parse().unwrap(),
            prefix: String::new(),
            keep: 2,
            keep_every_seconds: 100,
        };

        second.edit_mirror(MirrorEdit::Accept(key(), settings));
        Simulation {
            sites: [first, second],
            random: SeededRandom::new(seed),
            mutation,
            has_faults: false,
            copies: BTreeMap::new(),
            sent_bytes: 0,
        }
    }

    /// Delivers a request, with faults before, during and after it.
    fn deliver(
        &mut self,
        to: usize,
        session: &mut TransferSession,
        mut request: TransferRequest,
    ) -> PoolResult<TransferReply> {
        let site = &mut self.sites[to];
        let fault = if self.has_faults { self.random.below(36) } else { u64::MAX };

        if self.has_faults {
            site.node.target.now += self.random.below(8);
            if site.mirror().role == MirrorRole::HandingBack
                && matches!(request, TransferRequest::Read)
                && self.random.one_in(4)
            {
                for edit in [MirrorEdit::Promote, MirrorEdit::Delete] {
                    assert!(site.edit(&Edit::Mirror("m".into(), edit)).is_err());
                }

                site.edit_mirror(MirrorEdit::ForcePromote);
                site.set_mapped(true).unwrap();
            }

            site.write_randomly(&mut self.random);
        }

        match (&mut request, self.mutation) {
            (TransferRequest::Write(batch), Some(Mutation::DropZeroes)) => {
                batch.extents.retain(|extent| !extent.is_zero);
            }
            (TransferRequest::Commit(completion), Some(Mutation::FinishEarly)) => completion.is_final = true,
            (TransferRequest::Seek(_), Some(Mutation::ConfirmEarly)) => {
                drop(site.transfer(&mut session.clone(), TransferRequest::Confirm));
            }
            (TransferRequest::Write(batch), _) => {
                self.sent_bytes += batch.extents.iter().map(|extent| extent.len).sum::<u64>();
            }
            (TransferRequest::Begin(header), _) => {
                assert!(site.mirror().volumes.is_empty() || header.volumes[0].base.is_some(), "Incremental");
            }
            _ => {}
        }

        let contents = matches!(request, TransferRequest::Offer { .. }).then(|| site.contents());
        site.node.fail_after(if fault < 2 { self.random.below(60) } else { u64::MAX });

        let reply = site.transfer(session, request);
        if fault < 2 {
            site.node.crash(fault == 0);
            site.pool = site.node.open().unwrap();
        }

        if let Some((copy, contents)) = site.mirror().pending.as_ref().zip(contents) {
            self.copies.entry(copy.name.clone()).or_insert(contents);
        }

        if fault == 2 { Err(ErrorKind::Unavailable.error("the reply was lost")) } else { reply }
    }

    fn replicate(&mut self) -> PoolResult<bool> {
        self.replicate_with(Verification::None)
    }

    fn replicate_with(&mut self, verification: Verification) -> PoolResult<bool> {
        let from = usize::from(self.sites[0].mirror().role.is_receiving());
        let base = self.sites[0].mirror().base.clone();
        let restarts = self.has_faults && self.random.one_in(4);
        let mode = if restarts { SyncMode::Restart } else { [SyncMode::Resume, SyncMode::HandOver][from] };
        let shared = &RefCell::new(&mut *self);

        let [mut sender, mut receiver] = [from, 1 - from].map(|site| {
            let mut session = session();
            LocalEndpoint::new(move |request| shared.borrow_mut().deliver(site, &mut session, request))
        });

        let result = replicate(&mut sender, &mut receiver, mode, verification, |_, _| ());
        let [first, second] = &mut self.sites;
        let has_received = from == 1 && first.mirror().base != base;
        for site in [has_received.then_some(&*first), second.mirror().role.is_receiving().then_some(second)]
            .into_iter()
            .flatten()
        {
            assert!(
                site.mirror().copies().last().is_none_or(|copy| self.copies[&copy.name] == site.contents()),
                "CompleteCopy"
            );
        }

        if from == 1 && first.mirror().role == MirrorRole::Source {
            assert!(
                first.contents() == second.contents() && second.mirror().role.is_receiving(),
                "LosslessFailback"
            );
            assert_eq!(second.set_mapped(true).unwrap_err().kind, ErrorKind::InUse);

            first.set_mapped(true).unwrap();
        }

        result
    }

    /// Takes the administrators' next step in a failover and failback.
    fn administer(&mut self) {
        let [first, second] = &mut self.sites;
        match (first.mirror().role, second.mirror().role) {
            (MirrorRole::Source, MirrorRole::Promoted) => {
                first.set_mapped(false).unwrap();
                first.edit_mirror(MirrorEdit::FailBack(key(), outgoing()));
            }
            (_, MirrorRole::Promoted) => second.set_mapped(false).unwrap(),
            _ if self.has_faults && second.mirror().base.is_some() => {
                second.edit_mirror(MirrorEdit::ForcePromote);
                second.set_mapped(true).unwrap();
            }
            _ => {}
        }
    }

    fn run(mut self) {
        self.has_faults = true;
        for _ in 0..14 {
            if self.random.one_in(6) {
                self.sites[0].join();
            }
            if self.random.one_in(3) { self.administer() } else { drop(self.replicate()) }
        }

        self.has_faults = false;
        for _ in 0..2 {
            self.administer();
        }

        for _ in 0..3 {
            _ = self.replicate().unwrap();
        }

        assert_eq!(self.sites[0].contents(), self.sites[1].contents());
        if self.sites[0].mirror().volumes.contains(JOINING) {
            assert!(self.sites[0].checksum(JOINING) == self.sites[1].checksum(JOINING), "CompleteJoin");
        }

        for Site { pool, .. } in &mut self.sites {
            while pool.reclaim().unwrap() {}

            assert!(
                pool.catalog().streams.is_empty()
                    && pool
                        .catalog()
                        .received_ids
                        .keys()
                        .all(|key| pool.catalog().snapshots.contains_key(key))
            );
            assert_eq!(pool.storage.thin().stored_ids().unwrap(), pool.catalog().devices().collect());
        }
    }
}

#[test]
fn mirror_survives_crashes_promotions_and_failbacks() {
    world::each_seed(12, |seed| Simulation::new(seed, None).run());
}

#[test]
fn each_mirror_mutation_breaks_its_invariant() {
    for (mutation, invariant) in [
        (Mutation::DropZeroes, "CompleteCopy"),
        (Mutation::ConfirmEarly, "Incremental"),
        (Mutation::FinishEarly, "LosslessFailback"),
    ] {
        let fails = |seed| {
            world::seeds::catch_panic(|| Simulation::new(seed, Some(mutation)).run())
                .is_err_and(|reason| reason == invariant)
        };
        assert!((0..30).any(fails), "{mutation:?} does not break {invariant}");
    }
}

#[test]
fn only_changed_blocks_are_sent_from_a_tree_with_many_leaves() {
    let mut own = Simulation::new(0, None);
    let update = pool_catalog::api::VolumeUpdate { size_bytes: Some(1 << 40), ..Default::default() };
    own.sites[0].edit(&Edit::UpdateVolume("db".into(), update)).unwrap();

    let write = |own: &Simulation, chunk: u64, value| {
        own.sites[0].node.volume("db").write(chunk * CHUNK, &[value; 4096]).unwrap();
    };

    for chunk in 0..500 {
        write(&own, chunk << 10, 1);
    }

    own.replicate().unwrap();
    assert_eq!(std::mem::take(&mut own.sent_bytes), 500 * CHUNK);

    for (chunk, value) in [(0, 2), (499 << 10, 2), (498 << 10, 1), ((1 << 24) - 1, 2)] {
        write(&own, chunk, value);
    }

    own.replicate().unwrap();
    assert_eq!(own.sent_bytes, 2 * 4096 + CHUNK);
}

#[test]
fn failback_invalidates_the_devices_of_hosts_that_were_cut_off() {
    for is_cut_off in [false, true] {
        let mut own = Simulation::new(0, None);
        own.sites[0].set_mapped(true).unwrap();
        own.replicate().unwrap();

        own.sites[1].edit_mirror(MirrorEdit::ForcePromote);
        own.sites[1].set_mapped(true).unwrap();
        own.administer();
        own.sites[0].node.target.holders = vec![is_cut_off.then_some("iqn.a"); 2].into();
        own.replicate().unwrap();

        let binding = own.sites[0].pool.catalog().bindings["iqn.a"][&1];
        assert_eq!(binding.volume.is_none(), is_cut_off);
    }
}

#[test]
fn joining_volume_alone_is_sent_whole() {
    let mut own = Simulation::new(0, None);
    own.sites[0].node.volume("db").write(0, &[1; 4096]).unwrap();
    own.replicate().unwrap();

    own.sent_bytes = 0;
    own.sites[0].join();
    own.replicate().unwrap();
    assert_eq!(own.sent_bytes, CHUNK);
    assert_eq!(own.sites[0].checksum(JOINING), own.sites[1].checksum(JOINING));
}

#[test]
fn failback_keeps_a_joining_volume_that_never_reached_the_other_site() {
    let mut own = Simulation::new(0, None);
    own.replicate().unwrap();
    own.sites[0].join();
    let contents = own.sites[0].checksum(JOINING);

    own.sites[1].edit_mirror(MirrorEdit::Promote);
    own.administer();
    for _ in 0..2 {
        own.replicate().unwrap();
    }

    assert_eq!(own.sites[0].mirror().role, MirrorRole::Source);
    assert_eq!(own.sites.each_ref().map(|site| site.checksum(JOINING)), [contents; 2]);
}

#[test]
fn joining_volume_cannot_replace_one_of_the_destination() {
    let mut own = Simulation::new(0, None);
    own.replicate().unwrap();

    let check = TransferRequest::CheckNewVolumes(vec![JOINING.into()]);
    own.sites[1].transfer(&mut session(), check.clone()).unwrap();
    own.sites[1].edit(&new_volume(JOINING, VOLUME_BYTES)).unwrap();
    assert_eq!(own.sites[1].transfer(&mut session(), check).unwrap_err().kind, ErrorKind::Exists);

    own.sites[0].join();
    assert_eq!(own.replicate().unwrap_err().kind, ErrorKind::Exists);
}

#[test]
fn chained_mirror_reports_the_age_of_the_received_copy() {
    let mut own = Simulation::new(0, None);
    own.replicate().unwrap();

    let middle = &mut own.sites[1];
    middle.node.target.now += 1000;
    middle
        .edit(&Edit::Mirror("next".into(), MirrorEdit::Create(key(), outgoing(), vec!["db".into()])))
        .unwrap();

    let offer = TransferRequest::Offer { copies: Vec::new(), hands_over: false };
    let reply = middle.transfer(&mut TransferScope::Mirror("next".into(), key()).into(), offer).unwrap();
    assert!(
        matches!(reply, TransferReply::Offer { header, .. } if header.taken + 1000 == middle.node.target.now)
    );
}

#[test]
fn the_key_cannot_shorten_the_history_or_reach_other_volumes() {
    let mut own = Simulation::new(0, None);
    own.replicate().unwrap();

    let first = own.sites[1].mirror().history.clone();
    own.sites[0].node.target.now += 1_000_000;

    for _ in 0..4 {
        _ = own.replicate().unwrap();
    }

    let [source, destination] = &mut own.sites;
    let offer = TransferRequest::Offer {
        copies: destination.mirror().copies().map(|copy| copy.name.clone()).collect(),
        hands_over: false,
    };
    let TransferReply::Offer { header, .. } = source.transfer(&mut session(), offer.clone()).unwrap() else {
        panic!("expected an offer")
    };

    destination.edit(&new_volume("other", VOLUME_BYTES)).unwrap();
    let changes: [&dyn Fn(&mut StreamHeader); 5] = [
        &|header| header.snapshot.clone_from(&first[0].name),
        &|header| header.volumes[0].name = "other".into(),
        &|header| header.volumes.iter_mut().for_each(|volume| volume.base = None),
        &|header| header.volumes[0].size_bytes = u64::MAX,
        &|header| header.block_bytes = 4096,
    ];

    let own_session = &mut session();
    for change in changes {
        let mut forged = header.clone();
        change(&mut forged);
        destination.transfer(own_session, TransferRequest::Begin(forged)).unwrap_err();
    }

    destination.transfer(own_session, TransferRequest::Begin(header)).unwrap();
    let skipping = TransferRequest::Write(Batch::new(CHUNK, VOLUME_BYTES, Vec::new(), &[]));
    for request in
        [offer, skipping, TransferRequest::Commit(StreamCompletion::default()), TransferRequest::Confirm]
    {
        destination.transfer(own_session, request).unwrap_err();
    }

    assert_eq!((&destination.mirror().history, destination.pool.catalog().snapshots.len()), (&first, 4));
    for _ in 0..2 {
        own.sites[1].node.target.now += 100;
        own.replicate().unwrap();
    }

    assert!(own.sites[1].pool.catalog().snapshot("db", &first[0].name).is_err());
}

/// The address of the first chunk of the volume db.
fn first_chunk(site: &Site) -> u64 {
    let device = site.pool.catalog().volumes["db"].device;
    let data = site.pool.storage.thin().delta(device, None, 0).unwrap().blocks[&0][0].unwrap();

    site.pool.storage.thin().disk_ranges(data, 1).next().unwrap().start
}

#[test]
fn transfer_replaces_damaged_parts_of_the_copy() {
    for is_known in [true, false] {
        let mut own = Simulation::new(0, None);
        own.sites[0].node.volume("db").write(0, &[7; 8192]).unwrap();
        own.replicate().unwrap();

        let copy = &mut own.sites[1];
        let block = first_chunk(copy)..first_chunk(copy) + 4096;
        copy.node.handle(&*copy.node.disk).write(block.start, &[0xbb; 4096]).unwrap();
        if is_known {
            copy.pool.handle_damage(&[block], &mut copy.node.target).unwrap();
        }
        assert_ne!(own.sites[0].contents(), own.sites[1].contents());

        own.replicate_with(if is_known { Verification::None } else { Verification::Required }).unwrap();
        assert_eq!(own.sites[0].contents(), own.sites[1].contents());
    }
}

#[test]
fn scattered_changes_are_read_and_written_concurrently() {
    let mut own = Simulation::new(0, None);
    let change = |site: &Site, byte| {
        for chunk in [0, 2, 1] {
            site.node.volume("db").write(chunk * CHUNK, &[byte; 4096]).unwrap();
            site.node.volume("db").write(chunk * CHUNK + 8192, &[byte; 4096]).unwrap();
        }
    };
    change(&own.sites[0], 1);
    own.replicate().unwrap();
    change(&own.sites[0], 2);

    let [source, destination] = &mut own.sites;
    let round_trips = std::cell::Cell::new([0; 2]);
    let counted = |site: &mut Site, session: &mut TransferSession, request: TransferRequest| {
        let is_write = matches!(&request, TransferRequest::Write(batch) if !batch.extents.is_empty());
        let before = ROUND_TRIPS.get();
        let reply = site.transfer(session, request);

        let count = ROUND_TRIPS.get() - before;
        match &reply {
            Ok(TransferReply::Batch(batch)) if !batch.extents.is_empty() => {
                assert_eq!(batch.extents.len(), 6);
                round_trips.update(|[_, writes]| [count, writes]);
            }
            _ if is_write => round_trips.update(|[reads, _]| [reads, count]),
            _ => {}
        }
        reply
    };

    let [mut sending, mut receiving] = [session(), session()];
    let mut from = LocalEndpoint::new(|request| counted(source, &mut sending, request));
    let mut to = LocalEndpoint::new(|request| counted(destination, &mut receiving, request));
    replicate(&mut from, &mut to, SyncMode::Resume, Verification::None, |_, _| {}).unwrap();

    // The receiver reads back what it has written.
    assert_eq!(round_trips.get(), [1, 2]);
    assert_eq!(source.contents(), destination.contents());
}

#[test]
fn leaving_volume_keeps_its_retained_copy_and_the_others_stay_incremental() {
    let mut own = Simulation::new(0, None);
    own.sites[0].node.volume("db").write(0, &[1; 4096]).unwrap();
    own.sites[0].join();
    own.replicate().unwrap();
    let contents = own.sites[1].checksum(JOINING);
    let remove = |volumes: &[&str]| MirrorEdit::Remove(volumes.iter().map(|name| name.to_string()).collect());

    let all = Edit::Mirror("m".into(), remove(&["db", "log", JOINING]));
    assert_eq!(own.sites[0].edit(&all).unwrap_err().kind, ErrorKind::Refused);
    assert_eq!(
        own.sites[1].edit(&Edit::Mirror("m".into(), remove(&[JOINING]))).unwrap_err().kind,
        ErrorKind::Refused
    );

    own.sites[0].edit_mirror(remove(&[JOINING]));
    own.sites[0].edit(&Edit::DeleteVolume { name: JOINING.into(), snapshots: false }).unwrap();
    own.sent_bytes = 0;
    for _ in 0..4 {
        own.sites[1].node.target.now += 100;
        own.replicate().unwrap();
    }

    let second = &mut own.sites[1];
    assert_eq!((own.sent_bytes, second.mirror().volumes.len()), (0, VOLUMES.len()));
    assert_eq!(
        (second.checksum(JOINING), second.pool.catalog().snapshots_of(JOINING).count()),
        (contents, 1)
    );
    second.edit(&Edit::Map(JOINING.into(), vec!["a".into()], MapOptions::default())).unwrap();
}

#[test]
fn volume_that_leaves_and_joins_between_two_copies_is_sent_whole() {
    let mut own = Simulation::new(0, None);
    own.sites[0].join();
    own.replicate().unwrap();

    own.sites[0].edit_mirror(MirrorEdit::Remove(vec![JOINING.into()]));
    own.sites[0].edit(&delete_volume(JOINING)).unwrap();
    own.sites[0].join();
    own.sent_bytes = 0;
    own.replicate().unwrap();

    assert_eq!(own.sent_bytes, CHUNK);
    assert_eq!(own.sites[0].checksum(JOINING), own.sites[1].checksum(JOINING));
}

#[test]
fn failback_needs_a_volume_to_leave_at_both_sites() {
    let mut own = Simulation::new(0, None);
    own.sites[0].join();
    own.replicate().unwrap();
    own.sites[0].edit_mirror(MirrorEdit::Remove(vec![JOINING.into()]));

    own.sites[1].edit_mirror(MirrorEdit::Promote);
    own.sites[1].set_mapped(true).unwrap();
    own.administer();
    assert!(own.replicate().unwrap_err().message.contains("plinth mirror remove"));

    own.sites[1].edit_mirror(MirrorEdit::Remove(vec![JOINING.into()]));
    own.administer();
    for _ in 0..3 {
        own.replicate().unwrap();
    }
    assert_eq!(own.sites[0].mirror().role, MirrorRole::Source);
}

#[test]
fn locked_copy_outlasts_the_history() {
    let mut own = Simulation::new(0, None);
    own.replicate().unwrap();
    let copy = snapshot_name("db", &own.sites[1].mirror().base.clone().unwrap().name);

    for site in &mut own.sites {
        let lock = pool_catalog::api::SnapshotLock { until: site.node.target.now + 1000 };
        site.pool.upgrade(false, &mut site.node.target).unwrap();
        site.edit(&Edit::LockSnapshot(copy.clone(), lock)).unwrap();
    }
    for _ in 0..4 {
        own.sites[1].node.target.now += 100;
        own.replicate().unwrap();
    }

    for site in &own.sites {
        assert_eq!(
            VOLUMES.map(|volume| site.pool.catalog().snapshot(volume, &copy.name).is_ok()),
            [true, false]
        );
    }
}
