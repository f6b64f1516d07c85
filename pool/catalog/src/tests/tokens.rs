//! What tokens with a prefix, an expiry or one pool may do.

use super::*;

fn token(name: &str, digest: u8, scope: TokenScope) -> Edit {
    token_with_terms(name, digest, scope, TokenTerms::default())
}

fn token_with_terms(name: &str, digest: u8, scope: TokenScope, terms: TokenTerms) -> Edit {
    Edit::Access(AccessEdit::create_token(
        name,
        Token { digest: [digest; 32], role: Role::Admin },
        scope,
        terms,
    ))
}

fn check(fixture: &Fixture, digest: u8, command: &Command) -> Result<(), ErrorKind> {
    let caller = Caller { name: "test".into(), credential: Credential::Token([digest; 32]) };

    fixture.catalog.authorize(&caller, command, fixture.now).map(drop).map_err(|error| error.kind)
}

fn schedule(name: &str, volumes: &str) -> Edit {
    Edit::SetSchedule(
        name.into(),
        ScheduleSettings {
            volumes: words(volumes),
            every_seconds: 9,
            keep: 1,
            ..ScheduleSettings::default()
        },
    )
}

#[test]
fn prefix_token_reaches_nothing_outside_its_prefix() {
    let scope = TokenScope { is_cluster_wide: true, prefix: Some("p-".into()), ..TokenScope::default() };
    let fixture = Fixture { has_format_2: true, ..Fixture::default() }.after(&[
        token("t", 1, scope.clone()),
        host("other", "all p-mixed"),
        host("gone", ""),
        host("p-own", "p-group"),
        host("p-lent", "p-lent-group"),
        volume("db", "p-lent-group gone"),
        volume("p-db", ""),
        schedule("p-both", "db p-db"),
        Edit::Unmap("db".into(), words("gone")),
        Edit::Access(AccessEdit::DeleteHost("gone".into())),
    ]);

    let none = HostUpdate::default;
    let snapshot_of = |volume: &str| SnapshotName { volume: volume.into(), name: "s".into() };
    let clone = |source: &str| {
        Edit::CreateVolume(NewVolume {
            name: "p-c".into(),
            source: Some(source.into()),
            ..NewVolume::default()
        })
    };
    let rename =
        |old: &str, new: &str| Edit::RenameVolume(old.into(), VolumeRename { name: new.into(), wwn: None });

    for edit in [
        volume("p-new", "p-own p-group"),
        clone("p-db@s"),
        rename("p-db", "p-new"),
        host("p-new", "p-group"),
        host("p-lent", "p-lent-group"),
        update("p-own", HostUpdate { chap: Some(false), ..none() }),
        schedule("p-new", "p-db"),
        release("p-own", &[1]),
    ] {
        assert_eq!(check(&fixture, 1, &Command::Edit(edit.clone())), Ok(()), "{edit}");
    }

    let edits = [
        volume("new", ""),
        volume("p-new", "other"),
        volume("p-new", "p-mixed"),
        clone("db@s"),
        rename("db", "p-new"),
        rename("p-db", "new"),
        snapshot("p-db db", "s"),
        Edit::RollbackWithSize(snapshot_of("db")),
        Edit::MapSnapshot(snapshot_of("db"), words("p-own"), SnapshotMapOptions::default()),
        Edit::Unmap("db".into(), words("p-lent-group")),
        Edit::DeleteVolume { name: "db".into(), snapshots: true },
        schedule("p-new", "db"),
        schedule("p-both", "p-db"),
        Edit::DeleteSchedule("p-both".into()),
        release("other", &[1]),
        release("gone", &[1]),
        host("new", ""),
        host("p-new", "all"),
        host("p-new", "p-lent-group"),
        update("other", none()),
        update("p-lent", HostUpdate { chap: Some(false), ..none() }),
        update("p-own", HostUpdate { add_groups: words("p-mixed"), ..none() }),
        update("p-own", HostUpdate { add_initiators: words("IQN.2001-04.com.example:gone"), ..none() }),
        token("p-token", 2, scope),
        Edit::Access(AccessEdit::DeleteToken("t".into())),
        Edit::Retire(true),
    ];
    let others = [
        Command::Grow,
        Command::Disconnect("p-mixed".into()),
        Query::Volume("db".into()).into(),
        Query::Snapshot(snapshot_of("db")).into(),
        Query::Audit(PageRequest::default()).into(),
        Query::Mirrors(PageRequest::default()).into(),
    ];

    for command in edits.into_iter().map(Command::Edit).chain(others) {
        assert_eq!(check(&fixture, 1, &command), Err(ErrorKind::Forbidden), "{command:?}");
    }
}

