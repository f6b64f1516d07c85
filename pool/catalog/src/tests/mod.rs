//! Tests of the catalog's rules and its stored format.

mod directory;
mod groups;
mod host_views;
mod locks;
mod retention;
mod revisions;
mod rotation;
mod sectors;
mod tokens;
mod trash;
mod volumes;

use base::random::SeededRandom;

use crate::api::*;
use crate::*;

#[derive(Default)]
struct Fixture {
    catalog: Catalog,
    now: u64,
    counter: u32,
    sequence: u64,
    has_format_2: bool,
    has_format_3: bool,
    is_short_of_space: bool,
    device_holders: std::collections::BTreeSet<String>,
}

fn words(text: &str) -> Vec<String> {
    text.split_whitespace().map(str::to_owned).collect()
}

fn host(name: &str, groups: &str) -> Edit {
    let initiators = [format!("IQN.2001-04.com.example:{name}")].into();
    let host = Host { initiators, groups: words(groups).into_iter().collect(), secret: None };
    Edit::Access(AccessEdit::CreateHost(name.into(), host))
}

fn volume(name: &str, hosts: &str) -> Edit {
    Edit::CreateVolume(NewVolume {
        name: name.into(),
        size_bytes: Some(2 << 20),
        hosts: words(hosts),
        ..NewVolume::default()
    })
}

fn snapshot(volumes: &str, name: &str) -> Edit {
    Edit::CreateSnapshot(NewSnapshot { name: name.into(), volumes: words(volumes) })
}

fn snapshot_key(volume: &str, name: &str) -> SnapshotName {
    SnapshotName { volume: volume.into(), name: name.into() }
}

fn update(name: &str, update: HostUpdate) -> Edit {
    Edit::Access(AccessEdit::UpdateHost(name.into(), update))
}

impl Fixture {
    fn with(edits: &[Edit]) -> Fixture {
        Fixture::default().after(edits)
    }

    fn latest() -> Fixture {
        Fixture { has_format_2: true, has_format_3: true, now: 1_800_000_000, ..Fixture::default() }
    }

    /// Checks that the catalog survives its encoding.
    fn reopen(&mut self) {
        let (changes, _) =
            Change::decode_all(&Change::encode_all(&self.catalog.checkpoint()).unwrap()).unwrap();
        let mut catalog = Catalog::default();
        for change in changes {
            drop(catalog.apply(change));
        }

        assert_eq!(catalog, self.catalog);
    }

    fn after(mut self, edits: &[Edit]) -> Fixture {
        for edit in edits {
            assert_eq!((self.run(edit), self.run(edit)), (Ok(true), Ok(false)), "{edit}");
        }
        self
    }

    fn run(&mut self, edit: &Edit) -> Result<bool, ErrorKind> {
        self.sequence += 1;
        let sequence = self.sequence;
        let device_holders = &self.device_holders;

        let unused_device = &mut || {
            self.counter += 1;
            self.counter
        };

        let context = PlanContext {
            now: self.now,
            sequence,
            device_holders,
            has_format_2: self.has_format_2,
            has_format_3: self.has_format_3,
            has_spare_space: !self.is_short_of_space,
            disks_have_cache: true,
            pool_sector_bytes: 512,
            new_sectors: SectorSizes::DEFAULT,
            entropy: &mut SeededRandom::new(sequence),
            unused_device,
        };

        let changes = plan(&self.catalog, edit, context).map_err(|error| error.kind)?.changes;
        for change in changes.iter() {
            drop(self.catalog.apply(change.clone()));
        }

        Ok(!changes.is_empty())
    }
}

