//! LUNs for each mapping, renames, labels, mapped snapshots, and the records that need format 2.

use super::*;

fn format_2(edits: &[Edit]) -> Fixture {
    Fixture { has_format_2: true, ..Fixture::default() }.after(edits)
}

fn map(name: &str, hosts: &str, lun: Option<u16>) -> Edit {
    Edit::Map(name.into(), words(hosts), MapOptions { lun, ..MapOptions::default() })
}

fn key(volume: &str, name: &str) -> SnapshotName {
    SnapshotName { volume: volume.into(), name: name.into() }
}

fn change(name: &str, update: VolumeUpdate) -> Edit {
    Edit::UpdateVolume(name.into(), update)
}

fn label(name: &str, key: &str, value: Option<&str>) -> Edit {
    change(
        name,
        VolumeUpdate { labels: [(key.into(), value.map(str::to_owned))].into(), ..VolumeUpdate::default() },
    )
}

fn write_cache(name: &str, is_on: bool) -> Edit {
    change(name, VolumeUpdate { write_cache: Some(is_on), ..VolumeUpdate::default() })
}

fn rename(old: &str, new: &str, wwn: Option<String>) -> Edit {
    Edit::RenameVolume(old.into(), VolumeRename { name: new.into(), wwn })
}

/// Hosts a and b see v and w, both as LUN 1.
fn colliding_volumes() -> [Edit; 6] {
    [
        host("a", "g"),
        host("b", "h"),
        volume("v", "g"),
        volume("w", ""),
        map("w", "b", Some(1)),
        snapshot("v", "s"),
    ]
}

#[test]
fn mapping_gets_its_own_lun_if_the_usual_one_is_taken_or_stale() {
    for is_stale in [false, true] {
        let mut fixture = format_2(&colliding_volumes());
        if is_stale {
            fixture.run(&Edit::Unmap("w".into(), words("b"))).unwrap();
        }

        assert!(fixture.run(&map("v", "h", Some(1))).is_err());
        let mut fixture = fixture.after(&[map("v", "h", None), map("v", "b", None)]);
        assert_eq!(["g", "h", "b"].map(|to| fixture.catalog.volumes["v"].lun_of(to)), [1, 3, 3]);

        assert_eq!(fixture.run(&map("v", "h", Some(4))), Err(ErrorKind::InUse));
        assert_eq!(fixture.run(&map("v", "a", Some(4))), Err(ErrorKind::Refused));
        let join = update("a", HostUpdate { add_groups: words("h"), ..HostUpdate::default() });
        assert_eq!(fixture.run(&join), Err(ErrorKind::Refused));
        assert_eq!(fixture.run(&release("b", &[3])), Ok(false));

        fixture.run(&Edit::Unmap("v".into(), words("g"))).unwrap();
        assert_eq!(fixture.catalog.volumes["v"].lun, 3);
    }
}

#[test]
fn format_1_refuses_every_record_that_release_0_3_cannot_read() {
    let scope = TokenScope { prefix: Some("p".into()), ..TokenScope::default() };
    let token = AccessEdit::create_token(
        "t",
        Token { digest: [0; 32], role: Role::Admin },
        scope,
        TokenTerms::default(),
    );
    let mut old = Fixture::with(&colliding_volumes());
    let mut new = format_2(&colliding_volumes());

    for edit in [
        map("v", "b", None),
        label("v", "k", Some("1")),
        Edit::MapSnapshot(key("v", "s"), words("a"), SnapshotMapOptions::default()),
        Edit::Access(token),
    ] {
        assert_eq!((old.run(&edit), new.run(&edit)), (Err(ErrorKind::Refused), Ok(true)), "{edit}");
    }

    let stored = Change::encode_all(&new.catalog.checkpoint()).unwrap();
    let mut reopened = Catalog::default();
    for change in Change::decode_all(&stored).unwrap().0 {
        reopened.apply(change);
    }
    assert_eq!(reopened, new.catalog);
}

#[test]
fn version_4_records_keep_their_encoding() {
    let extras = VolumeExtras {
        luns: [("h".into(), 2)].into(),
        labels: [("k".into(), "v".into())].into(),
        was_written: true,
        is_write_through: false,
    };
    let scope =
        TokenScope { is_cluster_wide: true, is_superuser: false, prefix: Some("p".into()), expires: Some(5) };
    let changes = [
        Change::VolumeExtras("v".into(), extras),
        Change::SnapshotExport("s".into(), None),
        Change::TokenScope("t".into(), Some(scope)),
    ];

    let expected = "03 0e01760101680201016b01760100 0f017300 1001740101000101700105";
    assert_eq!(base::hex::encode(&Change::encode_all(&changes).unwrap()), expected.replace(' ', ""));
}

#[test]
fn rename_moves_everything_that_names_the_volume() {
    let clone = NewVolume { name: "c".into(), source: Some("v@s".into()), ..NewVolume::default() };
    let mut fixture = format_2(&colliding_volumes()).after(&[
        Edit::CreateVolume(clone),
        Edit::SetSchedule(
            "d".into(),
            ScheduleSettings {
                volumes: words("v"),
                every_seconds: 9,
                keep: 1,
                ..ScheduleSettings::default()
            },
        ),
        Edit::MapSnapshot(key("v", "s"), words("b"), SnapshotMapOptions::default()),
        change("v", VolumeUpdate { reserved: Some(true), ..VolumeUpdate::default() }),
    ]);
    fixture.catalog.received_ids.insert(("v".into(), "s".into()), 7);
    let before = fixture.catalog.clone();
    let wwn = format!("{:032x}", before.volumes["v"].id);

    assert_eq!(fixture.run(&rename("v", "w", None)), Err(ErrorKind::Exists));
    assert_eq!(fixture.run(&rename("w", "x", Some(wwn.clone()))), Err(ErrorKind::NotFound));

    let mut fixture = fixture.after(&[rename("v", "renamed", Some(wwn))]);
    let expected = format!("{before:?}").replace("\"v\"", "\"renamed\"").replace("\"v@", "\"renamed@");
    assert_eq!(format!("{:?}", fixture.catalog), expected);
    assert_eq!(fixture.run(&rename("v", "renamed", None)), Err(ErrorKind::NotFound));
}

