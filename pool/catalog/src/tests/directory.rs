//! How pools' copies and the cluster's directory affect each other.

use serde_json::json;

use super::*;
use crate::directory::*;

const INITIATOR: &str = "iqn.2001-04.com.example:a";

/// A directory that is stored and read back after each step.
#[derive(Clone, Default)]
struct Cluster {
    directory: Directory,
    id: u64,
    time: u64,
}

fn decode(entries: &StoredEntries) -> Directory {
    let section = |wanted: &str| {
        let entries = entries.iter().filter(|((section, _), _)| *section == wanted);
        entries.map(|((_, name), value)| (name.as_str(), value)).collect()
    };

    Directory::decode(section).unwrap()
}

impl Cluster {
    fn context(&mut self) -> ChangeContext {
        self.time += 1;
        ChangeContext { time: self.time, id: self.id + self.time }
    }

    fn store(&mut self, directory: &Directory) {
        self.directory = decode(&directory.encode());
        assert_eq!(self.directory, *directory);
    }

    /// Does what a pool's thread does, and returns the conflicts.
    fn sync(&mut self, address: &str, pool: &mut Fixture) -> Vec<String> {
        let copy = pool.copy();
        if !self.directory.authority(address, &copy).is_some_and(|known| known.is_settled(&copy)) {
            let mut directory = self.directory.clone();
            directory.register(address, &copy, self.context());
            self.store(&directory);
        }

        let registration = self.directory.authority(address, &copy).unwrap();
        let FollowPlan { changes, conflicts } = pool.catalog.follow(registration, 1);
        for change in Change::decode_all(&Change::encode_all(&changes).unwrap()).unwrap().0 {
            assert!(pool.has_format_2 || change.journal_version() < 4);
            pool.catalog.apply(change);
        }

        assert_eq!(pool.catalog.follow(registration, 2).changes, []);
        conflicts
    }

    fn try_change(
        &mut self,
        credential: Credential,
        pool: Option<&str>,
        edit: Edit,
    ) -> Result<bool, ErrorKind> {
        let Edit::Access(edit) = edit else { panic!("{edit} is not about hosts or tokens") };
        let caller = Caller { name: "test".into(), credential };
        let request = AccessChange {
            caller,
            pool: pool.map(Into::into),
            edit,
            preconditions: Vec::new(),
            is_checked: false,
        };

        let mut directory = self.directory.clone();
        let changed = directory.change(&request, self.context()).map_err(|error| error.kind)?;
        self.store(&directory);
        Ok(changed)
    }

    fn change(&mut self, edit: Edit) {
        assert_eq!(self.try_change(Credential::Role(Role::Admin), None, edit), Ok(true));
    }
}

impl Fixture {
    /// A pool as release 0.4 has left it.
    fn legacy(edits: &[Edit]) -> Fixture {
        Fixture { has_format_2: true, ..Fixture::default() }.after(edits)
    }

    fn copy(&self) -> PoolCopy {
        PoolCopy::of(&self.catalog, "uuid", self.has_format_2)
    }

    fn secret_of_a(&self) -> Option<&str> {
        Some(self.catalog.hosts["a"].secret.as_ref()?.0.trim_end_matches('-'))
    }

    fn names(&self) -> Vec<&String> {
        self.catalog.hosts.keys().chain(self.catalog.tokens.keys()).collect()
    }
}

fn secret(text: &str) -> Edit {
    update("a", HostUpdate { secret: Some(Secret(format!("{text:-<12}"))), ..HostUpdate::default() })
}

fn token(name: &str, digest: u8, is_cluster_wide: bool) -> Edit {
    let scope = TokenScope { is_cluster_wide, ..TokenScope::default() };

    Edit::Access(AccessEdit::CreateScopedToken(
        name.into(),
        Token { digest: [digest; 32], role: Role::Admin },
        scope,
    ))
}

fn delete_token(name: &str) -> Edit {
    Edit::Access(AccessEdit::DeleteToken(name.into()))
}

/// A cluster whose pool `tank` has the host `a` and a volume.
fn cluster() -> (Cluster, Fixture) {
    let mut cluster = Cluster::default();
    let mut tank = Fixture::legacy(&[host("a", ""), secret("first"), volume("v", "a"), token("ci", 1, true)]);
    cluster.sync("tank", &mut tank);

    (cluster, tank)
}