#[test]
fn edits_that_would_expose_or_lose_data_are_refused() {
    let as_lun_1 = MapOptions { lun: Some(1), ..MapOptions::default() };
    let mut fixture = Fixture::with(&[
        host("a", "g"),
        host("b", ""),
        volume("v", "g"),
        volume("w", ""),
        Edit::Map("w".into(), words("b"), as_lun_1),
        snapshot("v", "s"),
        snapshot("w", "s"),
    ]);

    let none = HostUpdate::default;
    for (edit, kind) in [
        (volume("v", "b"), ErrorKind::Exists),
        (volume("x", "nobody"), ErrorKind::NotFound),
        (volume("../x", ""), ErrorKind::Invalid),
        (host("g", ""), ErrorKind::Exists),
        (host("c", "b"), ErrorKind::Exists),
        (host("A", ""), ErrorKind::Exists),
        (snapshot("v w", "s"), ErrorKind::Exists),
        (Edit::Map("v".into(), words("b"), MapOptions::default()), ErrorKind::Refused),
        (Edit::Unmap("v".into(), words("a")), ErrorKind::Refused),
        (Edit::Unmap("v".into(), words("typo")), ErrorKind::NotFound),
        (
            Edit::UpdateVolume("v".into(), VolumeUpdate { size_bytes: Some(1), ..VolumeUpdate::default() }),
            ErrorKind::Refused,
        ),
        (Edit::DeleteVolume { name: "v".into(), snapshots: false }, ErrorKind::InUse),
        (Edit::Access(AccessEdit::DeleteHost("a".into())), ErrorKind::InUse),
        (Edit::Access(AccessEdit::DeleteHost("b".into())), ErrorKind::InUse),
        (update("b", HostUpdate { add_groups: words("g"), ..none() }), ErrorKind::Refused),
        (update("b", HostUpdate { add_initiators: vec!["iqn.x *".into()], ..none() }), ErrorKind::Invalid),
        (update("b", HostUpdate { secret: Some(Secret("short".into())), ..none() }), ErrorKind::Invalid),
        (Edit::Retire(true), ErrorKind::InUse),
    ] {
        assert_eq!(fixture.run(&edit), Err(kind), "{edit}");
    }
}

#[test]
fn own_mapping_overrides_groups_and_a_read_only_group_overrides_others() {
    let mut fixture = Fixture::with(&[
        host("a", "writers"),
        host("b", "writers"),
        host("c", "readers writers"),
        host("d", "readers"),
        volume("v", "writers d"),
        Edit::Map(
            "v".into(),
            words("a readers"),
            MapOptions { read_only: Some(true), ..MapOptions::default() },
        ),
    ]);

    let read_only = fixture.catalog.initiators_of(&fixture.catalog.volumes["v"]);
    assert_eq!(
        Vec::from_iter(read_only.into_values().map(|access| access.is_read_only)),
        [true, false, true, false]
    );
    assert_eq!(fixture.run(&Edit::Unmap("v".into(), words("a"))), Err(ErrorKind::Refused));
    assert_eq!(fixture.run(&Edit::Unmap("v".into(), words("a writers"))), Ok(true));
}

#[test]
fn luns_skip_stale_numbers_and_stay_portable_up_to_the_volume_limit() {
    let delete = Edit::DeleteVolume { name: "old".into(), snapshots: false };
    let mut fixture = Fixture::with(&[host("a", ""), host("b", ""), volume("old", "a"), delete]);

    for number in 0..VOLUMES_MAX {
        let hosts = ["a", "b"].get(number / 255).unwrap_or(&"");
        fixture.run(&volume(&format!("v{number}"), hosts)).unwrap();
    }

    let luns = ["v0", "v253", "v254", "v255"].map(|name| fixture.catalog.volumes[name].lun);
    assert_eq!(luns, [2, 255, 256, 1]);
    assert_eq!(fixture.run(&volume("more", "")), Err(ErrorKind::Limit));
}

#[test]
fn schedule_expires_only_its_oldest_snapshots_even_if_the_clock_is_set_back() {
    let schedule = Edit::SetSchedule(
        "h".into(),
        ScheduleSettings { volumes: words("v"), every_seconds: 100, keep: 2, ..ScheduleSettings::default() },
    );
    let mut fixture = Fixture::with(&[volume("v", ""), snapshot("v", "h-1"), schedule]);

    for (now, is_due) in
        [(99, false), (100, true), (99, false), (9000, true), (9001, false), (300, true), (400, true)]
    {
        fixture.now = now;
        assert_eq!(fixture.run(&Edit::RunSchedule("h".into())), Ok(is_due), "at {now}");
    }

    assert_eq!(
        Vec::from_iter(fixture.catalog.snapshots.keys().map(|(_, name)| name.as_str())),
        ["h-1", "h-300", "h-400"]
    );
}

