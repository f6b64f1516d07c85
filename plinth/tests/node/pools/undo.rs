//! Tests the trash, locks, protection groups and refreshed clones through the commands, on the node and through the API.

use serde_json::json;

use super::Pool;

impl Pool {
    /// The options with which a command uses the API as a superuser.
    pub(super) fn superuser_options(&self) -> String {
        let token = self.run("token create root --role admin --superuser");
        let file = self.rig.root.write_file("/token", token["secret"].as_str().unwrap());

        format!("--api {} --token-file {}", self.run("web")["url"].as_str().unwrap(), file.display())
    }

    fn map(&self, volume: &str) -> u64 {
        self.run(&format!("volume map tank/{volume} --host b"))["lun"].as_u64().unwrap()
    }
}

#[test]
fn deleted_volume_and_snapshot_come_back_after_a_crash() {
    let mut pool = Pool::new(&[]);
    let volume = pool.run("volume create tank/db --size 1G --host b");
    assert!(pool.write("b", 1, 1));
    pool.run("snapshot create tank/db@monday");
    assert!(pool.write("b", 1, 2));

    pool.run("snapshot delete tank/db@monday --yes");
    pool.run("volume unmap tank/db --host b");
    pool.run("volume delete tank/db --yes");
    pool.run("volume create tank/db --size 1M");
    pool.crash();

    pool.refuses("volume undelete tank/db", "--as");
    assert_eq!(pool.run("volume undelete tank/db --as old")["wwn"], volume["wwn"]);
    pool.run("snapshot undelete tank/old@monday");
    pool.run("volume clone tank/old@monday tank/test");
    assert_eq!(["old", "test"].map(|name| pool.read("b", pool.map(name))), [Some(2), Some(1)]);

    pool.run("volume delete tank/db --purge --yes");
    assert_eq!(pool.run("trash list"), json!([]));
}

#[test]
fn locked_snapshot_withstands_root_and_the_strongest_token() {
    let pool = Pool::new(&["--web", "0"]);
    let api = pool.superuser_options();
    pool.run("volume create tank/db --size 8M");
    pool.run("snapshot create tank/db@monday");
    pool.refuses("snapshot lock tank/db@monday --until 1d", "not confirmed");
    assert!(
        pool.run(&format!("snapshot lock tank/db@monday --until 2d --yes {api}"))["locked_until"].is_u64()
    );

    for line in [
        "snapshot delete tank/db@monday --purge",
        "volume delete tank/db --snapshots",
        "snapshot lock tank/db@monday --until 1d",
        "pool delete tank",
    ] {
        pool.refuses(&format!("{line} --yes"), "is locked until");
        pool.refuses(&format!("{line} --yes {api}"), "is locked until");
    }

    pool.refuses("pool export tank --yes", "is locked until");
    assert_eq!(pool.run("snapshot list tank").as_array().unwrap().len(), 1);
}

#[test]
fn group_is_rolled_back_and_its_clone_refreshed_through_the_api() {
    let pool = Pool::new(&["--web", "0"]);
    let api = pool.superuser_options();
    let run = |line: &str| pool.run(&format!("{line} {api}"));
    for name in ["db", "log"] {
        run(&format!("volume create tank/{name} --size 8M --host b"));
    }

    run("protection-group create tank/app db");
    run("snapshot schedule set tank/daily --group app --every 365d --keep-daily 7");
    assert_eq!(run("protection-group add tank/app log")["schedules"], json!(["daily"]));
    let schedule = &run("snapshot schedule list tank")[0];
    assert_eq!((&schedule["volumes"], &schedule["retention"]["daily"]), (&json!(["db", "log"]), &json!(7)));

    assert!(pool.write("b", 1, 1) && pool.write("b", 2, 2));
    run("protection-group snapshot tank/app@first");
    assert!(pool.write("b", 1, 3) && pool.write("b", 2, 4));
    let clone = run("volume clone tank/db@first tank/test --host b");
    run("protection-group rollback tank/app@first --keep-as second --yes");

    let refreshed = run("volume refresh tank/test --from db@second --yes");
    assert_eq!((&refreshed["wwn"], &refreshed["mappings"]), (&clone["wwn"], &clone["mappings"]));
    assert_eq!([1, 2, 3].map(|lun| pool.read("b", lun)), [Some(1), Some(2), Some(3)]);

    run("snapshot delete tank/db@second --yes");
    run("snapshot undelete tank/db@second");
    run("volume delete tank/test --yes");
    assert_eq!(run("trash purge tank/test --yes")["changed"], true);
}