#[test]
fn migration_keeps_every_copy_in_any_order() {
    let pools = || {
        [
            (
                "one",
                Fixture::legacy(&[
                    host("a", ""),
                    secret("x"),
                    host("b", ""),
                    token("all", 1, true),
                    token("t", 2, true),
                ]),
            ),
            (
                "two",
                Fixture::legacy(&[
                    host("a", ""),
                    secret("y"),
                    host("b", ""),
                    token("all", 1, true),
                    token("t", 3, false),
                ]),
            ),
            ("old", Fixture::with(&[host("b", ""), host("c", ""), token("all", 1, false)])),
        ]
    };

    for first in 0..3 {
        let mut cluster = Cluster::default();
        let mut pools = pools();
        pools.rotate_left(first);
        let before = pools.each_ref().map(|(_, pool)| pool.catalog.access_set());

        for _ in 0..2 {
            for (address, pool) in &mut pools {
                cluster.sync(address, pool);
            }
        }
        assert_eq!(pools.each_ref().map(|(_, pool)| pool.catalog.access_set()), before);

        let mut new = Fixture::legacy(&[]);
        cluster.sync("new", &mut new);
        assert_eq!(new.names(), ["b", "all"]);
    }
}

#[test]
fn pool_that_migrates_late_does_not_undo_a_revocation() {
    let (mut cluster, _) = cluster();
    let mut late = Fixture::legacy(&[
        host("a", ""),
        secret("other"),
        host("b", ""),
        volume("v", "a"),
        token("ci", 1, true),
        token("own", 2, false),
    ]);

    cluster.change(secret("second"));
    cluster.change(delete_token("ci"));
    assert_eq!(cluster.try_change(Credential::Role(Role::Admin), None, delete_token("own")), Ok(false));

    let agrees_on = |initiator| cluster.directory.agrees_on("late", &late.copy(), initiator);
    assert_eq!([INITIATOR, "iqn.2001-04.com.example:b"].map(agrees_on), [false, true]);
    assert!(!cluster.directory.agrees_on_tokens("late", &late.copy()));

    cluster.sync("late", &mut late);
    assert_eq!((late.secret_of_a(), late.catalog.volumes["v"].mappings.len()), (Some("second"), 1));
    assert_eq!(late.names(), ["a", "b"]);
}

#[test]
fn offline_pool_admits_nobody_with_an_outdated_record() {
    let (mut cluster, mut tank) = cluster();
    for round in 0..100 {
        cluster.change(secret(&round.to_string()));
    }
    assert!(!cluster.directory.agrees_on("tank", &tank.copy(), INITIATOR));

    cluster.sync("tank", &mut tank);
    assert!(cluster.directory.agrees_on("tank", &tank.copy(), INITIATOR));
    assert_eq!(
        (tank.secret_of_a(), tank.catalog.audit.back().map(|entry| entry.caller.as_str())),
        (Some("99"), Some("test"))
    );
}

#[test]
fn restored_directory_does_not_overwrite_a_newer_copy() {
    for later_changes in [0, 2, 5] {
        let (mut cluster, mut tank) = cluster();
        let backup = cluster.directory.clone();
        cluster.change(secret("second"));
        cluster.change(delete_token("ci"));
        cluster.sync("tank", &mut tank);

        cluster.directory = backup;
        for number in 0..later_changes {
            cluster.change(host(&format!("h{number}"), ""));
        }

        cluster.sync("tank", &mut tank);
        assert_eq!((tank.secret_of_a(), tank.catalog.tokens.len()), (Some("second"), 0));
        assert_eq!(cluster.directory.common().tokens.len(), 0);
    }
}

#[test]
fn revocation_after_a_restore_reaches_a_newer_copy() {
    let (mut cluster, mut tank) = cluster();
    let backup = cluster.directory.clone();
    cluster.change(secret("second"));
    cluster.sync("tank", &mut tank);

    cluster.directory = backup;
    cluster.change(secret("third"));
    cluster.sync("tank", &mut tank);
    assert_eq!(tank.secret_of_a(), Some("third"));
}

#[test]
fn change_by_release_0_4_is_kept() {
    let (mut cluster, tank) = cluster();
    let mut tank = tank.after(&[secret("second")]);

    cluster.sync("tank", &mut tank);
    assert_eq!(tank.secret_of_a(), Some("second"));
}

#[test]
fn imported_pool_shares_its_free_hosts_and_no_tokens() {
    let (mut cluster, mut tank) = cluster();
    let mut imported =
        Fixture::legacy(&[host("a", ""), secret("own"), host("b", ""), token("foreign", 2, true)]);
    imported.run(&Edit::Access(AccessEdit::Adopt)).unwrap();

    cluster.sync("imported", &mut imported);
    cluster.sync("tank", &mut tank);
    assert_eq!([tank.names(), imported.names()], [["a", "b", "ci"]; 2]);
    assert_eq!([tank.secret_of_a(), imported.secret_of_a()], [Some("first"), Some("own")]);
}

