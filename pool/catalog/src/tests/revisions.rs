//! Requests that name objects by ID and version.

use super::*;
use crate::mirrors::{MirrorEdit, OutgoingSettings, TransferEdit, new_key};

fn pool(edits: &[Edit]) -> Fixture {
    Fixture { has_format_2: true, ..Fixture::default() }
        .after(&[host("h", ""), volume("a", ""), volume("b", "")])
        .after(edits)
}

fn read(fixture: &Fixture, object: ObjectName) -> Precondition {
    Precondition { expected: fixture.catalog.revision(&object).unwrap(), object }
}

fn without_version(mut precondition: Precondition) -> Precondition {
    precondition.expected.version = None;
    precondition
}

fn send(
    fixture: &Fixture,
    credential: Credential,
    precondition: &Precondition,
    command: Command,
) -> Result<(), ErrorKind> {
    let caller = Caller { name: "test".into(), credential };
    let command = Command::If(vec![precondition.clone()], Box::new(command));

    fixture.catalog.authorize(&caller, &command, 0).map(drop).map_err(|error| error.kind)
}

fn check(fixture: &Fixture, precondition: &Precondition) -> Result<(), ErrorKind> {
    send(fixture, Credential::Role(Role::Admin), precondition, Query::Identity.into())
}

fn rename(old: &str, new: &str) -> Edit {
    Edit::RenameVolume(old.into(), VolumeRename { name: new.into(), wwn: None })
}

fn mirror(volumes: &str, every_seconds: u64) -> Edit {
    let url = "plinth://other/vault".parse().unwrap();
    let settings = OutgoingSettings { url, every_seconds, max_age_seconds: None, bytes_per_second: 0 };

    Edit::Mirror("m".into(), MirrorEdit::Create(new_key(&mut SeededRandom::new(1)), settings, words(volumes)))
}

#[test]
fn id_does_not_follow_a_swapped_name() {
    let mut fixture = pool(&[snapshot("a b", "s")]);
    let expected = ["a", "a@s"].map(|name| without_version(read(&fixture, ObjectName::of_source(name))));
    let results = |fixture: &Fixture| expected.each_ref().map(|precondition| check(fixture, precondition));
    assert_eq!(results(&fixture), [Ok(()); 2]);

    fixture.run(&rename("a", "c")).unwrap();
    assert_eq!(results(&fixture), [Err(ErrorKind::NotFound); 2]);

    fixture.run(&rename("b", "a")).unwrap();
    assert_eq!(results(&fixture), [Err(ErrorKind::Refused); 2]);
}

#[test]
fn snapshot_that_is_taken_again_has_another_id() {
    let fixture = pool(&[snapshot("a", "s")]);
    let expected = without_version(read(&fixture, ObjectName::of_source("a@s")));
    let delete = Edit::DeleteSnapshot(SnapshotName { volume: "a".into(), name: "s".into() });

    assert_eq!(check(&fixture.after(&[delete, snapshot("a", "s")]), &expected), Err(ErrorKind::Refused));
}

#[test]
fn version_of_a_volume_follows_its_settings_but_not_its_writes_or_snapshots() {
    let none = VolumeUpdate::default;
    let updates = [
        VolumeUpdate { size_bytes: Some(9 << 20), ..none() },
        VolumeUpdate { iops: Some(1), ..none() },
        VolumeUpdate { reserved: Some(true), ..none() },
        VolumeUpdate { write_cache: Some(false), ..none() },
        VolumeUpdate { labels: [("k".into(), Some("v".into()))].into(), ..none() },
    ];
    let others = [
        Edit::Map("a".into(), words("h"), MapOptions::default()),
        Edit::Rollback(SnapshotName { volume: "a".into(), name: "s".into() }),
    ];

    for edit in updates.map(|update| Edit::UpdateVolume("a".into(), update)).into_iter().chain(others) {
        let mut fixture = pool(&[]);
        let expected = read(&fixture, ObjectName::Volume("a".into()));

        fixture.run(&snapshot("a", "s")).unwrap();
        fixture.catalog.volumes.get_mut("a").unwrap().extras.was_written = true;
        assert_eq!(check(&fixture, &expected), Ok(()));

        fixture.run(&edit).unwrap();
        assert_eq!(check(&fixture, &expected), Err(ErrorKind::Refused), "{edit}");
        assert_eq!(check(&fixture, &without_version(expected)), Ok(()), "{edit}");
    }
}