#[test]
fn token_expires_and_cannot_create_a_stronger_one() {
    let cluster_wide = TokenScope { is_cluster_wide: true, ..TokenScope::default() };
    let expiring = |expires| TokenScope { expires: Some(expires), ..cluster_wide.clone() };
    let mut fixture = Fixture { has_format_2: true, ..Fixture::default() }
        .after(&[token("pool", 1, TokenScope::default()), token("brief", 2, expiring(100))]);

    for (digest, scope, is_allowed) in [
        (1, TokenScope::default(), true),
        (1, cluster_wide.clone(), false),
        (2, expiring(100), true),
        (2, expiring(101), false),
        (2, TokenScope::default(), false),
        (2, TokenScope { is_superuser: true, ..expiring(100) }, false),
    ] {
        let edit = token("new", 3, scope);
        assert_eq!(check(&fixture, digest, &Command::Edit(edit.clone())).is_ok(), is_allowed, "{edit}");
    }

    assert_eq!(fixture.run(&token("brief", 2, TokenScope::default())), Err(ErrorKind::Exists));
    fixture.now = 100;
    assert_eq!(check(&fixture, 2, &Command::Activity), Err(ErrorKind::Login));
}

#[test]
fn prefix_ends_at_a_separator_unless_an_earlier_release_stored_it() {
    let scope = TokenScope { prefix: Some("web".into()), ..TokenScope::default() };
    let fixture = Fixture { has_format_2: true, ..Fixture::default() }.after(&[
        token_with_terms("new", 1, scope.clone(), TokenTerms::new(None, Role::Admin, Some("web"))),
        token("old", 2, scope),
    ]);

    let covers = |digest, name: &str| check(&fixture, digest, &Command::Edit(volume(name, ""))).is_ok();
    assert!(["web", "web-1", "web.db", "web_2"].iter().all(|name| covers(1, name)));
    assert_eq!([covers(1, "webshop"), covers(2, "webshop")], [false, true]);
}

#[test]
fn token_ends_with_its_creator() {
    let child = |name, digest, creator| {
        let terms = TokenTerms::new(Some(Creator::Token([creator; 32])), Role::Admin, None);
        token_with_terms(name, digest, TokenScope::default(), terms)
    };
    let edits = [
        token("first", 1, TokenScope::default()),
        child("second", 2, 1),
        child("third", 3, 2),
        token("other", 4, TokenScope::default()),
    ];

    let fixture = Fixture::with(&edits).after(&[Edit::Access(AccessEdit::DeleteToken("first".into()))]);
    assert_eq!(Vec::from_iter(fixture.catalog.tokens.keys()), ["other"]);
    assert!(fixture.catalog.extensions.is_empty());

    // An earlier release deletes only the token itself.
    let mut fixture = Fixture::with(&edits);
    assert_eq!(check(&fixture, 3, &Command::Activity), Ok(()));
    fixture.catalog.tokens.remove("first");
    assert_eq!(check(&fixture, 3, &Command::Activity), Err(ErrorKind::Login));
}

#[test]
fn node_token_releases_only_the_luns_of_a_host_whose_secret_it_has() {
    let secret = |host: &str| Some(Secret(format!("the-secret-of-{host}")));
    let node_token = |name: &str, digest: u8, terms| {
        let token = Token { digest: [digest; 32], role: Role::Node };
        Edit::Access(AccessEdit::create_token(name, token, TokenScope::default(), terms))
    };
    let fixture = Fixture { has_format_2: true, ..Fixture::default() }.after(&[
        node_token("new", 1, TokenTerms::new(None, Role::Node, None)),
        node_token("old", 2, TokenTerms::default()),
        host("a", ""),
        host("no-chap", ""),
        update("a", HostUpdate { secret: secret("a"), ..HostUpdate::default() }),
    ]);

    for (digest, host, secret, expected) in [
        (1, "a", secret("a"), Ok(())),
        (1, "a", secret("b"), Err(ErrorKind::Forbidden)),
        (1, "a", None, Err(ErrorKind::Forbidden)),
        (1, "deleted", None, Err(ErrorKind::Forbidden)),
        (1, "no-chap", None, Ok(())),
        (2, "a", None, Ok(())),
    ] {
        let initiator = format!("IQN.2001-04.com.example:{host}");
        let release = LunRelease { initiator, luns: [1].into(), sequence: 0, secret };
        assert_eq!(check(&fixture, digest, &Command::Edit(Edit::ReleaseLuns(release))), expected, "{host}");
    }
}