#[test]
fn import_gives_no_volume_to_a_group_that_only_has_the_same_name() {
    let mut cluster = Cluster::default();
    let mut tank = Fixture::legacy(&[host("a", "esx"), volume("v", "esx")]);
    let mut imported = Fixture::legacy(&[host("b", "esx"), volume("w", "esx")]);
    imported.run(&Edit::Access(AccessEdit::Adopt)).unwrap();

    cluster.sync("tank", &mut tank);
    cluster.sync("imported", &mut imported);
    cluster.sync("tank", &mut tank);
    assert_eq!([tank.names(), imported.names()], [["a"], ["b"]]);
}

#[test]
fn exported_pool_returns_with_the_latest_secret() {
    let (mut cluster, mut tank) = cluster();
    cluster.directory.retain_pools(|_| false);
    cluster.change(secret("second"));
    cluster.change(delete_token("ci"));

    tank.run(&Edit::Access(AccessEdit::Adopt)).unwrap();
    cluster.sync("tank", &mut tank);
    assert_eq!((tank.secret_of_a(), tank.catalog.tokens.len()), (Some("second"), 0));
}

#[test]
fn pool_of_a_joining_node_keeps_its_hosts() {
    let (mut cluster, _) = cluster();
    let mut alone = Cluster { id: 1000, ..Cluster::default() };
    let mut own = Fixture::legacy(&[host("a", ""), secret("own"), volume("v", "a")]);
    alone.sync("own", &mut own);

    let mut entries = alone.directory.encode();
    entries.extend(cluster.directory.encode());
    cluster.directory = decode(&entries);

    cluster.sync("own", &mut own);
    assert_eq!((own.secret_of_a(), own.catalog.volumes["v"].mappings.len()), (Some("own"), 1));
}

#[test]
fn recreated_host_does_not_inherit_mappings() {
    let (mut cluster, mut tank) = cluster();
    let id = cluster.directory.host_id("a");
    cluster.change(Edit::Access(AccessEdit::DeleteHost("a".into())));
    cluster.change(host("a", ""));

    cluster.sync("tank", &mut tank);
    assert!(tank.catalog.volumes["v"].mappings.is_empty());
    assert_ne!(cluster.directory.host_id("a"), id);
}

#[test]
fn lun_conflict_does_not_hold_up_a_revocation() {
    let (mut cluster, tank) = cluster();
    let as_lun_1 = MapOptions { lun: Some(1), ..MapOptions::default() };
    let mut tank =
        tank.after(&[host("b", "g"), volume("w", ""), Edit::Map("w".into(), words("g"), as_lun_1)]);
    cluster.sync("tank", &mut tank);

    cluster.change(update("a", HostUpdate { add_groups: words("g"), ..HostUpdate::default() }));
    cluster.change(secret("second"));
    assert_eq!(cluster.sync("tank", &mut tank).len(), 1);
    assert_eq!((tank.secret_of_a(), tank.catalog.hosts["a"].groups.len()), (Some("second"), 0));

    tank.run(&Edit::Unmap("w".into(), words("g"))).unwrap();
    assert_eq!((cluster.sync("tank", &mut tank).len(), tank.catalog.hosts["a"].groups.len()), (0, 1));
}

#[test]
fn token_of_one_pool_changes_no_other() {
    let (mut cluster, _) = cluster();
    let mut other = Fixture::legacy(&[host("a", ""), token("own", 2, false)]);
    cluster.sync("other", &mut other);

    let own = Credential::Token([2; 32]);
    let results =
        [None, Some("tank"), Some("other")].map(|pool| cluster.try_change(own, pool, secret("second")));
    assert_eq!(results, [Err(ErrorKind::Login), Err(ErrorKind::Login), Ok(true)]);
    assert_eq!(
        cluster.directory.pools()["tank"].records().hosts["a"].secret,
        Some(Secret("first-------".into()))
    );
}

#[test]
fn handwritten_host_is_validated() {
    let entry = |record| json!({ "format": 1, "all": record });
    let a = entry(json!({ "initiators": [INITIATOR], "secret": null }));
    let validate = |record| Directory::validate_host("b", &entry(record), [("a", &a)].into_iter()).is_ok();

    let other = "iqn.2001-04.com.example:b";
    assert!(validate(json!({ "initiators": [other], "secret": "long-enough-secret" })));
    for record in [
        json!({ "initiators": [other] }),
        json!({ "initiators": [other], "secret": "short" }),
        json!({ "initiators": [other.to_uppercase()], "secret": null }),
        json!({ "initiators": [INITIATOR], "secret": null }),
    ] {
        assert!(!validate(record.clone()), "{record}");
    }
}