#[test]
fn mapped_snapshot_outlives_deletions_and_its_schedule() {
    let schedule =
        ScheduleSettings { volumes: words("v"), every_seconds: 100, keep: 1, ..ScheduleSettings::default() };
    let mut fixture = format_2(&[host("a", ""), volume("v", ""), Edit::SetSchedule("d".into(), schedule)]);
    let run = Edit::RunSchedule("d".into());

    fixture.now = 100;
    let mut fixture = fixture.after(&[
        run.clone(),
        Edit::MapSnapshot(key("v", "d-100"), words("a"), SnapshotMapOptions::default()),
    ]);
    for edit in [
        Edit::DeleteSnapshot(key("v", "d-100")),
        Edit::DeleteVolume { name: "v".into(), snapshots: true },
        Edit::Access(AccessEdit::DeleteHost("a".into())),
    ] {
        assert_eq!(fixture.run(&edit), Err(ErrorKind::InUse), "{edit}");
    }

    fixture.now = 200;
    let mut fixture = fixture.after(&[run.clone(), Edit::UnmapSnapshot(key("v", "d-100"), words("a"))]);
    let lun = fixture.catalog.stale_luns("iqn.2001-04.com.example:a").pop_first();
    assert_eq!(
        (fixture.catalog.snapshots.len(), fixture.run(&map("v", "a", lun))),
        (2, Err(ErrorKind::InUse))
    );

    fixture.now = 300;
    assert_eq!(fixture.after(&[run]).catalog.snapshots.len(), 1);
}

#[test]
fn rollback_shrinks_only_on_request_and_never_cuts_off_a_snapshot() {
    let grow = change("v", VolumeUpdate { size_bytes: Some(8 << 20), ..VolumeUpdate::default() });
    let unmap = Edit::Unmap("v".into(), words("a"));
    let mut fixture = Fixture::with(&[
        host("a", ""),
        volume("v", "a"),
        snapshot("v", "small"),
        grow,
        snapshot("v", "large"),
        unmap,
    ]);

    for (edit, mib) in [
        (Edit::Rollback(key("v", "small")), 8),
        (Edit::RollbackWithSize(key("v", "small")), 2),
        (Edit::Rollback(key("v", "large")), 8),
    ] {
        fixture.run(&edit).unwrap();
        assert_eq!(fixture.catalog.volumes["v"].size_bytes >> 20, mib, "{edit}");
    }

    assert_eq!(fixture.run(&map("v", "a", Some(1))), Err(ErrorKind::InUse));
}

#[test]
fn write_cache_changes_only_without_mappings_and_old_devices_do_not_return() {
    let mut fixture =
        format_2(&[host("a", ""), volume("v", ""), write_cache("v", false), map("v", "a", None)]);
    assert_eq!(fixture.run(&write_cache("v", true)), Err(ErrorKind::InUse));

    let fixture =
        fixture.after(&[Edit::Unmap("v".into(), words("a")), write_cache("v", true), map("v", "a", None)]);
    assert_eq!(fixture.catalog.volumes["v"].lun, 2);
}

#[test]
fn labels_are_checked_and_select_volumes() {
    let mut fixture = format_2(&[
        volume("v", ""),
        label("v", "a/b", Some("x=1")),
        label("v", "c", Some("")),
        label("v", "c", None),
    ]);
    let selected =
        ["a/b", "a/b=x=1", "a/b=x", "c"].map(|selector| fixture.catalog.volumes["v"].has_label(selector));
    assert_eq!(selected, [true, true, false, false]);

    for edit in
        [label("v", "a b", Some("")), label("v", "a", Some("1\n2")), label("v", "a", Some(&"x".repeat(254)))]
    {
        assert_eq!(fixture.run(&edit), Err(ErrorKind::Invalid), "{edit}");
    }

    let refusal = (0..17).find_map(|number| fixture.run(&label("v", &format!("k{number}"), Some(""))).err());
    assert_eq!(refusal, Some(ErrorKind::Limit));
}

#[test]
fn audit_text_stays_on_one_line() {
    let edit =
        update("a", HostUpdate { remove_groups: vec!["old\x1b[2K\nforged".into()], ..HostUpdate::default() });

    assert_eq!(edit.to_string(), "update host a remove-groups=old\\u{1b}[2K\\nforged");
}

#[test]
fn read_only_access_changes_only_on_request() {
    let map_as = |hosts: &str, read_only| {
        Edit::Map("v".into(), words(hosts), MapOptions { read_only, ..MapOptions::default() })
    };
    let mut fixture = format_2(&[
        host("a", ""),
        host("b", "readers"),
        host("c", ""),
        volume("v", ""),
        map_as("a readers", Some(true)),
    ]);
    let access = |fixture: &Fixture| {
        Vec::from_iter(
            fixture
                .catalog
                .initiators_of(&fixture.catalog.volumes["v"])
                .values()
                .map(|access| access.is_read_only),
        )
    };

    fixture.run(&map_as("a b c readers", None)).unwrap();
    assert_eq!(access(&fixture), [true, true, false]);

    fixture.run(&map_as("a b", Some(false))).unwrap();
    fixture.run(&map_as("b", None)).unwrap();
    assert_eq!(access(&fixture), [false; 3]);
}