#[test]
fn version_of_a_mirror_follows_its_settings_but_not_its_copies() {
    for edit in [mirror("a", 61), mirror("a b", 60)] {
        let fixture = pool(&[mirror("a", 60)]);
        let expected = read(&fixture, ObjectName::Mirror("m".into()));

        let fixture = fixture.after(&[Edit::Transfer(TransferEdit::TakeCopy("m".into(), false))]);
        assert_eq!(check(&fixture, &expected), Ok(()));
        assert_eq!(check(&fixture.after(&[edit]), &expected), Err(ErrorKind::Refused));
    }
}

#[test]
fn version_of_a_schedule_follows_its_settings_but_not_its_runs() {
    let schedule = |volumes, every_seconds, keep| {
        Edit::SetSchedule(
            "s".into(),
            ScheduleSettings { volumes: words(volumes), every_seconds, keep, ..ScheduleSettings::default() },
        )
    };

    for (edit, error) in [
        (schedule("a b", 60, 2), ErrorKind::Refused),
        (schedule("a", 61, 2), ErrorKind::Refused),
        (schedule("a", 60, 3), ErrorKind::Refused),
        (rename("a", "c"), ErrorKind::Refused),
        (Edit::DeleteSchedule("s".into()), ErrorKind::NotFound),
    ] {
        let mut fixture = pool(&[schedule("a", 60, 2)]);
        let expected = read(&fixture, ObjectName::Schedule("s".into()));

        fixture.now += 60;
        fixture.run(&Edit::RunSchedule("s".into())).unwrap();
        assert_eq!((fixture.catalog.snapshots.len(), check(&fixture, &expected)), (1, Ok(())));

        fixture.run(&edit).unwrap();
        assert_eq!(check(&fixture, &expected), Err(error), "{edit}");
    }
}

#[test]
fn mirror_loses_no_volume_and_takes_no_other_snapshot_for_a_copy() {
    let mut fixture =
        pool(&[volume("c", ""), mirror("a", 60), Edit::Transfer(TransferEdit::TakeCopy("m".into(), false))]);
    let copy = fixture.catalog.mirrors["m"].pending.clone().unwrap().name;

    assert_eq!(fixture.run(&mirror("b", 60)), Err(ErrorKind::Exists));
    assert_eq!(fixture.run(&mirror("a missing", 60)), Err(ErrorKind::NotFound));

    let mut fixture = fixture.after(&[snapshot("c", &copy), mirror("a b", 60)]);
    assert_eq!(fixture.run(&mirror("a b c", 60)), Err(ErrorKind::Exists));
    assert_eq!(fixture.run(&snapshot("b", &copy)), Err(ErrorKind::InUse));
}

#[test]
fn precondition_gives_a_caller_no_further_rights() {
    let scope = TokenScope { prefix: Some("a".into()), ..TokenScope::default() };
    let token = Token { digest: [1; 32], role: Role::Operator };
    let fixture = pool(&[Edit::Access(AccessEdit::CreateScopedToken("t".into(), token, scope))]);
    let [own, other] = ["a", "b"].map(|name| read(&fixture, ObjectName::Volume(name.into())));
    let delete = |name: &str| Command::Edit(Edit::DeleteVolume { name: name.into(), snapshots: false });
    let token = Credential::Token([1; 32]);

    assert_eq!(send(&fixture, token, &own, delete("a")), Ok(()));
    assert_eq!(send(&fixture, token, &own, delete("b")), Err(ErrorKind::Forbidden));
    assert_eq!(send(&fixture, token, &other, delete("a")), Err(ErrorKind::Forbidden));
    assert_eq!(send(&fixture, Credential::Role(Role::Viewer), &own, delete("a")), Err(ErrorKind::Forbidden));
}

/// Release 0.4 ignores unknown fields of a request, but refuses an unknown command.
#[test]
fn conditional_command_is_not_one_that_release_0_4_knows() {
    let command = Command::If(Vec::new(), Box::new(Command::Grow));

    assert_eq!(serde_json::to_string(&command).unwrap(), r#"{"if":[[],"grow"]}"#);
}