#[test]
fn version_1_records_keep_their_encoding() {
    let limits = Limits { iops: 5, bytes_per_second: 6 };
    let mappings = [("h".into(), true)].into();
    let volume = Volume {
        id: 1,
        device: 2,
        size_bytes: 3,
        created: 4,
        source: None,
        limits,
        lun: 7,
        mappings,
        extras: VolumeExtras::default(),
        identity: None,
    };
    let snapshot =
        Snapshot { device: 1, size_bytes: 2, created: 3, sequence: 4, schedule: None, locked_until: 0 };
    let host = Host { initiators: ["i".into()].into(), groups: [].into(), secret: Some(Secret("p".into())) };
    let changes = [
        Change::Volume("v".into(), Some(volume)),
        Change::Snapshot(("v".into(), "s".into()), Some(snapshot)),
        Change::Host("h".into(), Some(host)),
        Change::Schedule(
            "d".into(),
            Some(Schedule {
                volumes: ["v".into()].into(),
                every_seconds: 1,
                keep: 2,
                last_run: 3,
                retention: Retention::default(),
            }),
        ),
        Change::LastLun(9),
        Change::Retired(true),
        Change::Audit(AuditEntry { sequence: 1, time: 2, caller: "c".into(), action: "a".into() }),
        Change::Bindings("i".into(), vec![(1, Some(LunBinding { volume: Some(2), sequence: 7 })), (3, None)]),
        Change::Token("t".into(), Some(Token { digest: [0; 32], role: Role::Operator })),
    ];

    let expected = "09 00017601010203040005060701016801 0101760173010102030400 0201680101016900010170 03016401010176010203 0509 0601 \
                    07010201630161 0801690201010102070300 04017401";
    let expected = expected.replace(' ', "") + &"00".repeat(32) + "02";
    assert_eq!(base::hex::encode(&Change::encode_all(&changes).unwrap()), expected);
}

fn release(host: &str, luns: &[u16]) -> Edit {
    let initiator = format!("IQN.2001-04.com.example:{host}");
    Edit::ReleaseLuns(LunRelease {
        initiator,
        luns: luns.iter().copied().collect(),
        sequence: u64::MAX,
        secret: None,
    })
}

#[test]
fn exclusive_mappings_never_reuse_a_stale_lun() {
    let mut fixture = Fixture::with(&[volume("v", ""), host("a", "")]);
    let map = Edit::Map("v".into(), words("a"), MapOptions { exclusive: true, ..MapOptions::default() });
    let mut luns = std::collections::BTreeSet::new();

    for _ in 0..600 {
        fixture.run(&map).unwrap();
        assert!(luns.insert(fixture.catalog.volumes["v"].lun));
        fixture.run(&Edit::Unmap("v".into(), words("a"))).unwrap();
    }

    let rest =
        (601..=luns::LUN_MAX).map(|lun| (lun, Some(LunBinding { volume: None, sequence: 0 }))).collect();
    fixture.catalog.apply(Change::Bindings("iqn.2001-04.com.example:a".into(), rest));
    assert_eq!(fixture.run(&map), Err(ErrorKind::Limit));

    fixture.run(&release("a", &[77])).and_then(|_| fixture.run(&map)).unwrap();
    assert_eq!(fixture.catalog.volumes["v"].lun, 77);
}

#[test]
fn stale_lun_is_withheld_however_it_was_lost_and_would_be_gained() {
    let none = HostUpdate::default;
    let delete = Edit::Access(AccessEdit::DeleteHost("a".into()));
    let losses = [
        vec![Edit::Unmap("old".into(), words("g"))],
        vec![Edit::DeleteVolume { name: "old".into(), snapshots: false }],
        vec![update("a", HostUpdate { remove_groups: words("g"), ..none() })],
        vec![delete.clone(), host("a", "")],
    ];

    let gains = [
        (None, Edit::Map("new".into(), words("a"), MapOptions::default())),
        (None, update("a", HostUpdate { add_groups: words("h"), ..none() })),
        (Some(&delete), host("a", "h")),
        (
            Some(&delete),
            update("b", HostUpdate { add_initiators: words("iqn.2001-04.com.example:a"), ..none() }),
        ),
    ];

    for (loss, (preparation, gain)) in
        losses.iter().flat_map(|loss| gains.iter().map(move |gain| (loss, gain)))
    {
        let map_new =
            Edit::Map("new".into(), words("h"), MapOptions { lun: Some(1), ..MapOptions::default() });
        let hosts = [host("a", "g"), host("c", "g"), host("b", "h")];
        let mut fixture = Fixture::with(&[hosts, [volume("old", "g"), volume("new", ""), map_new]].concat());

        assert_eq!(fixture.run(&release("a", &[1])), Ok(false), "a mapped LUN was released");
        for edit in loss.iter().chain(*preparation) {
            assert_eq!(fixture.run(edit), Ok(true), "{edit}");
        }

        for change in std::mem::take(&mut fixture.catalog).checkpoint() {
            fixture.catalog.apply(change);
        }

        assert_eq!(fixture.run(gain), Err(ErrorKind::InUse), "{gain} after {loss:?}");
        assert_eq!((fixture.run(&release("a", &[1])), fixture.run(gain)), (Ok(true), Ok(true)), "{gain}");
    }
}

