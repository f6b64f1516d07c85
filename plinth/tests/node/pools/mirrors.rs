//! Tests mirrors between two daemons, and backups.

use testkit::ports::reserve_port;
use testkit::wait::wait_for;

use super::Pool;

#[test]
fn mirror_is_tested_promoted_and_failed_back() {
    let [mut source, mut remote] = [Pool::new(&[]), Pool::new(&[])];
    let port = reserve_port();
    source.run("volume create tank/db --size 1T --host b");
    assert!(source.write("b", 1, 1));
    let [revoked, current] = ["/old", "/new"].map(|file| {
        let accepted = remote.run(&format!("mirror accept tank/db --listen 127.0.0.1:{port} --new-key"));
        let key = source.rig.root.write_file(file, accepted["key"].as_str().unwrap());
        format!("mirror create tank/db --to plinth://127.0.0.1:{port}/tank --key-file {}", key.display())
    });
    source.refuses(&revoked, "key");
    source.run(&current);
    source.run("mirror sync tank/db");
    let other = remote.run(&format!("mirror accept tank/other --listen 127.0.0.1:{port}"));
    source.rig.write("/new", other["key"].as_str().unwrap());
    source.refuses(&current, "not confirmed");
    remote.refuses("volume map tank/db --host b", "mirror");
    remote.run("mirror test tank/db --host b");

    assert!(source.write("b", 1, 2));
    source.crash();
    remote.crash();
    source.run("mirror sync tank/db");
    assert!(source.write("b", 1, 3));
    remote.run("mirror promote tank/db --host b --yes");
    assert_eq!([1, 2].map(|lun| remote.read("b", lun)), [Some(1), Some(2)]);
    source.refuses("mirror sync tank/db", "promoted");

    source.refuses("mirror failback tank/db --yes", "volume unmap");
    source.run("volume unmap tank/db --host b");
    source.refuses("mirror failback tank/db --yes", "still mapped at the other site");
    source.refuses("volume map tank/db --host b", "mirror");
    assert!(remote.write("b", 2, 4));
    remote.run("volume unmap tank/db --host b");
    assert_eq!(source.run("mirror failback tank/db --yes")["role"], "source");

    // After a restart, the host may have a stale device, so it can get another LUN.
    let lun = source.run("volume map tank/db --host b")["lun"].as_u64().unwrap();
    assert_eq!(source.read("b", lun), Some(4));
    remote.refuses("volume map tank/db --host b", "mirror");
    assert!(!(source.rig.log() + &remote.rig.log()).contains("plinth-mirror-1-"));
}

#[test]
fn new_destination_gets_a_copy_before_the_next_interval() {
    let [source, remote] = [Pool::new(&[]), Pool::new(&[])];
    let port = reserve_port();
    source.run("volume create tank/db --size 8M");

    for name in ["first", "second"] {
        let accepted =
            remote.run(&format!("mirror accept tank/{name} --listen 127.0.0.1:{port} --prefix {name}-"));
        let key = source.rig.root.write_file("/key", accepted["key"].as_str().unwrap());
        let to = format!("--to plinth://127.0.0.1:{port}/tank --key-file {}", key.display());

        source.run(&format!("mirror create tank/db {to} --every 1d --yes"));
        wait_for("the copy", || {
            [source.run("mirror show tank/db"), remote.run(&format!("mirror show tank/{name}"))]
                .iter()
                .all(|mirror| !mirror["last_copy"].is_null() && mirror["transfer"].is_null())
        });
    }
}

#[test]
fn incremental_backups_restore_only_in_order_and_in_full() {
    let pool = Pool::new(&[]);
    let [full, changes, short] =
        ["/full", "/changes", "/short"].map(|name| pool.rig.path(name).display().to_string());
    pool.run("volume create tank/db --size 1T --host b");
    assert!(pool.write("b", 1, 1));
    let base = pool.run(&format!("backup tank/db {full} --verify"));
    assert!(pool.write("b", 1, 2));
    let since = base["snapshot"].as_str().unwrap();
    assert_eq!(pool.run(&format!("backup tank/db {changes} --since {since}"))["data_bytes"], 4096);
    std::fs::write(&short, std::fs::read(&changes).unwrap().split_last().unwrap().1).unwrap();

    pool.refuses(&format!("restore {changes} tank/copy --create"), since);
    pool.run(&format!("restore {full} tank/copy --create"));
    pool.refuses(&format!("restore {short} tank/copy --yes"), "ends early");
    pool.run("volume map tank/copy --host b");
    assert_eq!(pool.read("b", 2), Some(1));
    pool.run("volume unmap tank/copy --host b");
    pool.run(&format!("restore {changes} tank/copy --yes"));
    pool.run("volume map tank/copy --host b");
    assert_eq!(pool.read("b", 2), Some(2));
}
