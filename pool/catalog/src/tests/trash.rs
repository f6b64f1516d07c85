//! Deleting, undeleting and purging.

use std::collections::BTreeSet;

use super::*;

fn delete(name: &str) -> Edit {
    Edit::DeleteVolume { name: name.into(), snapshots: true }
}

fn undelete(fixture: &mut Fixture, id: u64, name: Option<&str>) -> Result<bool, ErrorKind> {
    fixture.run(&Edit::Undelete(id, Undeletion { name: name.map(str::to_owned) }))
}

fn ids(fixture: &Fixture) -> Vec<u64> {
    fixture.catalog.trash.keys().copied().collect()
}

#[test]
fn undeleted_volume_has_its_identity_and_snapshots_but_no_hosts() {
    let label = VolumeUpdate { labels: [("k".into(), Some("v".into()))].into(), ..VolumeUpdate::default() };
    let edits =
        [host("a", ""), volume("v", "a"), Edit::UpdateVolume("v".into(), label), snapshot("v", "backup-1")];
    let mut fixture = Fixture::latest().after(&edits);
    let before = fixture.catalog.clone();

    fixture = fixture.after(&[delete("v"), volume("v", "")]);
    fixture.reopen();
    let id = ids(&fixture)[0];
    assert_eq!(undelete(&mut fixture, id, None), Err(ErrorKind::Exists));

    fixture.run(&Edit::delete_volume("v".into(), false, None, true)).unwrap();
    assert_eq!(undelete(&mut fixture, id, None), Ok(true));
    assert_eq!(undelete(&mut fixture, id, None), Err(ErrorKind::NotFound));

    let unmapped = Volume { mappings: [].into(), ..before.volumes["v"].clone() };
    assert_eq!(fixture.catalog, Catalog { volumes: [("v".into(), unmapped)].into(), last_lun: 2, ..before });
}

#[test]
fn deleted_snapshot_follows_its_volume_and_not_its_name() {
    let rename = Edit::RenameVolume("v".into(), VolumeRename { name: "w".into(), wwn: None });
    let mut fixture = Fixture::latest().after(&[
        volume("v", ""),
        snapshot("v", "s"),
        Edit::DeleteSnapshot(snapshot_key("v", "s")),
    ]);
    fixture.run(&rename).unwrap();
    fixture = fixture.after(&[volume("v", "")]);
    assert_eq!(Vec::from_iter(fixture.catalog.trash_views("tank").map(|view| view.name())), ["w@s"]);

    fixture = fixture.after(&[delete("w")]);
    let [snapshot_id, volume_id] = ids(&fixture)[..] else { panic!() };
    assert_eq!(undelete(&mut fixture, snapshot_id, None), Err(ErrorKind::NotFound));

    undelete(&mut fixture, volume_id, Some("x")).unwrap();
    undelete(&mut fixture, snapshot_id, None).unwrap();
    assert_eq!(Vec::from_iter(fixture.catalog.snapshots.keys()), [&("x".to_owned(), "s".to_owned())]);
}

#[test]
fn purged_volume_leaves_no_device_and_no_record() {
    for purges_at_once in [false, true] {
        let edits = [
            volume("v", ""),
            snapshot("v", "backup-1"),
            snapshot("v", "backup-2"),
            Edit::DeleteSnapshot(snapshot_key("v", "backup-1")),
        ];
        let mut fixture = Fixture::latest().after(&edits).after(&[Edit::delete_volume(
            "v".into(),
            true,
            None,
            purges_at_once,
        )]);

        if let Some(id) = ids(&fixture).pop() {
            assert_eq!(fixture.catalog.devices().count(), 3);
            fixture = fixture.after(&[Edit::PurgeTrash(id)]);
        }
        assert_eq!((fixture.catalog.devices().count(), fixture.catalog.extensions), (0, BTreeSet::new()));
    }
}

#[test]
fn older_or_full_pools_keep_no_trash_and_the_oldest_item_is_displaced() {
    for fixture in [
        Fixture { has_format_3: false, ..Fixture::latest() },
        Fixture { is_short_of_space: true, ..Fixture::latest() },
    ] {
        assert_eq!(fixture.after(&[volume("v", ""), delete("v")]).catalog.devices().count(), 0);
    }

    let mut fixture = Fixture::latest();
    for index in 0..=TRASH_ITEMS_MAX {
        fixture = fixture.after(&[volume(&index.to_string(), ""), delete(&index.to_string())]);
    }
    assert_eq!(
        (fixture.catalog.trash.len(), fixture.catalog.trash.values().next().unwrap().name()),
        (TRASH_ITEMS_MAX, "1".into())
    );
}

#[test]
fn prefix_token_reaches_only_its_own_items_and_cannot_lock_or_import() {
    let scope = TokenScope { is_cluster_wide: true, prefix: Some("p-".into()), ..TokenScope::default() };
    let token = AccessEdit::create_token(
        "t",
        Token { digest: [1; 32], role: Role::Admin },
        scope,
        TokenTerms::default(),
    );
    let group = |name: &str, volumes| Edit::Group(name.into(), GroupEdit::Create(words(volumes)));
    let clone = NewVolume { name: "p-clone".into(), source: Some("keep".into()), ..NewVolume::default() };
    let fixture = Fixture::latest().after(&[
        Edit::Access(token),
        volume("db", ""),
        volume("p-db", ""),
        volume("keep", ""),
        Edit::CreateVolume(clone),
        group("p-mixed", "keep p-clone"),
        delete("db"),
        delete("p-db"),
    ]);

    let [other, own] = ids(&fixture)[..] else { panic!() };
    let named = |name: &str| Undeletion { name: Some(name.into()) };
    let is_allowed = |edit: &Edit| {
        let caller = Caller { name: "test".into(), credential: Credential::Token([1; 32]) };
        fixture.catalog.authorize(&caller, &Command::Edit(edit.clone()), fixture.now).is_ok()
    };

    for edit in [Edit::Undelete(own, named("p-new")), Edit::PurgeTrash(own), group("p-group", "p-clone")] {
        assert!(is_allowed(&edit), "{edit}");
    }
    for edit in [
        Edit::Undelete(other, named("p-new")),
        Edit::Undelete(own, named("new")),
        Edit::PurgeTrash(other),
        Edit::delete_volume("keep".into(), true, None, true),
        Edit::PurgeSnapshot(snapshot_key("keep", "s")),
        Edit::LockSnapshot(snapshot_key("p-clone", "s"), SnapshotLock { until: fixture.now + 1 }),
        Edit::RefreshClone("p-clone".into(), CloneRefresh { snapshot: "s".into(), keep_as: None }),
        Edit::CancelImport("p-new".into()),
        group("p-group", "keep"),
        Edit::Group(
            "p-mixed".into(),
            GroupEdit::Rollback(GroupRollback { snapshot: "s".into(), keep_as: None }),
        ),
    ] {
        assert!(!is_allowed(&edit), "{edit}");
    }
}