#[test]
fn delayed_release_does_not_free_a_lun_that_was_mapped_again() {
    let map = Edit::Map("v".into(), words("a"), MapOptions::default());
    let unmap = Edit::Unmap("v".into(), words("a"));
    let mut fixture = Fixture::with(&[host("a", ""), volume("v", "a"), unmap.clone()]);

    let delayed = LunRelease {
        initiator: "iqn.2001-04.com.example:a".into(),
        luns: [1].into(),
        sequence: fixture.sequence,
        secret: None,
    };

    let edits = [map, unmap, Edit::ReleaseLuns(delayed), release("a", &[1])];
    assert_eq!(edits.map(|edit| fixture.run(&edit)), [Ok(true), Ok(true), Ok(false), Ok(true)]);
}

#[test]
fn host_that_stays_logged_in_during_a_rollback_gets_a_new_lun() {
    for (sessions, lun) in [("", 1), ("iqn.2001-04.com.example:a", 2)] {
        let mut fixture = Fixture::with(&[
            host("a", ""),
            volume("v", "a"),
            snapshot("v", "s"),
            Edit::Unmap("v".into(), words("a")),
        ]);

        fixture.device_holders.extend(words(sessions));
        fixture.run(&Edit::Rollback(SnapshotName { volume: "v".into(), name: "s".into() })).unwrap();
        fixture.run(&Edit::Map("v".into(), words("a"), MapOptions::default())).unwrap();
        assert_eq!(fixture.catalog.volumes["v"].lun, lun);
    }
}

#[test]
fn rollback_unmaps_only_the_hosts_that_may_have_a_device_and_lifts_no_restriction() {
    for (holder, remaining) in [("a", "b readers writers"), ("b", "a"), ("other", "a b readers writers")] {
        let read_only = MapOptions { read_only: Some(true), ..MapOptions::default() };
        let mut fixture = Fixture::with(&[
            host("a", ""),
            host("b", "readers"),
            host("c", "readers writers"),
            volume("v", "a b writers"),
            Edit::Map("v".into(), words("readers"), read_only),
            snapshot("v", "s"),
        ]);

        fixture.device_holders.insert(format!("iqn.2001-04.com.example:{holder}"));
        fixture.run(&Edit::RollbackWithSize(SnapshotName { volume: "v".into(), name: "s".into() })).unwrap();
        assert_eq!(Vec::from_iter(fixture.catalog.volumes["v"].mappings.keys().cloned()), words(remaining));
    }
}

#[test]
fn pool_with_a_reusable_name_is_retired_only_after_its_devices_are_gone() {
    let delete = Edit::DeleteVolume { name: "v".into(), snapshots: false };
    let mut fixture = Fixture::with(&[host("a", ""), volume("v", "a"), delete]);
    fixture.device_holders.insert("iqn.2001-04.com.example:a".into());

    assert_eq!(fixture.run(&Edit::Retire(true)), Err(ErrorKind::InUse));
    assert!(fixture.after(&[release("a", &[1]), Edit::Retire(true)]).catalog.is_retired);

    let is_generated =
        |end: &str| names::is_generated_target("tank", &format!("iqn.2026-01.dev.plinth:{end}"));
    let ends = ["tank.ab12cd34", "tank.10.0.0.5.ab12cd34", "tank.10.0.0.5", "tank2.ab12cd34"];
    assert_eq!(ends.map(is_generated), [true, true, false, false]);
}
