//! Protection groups, and refreshed clones.

use super::*;
use crate::mirrors::{MirrorEdit, OutgoingSettings, new_key};

fn group(edit: GroupEdit) -> Edit {
    Edit::Group("g".into(), edit)
}

fn members(add: &str, remove: &str) -> Edit {
    group(GroupEdit::Update(GroupUpdate { add_volumes: words(add), remove_volumes: words(remove) }))
}

fn schedule(volumes: &str) -> Edit {
    let settings = ScheduleSettings {
        volumes: words(volumes),
        every_seconds: 9,
        keep: 1,
        ..ScheduleSettings::default()
    };
    Edit::SetSchedule("s".into(), settings)
}

fn with_group() -> Fixture {
    Fixture::latest().after(&[
        volume("a", ""),
        volume("b", ""),
        volume("c", ""),
        group(GroupEdit::Create(words("a b"))),
    ])
}

#[test]
fn schedule_and_mirror_follow_the_group_until_they_get_other_volumes() {
    let url = "plinth://b/tank".parse().unwrap();
    let settings = OutgoingSettings { url, every_seconds: 60, max_age_seconds: None, bytes_per_second: 0 };
    let mut fixture = with_group().after(&[
        schedule("c"),
        Edit::Mirror(
            "m".into(),
            MirrorEdit::Create(new_key(&mut SeededRandom::new(1)), settings, words("a")),
        ),
        group(GroupEdit::Follow(Follower::Schedule("s".into()))),
        group(GroupEdit::Follow(Follower::Mirror("m".into()))),
        members("c", "b"),
    ]);
    fixture.reopen();

    let catalog = &fixture.catalog;
    for volumes in
        [&catalog.groups["g"].volumes, &catalog.schedules["s"].volumes, &catalog.mirrors["m"].volumes]
    {
        assert_eq!(Vec::from_iter(volumes.clone()), words("a c"));
    }

    let operator = Caller { name: "test".into(), credential: Credential::Role(Role::Operator) };
    assert!(catalog.authorize(&operator, &Command::Edit(members("b", "")), 0).is_err());

    fixture = fixture.after(&[schedule("b"), Edit::Mirror("m".into(), MirrorEdit::Delete), members("", "a")]);
    assert_eq!(fixture.catalog.groups["g"], Group { volumes: ["c".into()].into(), ..Group::default() });
    assert_eq!(Vec::from_iter(fixture.catalog.schedules["s"].volumes.clone()), words("b"));
}

#[test]
fn group_follows_renames_and_ends_with_its_last_volume() {
    let mut fixture =
        with_group().after(&[schedule("a"), group(GroupEdit::Follow(Follower::Schedule("s".into())))]);
    fixture.run(&Edit::RenameVolume("a".into(), VolumeRename { name: "z".into(), wwn: None })).unwrap();
    fixture.run(&Edit::DeleteVolume { name: "b".into(), snapshots: false }).unwrap();

    let expected = Group { volumes: ["z".into()].into(), schedules: ["s".into()].into(), mirrors: [].into() };
    assert_eq!(fixture.catalog.groups["g"], expected);
    assert_eq!(fixture.run(&members("", "z")), Err(ErrorKind::Refused));

    fixture.run(&Edit::DeleteVolume { name: "z".into(), snapshots: false }).unwrap();
    assert!(fixture.catalog.groups.is_empty());
}

#[test]
fn group_is_rolled_back_only_to_one_instant() {
    let rollback = |name: &str| {
        group(GroupEdit::Rollback(GroupRollback { snapshot: name.into(), keep_as: Some("kept".into()) }))
    };
    let mut fixture = with_group().after(&[
        group(GroupEdit::Snapshot("together".into())),
        snapshot("a", "apart"),
        snapshot("b", "apart"),
        snapshot("a", "alone"),
    ]);

    let view = fixture.catalog.group_view("tank", "g", &fixture.catalog.groups["g"]);
    assert_eq!(Vec::from_iter(view.snapshots.iter().map(|snapshot| snapshot.name.as_str())), ["together"]);
    for (name, kind) in
        [("apart", ErrorKind::Refused), ("alone", ErrorKind::Refused), ("none", ErrorKind::NotFound)]
    {
        assert_eq!(fixture.run(&rollback(name)), Err(kind), "{name}");
    }

    let before = fixture.catalog.volumes.clone();
    fixture.run(&rollback("together")).unwrap();
    let is_replaced = |name: &str| fixture.catalog.volumes[name].device != before[name].device;
    assert_eq!(["a", "b", "c"].map(is_replaced), [true, true, false]);
    assert!(fixture.catalog.snapshot("b", "kept").is_ok());
}

#[test]
fn refreshed_clone_keeps_its_identity_and_mappings_and_needs_its_own_origin() {
    let clone = NewVolume {
        name: "test".into(),
        source: Some("v@old".into()),
        hosts: words("a"),
        ..NewVolume::default()
    };
    let grow = VolumeUpdate { size_bytes: Some(4 << 20), ..VolumeUpdate::default() };
    let refresh =
        |name: &str| Edit::RefreshClone(name.into(), CloneRefresh { snapshot: "new".into(), keep_as: None });
    let mut fixture = Fixture::latest().after(&[
        host("a", ""),
        volume("v", ""),
        snapshot("v", "old"),
        Edit::CreateVolume(clone),
        Edit::UpdateVolume("v".into(), grow),
        snapshot("v", "new"),
    ]);

    let before = fixture.catalog.volumes["test"].clone();
    fixture.run(&refresh("test")).unwrap();
    let after = fixture.catalog.volumes["test"].clone();
    assert_ne!(after.device, before.device);
    assert_eq!(
        after,
        Volume { device: after.device, size_bytes: 4 << 20, source: Some("v@new".into()), ..before }
    );
    assert_eq!(fixture.run(&refresh("v")), Err(ErrorKind::Refused));

    fixture.now += 1;
    fixture = fixture.after(&[
        Edit::DeleteVolume { name: "v".into(), snapshots: true },
        volume("v", ""),
        snapshot("v", "new"),
    ]);
    assert_eq!(fixture.run(&refresh("test")), Err(ErrorKind::Refused));
}

#[test]
fn clone_is_not_refreshed_from_an_older_volume_that_has_taken_its_origins_name() {
    let clone = NewVolume { name: "test".into(), source: Some("v".into()), ..NewVolume::default() };
    let rename = VolumeRename { name: "v".into(), wwn: None };
    let mut fixture = Fixture::latest().after(&[
        volume("other", ""),
        snapshot("other", "s"),
        volume("v", ""),
        Edit::CreateVolume(clone),
        Edit::DeleteVolume { name: "v".into(), snapshots: true },
    ]);
    fixture.run(&Edit::RenameVolume("other".into(), rename)).unwrap();

    let refresh = Edit::RefreshClone("test".into(), CloneRefresh { snapshot: "s".into(), keep_as: None });
    assert_eq!(fixture.run(&refresh), Err(ErrorKind::Refused));
}
