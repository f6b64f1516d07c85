//! Tests planned restarts with mounts and disks on replicas that the cluster guards.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use interop::star_network::Host;
use interop::target::sparse_file;

use super::file_locks::BlockingCall;
use super::fixture::{Gfs2Cluster, MIB, assert_refused, open, pattern, wait_until};
use super::restarts::{
    CREATE_VOLUME, Operator, PAGE, SHORT_TIMEOUT, disk_stays_exclusive, files_stay, load_stays, locks_stay,
    open_direct, read_all, read_disk, with_operator,
};
use crate::cluster::ClusterEnv;
use crate::cluster::dual_primary::{NODES, drbdadm};
use crate::cluster::fixture::{ClusterSpec, TestCluster};

const TWO_NODE: &str = r#"<cman two_node="1" expected_votes="1"/>"#;
/// The file that the `fence-peer` handler creates.
const HANDLER_MARKER: &str = "fence-peer-has-run";

fn disk(dir: &Path, id: u8, minor: u16) -> PathBuf {
    dir.join(format!("{id}/disk{minor}"))
}

/// Configures `r0` for two primaries, and `r1` for one.
fn configure(dir: &Path) -> Result<()> {
    let resource = |minor: u16, options: &str| {
        let hosts = NODES.map(|id| {
            let disk = disk(dir, id, minor);
            let address = Host(id).address();
            format!("on web{id} {{ disk {}; address {address}:{}; }}\n", disk.display(), 7789 + minor)
        });
        format!(
            "resource r{minor} {{ device minor {minor}; meta-disk internal; {options}\n{}}}\n",
            hosts.concat()
        )
    };

    let marker = dir.join(HANDLER_MARKER);
    let text = [
        "common { net { connect-int 1; } disk { fencing resource-and-stonith; } }\n".to_owned(),
        resource(
            0,
            &format!(
                "net {{ allow-two-primaries yes; }} handlers {{ fence-peer \"touch {}\"; }}",
                marker.display()
            ),
        ),
        resource(1, ""),
    ];

    for id in NODES {
        let etc = dir.join(format!("{id}/root/etc"));
        fs::create_dir_all(&etc)?;
        fs::write(etc.join("drbd.conf"), text.concat())?;
        sparse_file(&disk(dir, id, 0), 64 * MIB)?;
        sparse_file(&disk(dir, id, 1), 8 * MIB)?;
    }
    Ok(())
}

/// Waits until `drbdadm` prints `expected` on both nodes.
fn wait_for_both(cluster: &TestCluster<'_>, command: &str, expected: &str) -> Result<()> {
    NODES.into_iter().try_for_each(|id| {
        wait_until(&format!("web{id}: drbdadm {command} prints {expected}"), || {
            Ok(drbdadm(cluster.member(id), command)?.lines().all(|line| line == expected))
        })
    })
}

fn wait_until_in_sync(cluster: &TestCluster<'_>) -> Result<()> {
    wait_for_both(cluster, "dstate all", "UpToDate/UpToDate")?;
    wait_for_both(cluster, "role r0", "Primary/Primary")
}

/// Mounts GFS2 on a clustered volume on `r0`. `r1` is primary on node 1.
fn mounted<'a>(env: &'a ClusterEnv, spec: &ClusterSpec) -> Result<Gfs2Cluster<'a>> {
    let dir = Gfs2Cluster::directory(env);
    configure(&dir)?;

    let gfs2 = Gfs2Cluster::on_replica(env, spec, disk(&dir, 2, 0), |cluster| {
        for id in NODES {
            drbdadm(cluster.member(id), "-- --force create-md all")?;
            drbdadm(cluster.member(id), "up all")?;
        }

        wait_for_both(cluster, "cstate all", "Connected")?;
        drbdadm(cluster.member(1), "-- --clear-bitmap new-current-uuid all")?;
        wait_for_both(cluster, "dstate all", "UpToDate/UpToDate")?;

        drbdadm(cluster.member(1), "primary all")?;
        drbdadm(cluster.member(2), "primary r0")?;
        wait_until_in_sync(cluster)
    })?;

    gfs2.mount(&NODES, "rw")?;
    Ok(gfs2)
}

fn mounted_on_two_nodes(env: &ClusterEnv) -> Result<Gfs2Cluster<'_>> {
    mounted(env, &ClusterSpec { extra_config: TWO_NODE.into(), ..ClusterSpec::nodes(2) })
}

/// Node 1 has a dirty page for `r1`, so node 2 must not become its primary.
fn single_primary_stays(operator: &Operator<'_, '_>, path: &Path) -> Result<()> {
    let cached = open(path)?;
    let direct = open_direct(path)?;
    operator.stop(1, "")?;

    cached.write_all_at(&pattern(1, PAGE), 0)?;
    let read = BlockingCall::start(move || read_disk(&direct))?;
    operator.run(|gfs2| {
        ["drbdsetup primary 1", "drbdsetup primary 1 --force"]
            .into_iter()
            .try_for_each(|command| assert_refused(&gfs2.on(2).run(command)?, "daemon is restarting"))
    })?;
    operator.start(1)?;

    ensure!(read.join()?? == pattern(1, PAGE), "a write during the restart was lost");
    Ok(cached.sync_all()?)
}

pub fn files_locks_and_disks_stay(env: &ClusterEnv) -> Result<()> {
    let gfs2 = with_operator(mounted_on_two_nodes(env)?, |operator| {
        locks_stay(operator).context("locks")?;
        files_stay(operator).context("files")
    })?;

    // A restart detaches an unused disk, and the daemon does not see the descriptors of the operator's user.
    let path = PathBuf::from(gfs2.on(1).ok("plinth attach /dev/drbd1")?.trim());
    let user = File::open(&path)?;
    let gfs2 =
        with_operator(gfs2, |operator| single_primary_stays(operator, &path)).context("one primary")?;
    drop(user);

    gfs2.on(1).ok(CREATE_VOLUME)?;
    let mut gfs2 = disk_stays_exclusive(gfs2).context("a clustered volume")?;

    wait_until_in_sync(&gfs2.cluster)?;
    let replicated = fs::read(disk(&gfs2.dir, 2, 1))?;
    ensure!(replicated.starts_with(&pattern(1, PAGE)), "a write during the restart was not replicated");
    gfs2.unmount_and_check(&NODES)?;

    let marker = gfs2.dir.join(HANDLER_MARKER);
    ensure!(!marker.exists(), "the fence-peer handler has run for a planned restart");
    gfs2.cluster.kill(1)?;
    wait_until("the fence-peer handler has run for a crash", || Ok(marker.exists()))
}

pub fn load_survives_restarts_of_both_primaries(env: &ClusterEnv) -> Result<()> {
    let gfs2 = with_operator(mounted_on_two_nodes(env)?, load_stays)?;
    wait_until_in_sync(&gfs2.cluster)?;
    gfs2.unmount_and_check(&NODES)?;

    // The end of a disk has each node's own metadata.
    let [one, two] = NODES.map(|id| fs::read(disk(&gfs2.dir, id, 0)));
    ensure!(one?[..63 * MIB as usize] == two?[..63 * MIB as usize], "the replicas differ");
    Ok(())
}

/// Node 1 resumes during its resync, and so reads from node 2, which must not restart yet.
fn resync_delays_only_the_peer(operator: &Operator<'_, '_>) -> Result<()> {
    fs::write(operator.path(1, "resynced"), pattern(1, MIB as usize))?;
    let file = File::open(operator.path(1, "resynced"))?;
    operator.stop(1, "")?;

    let remote = open(&operator.path(2, "resynced"))?;
    remote.write_all_at(&pattern(2, MIB as usize), 0)?;
    remote.sync_all()?;
    operator.run(|gfs2| drbdadm(gfs2.on(2), "pause-sync r0").map(drop))?;
    operator.start(1)?;

    ensure!(read_all(&file)? == pattern(2, MIB as usize), "the restarted node has read its stale disk");
    operator.refused(2, "plinth restart --check", "also primary on its peer")?;
    operator.refused(1, "plinth restart --check", "is not up to date here")?;
    operator.run(|gfs2| drbdadm(gfs2.on(2), "resume-sync r0").map(drop))
}

/// Node 2 writes and dies while node 1 has no daemon. Node 1 lacks that write, so it must not resume.
fn peer_dies(operator: &Operator<'_, '_>) -> Result<()> {
    fs::write(operator.path(1, "file"), "old")?;
    let file = File::open(operator.path(1, "file"))?;
    operator.stop(1, SHORT_TIMEOUT)?;

    let remote = open(&operator.path(2, "file"))?;
    remote.write_all_at(b"new", 0)?;
    remote.sync_all()?;
    drop(remote);

    operator.run(|gfs2| {
        gfs2.cluster.kill(2)?;
        gfs2.cluster.launch(1)
    })?;
    ensure!(read_all(&file).is_err(), "the mount has resumed without the peer's write");
    drop(file);

    operator.run(|gfs2| {
        ensure!(drbdadm(gfs2.on(1), "role r0")?.starts_with("Secondary"), "a stale replica was promoted");
        gfs2.ok(1, "umount.fuse.gfs2")?;
        remount(gfs2, 2, &NODES)
    })?;

    ensure!(fs::read(operator.path(1, "file"))? == b"new", "the peer's write was lost");
    Ok(())
}

/// Node 1 is fenced once its restart has timed out, and node 2 may then take over.
fn no_new_daemon(operator: &Operator<'_, '_>) -> Result<()> {
    let mut options = File::options();
    let file = options.read(true).write(true).create_new(true).open(operator.path(1, "last"))?;
    file.write_all_at(b"acknowledged", 0)?;
    operator.stop(1, SHORT_TIMEOUT)?;

    ensure!(read_all(&file).is_err(), "the mount still works without a daemon");
    drop(file);
    operator.expect_fences(1)?;

    operator
        .run(|gfs2| wait_until("node 2 is promoted", || Ok(gfs2.on(2).run("drbdsetup primary 1")?.ok())))?;
    ensure!(
        fs::read(operator.path(2, "last"))? == b"acknowledged",
        "a write from before the restart was lost"
    );

    operator.run(|gfs2| {
        remount(gfs2, 1, &[1])?;
        ensure!(drbdadm(gfs2.on(1), "role r1")?.trim() == "Secondary/Primary", "node 1 has taken r1 back");
        drbdadm(gfs2.on(1), "secondary r1").map(drop)
    })
}

/// Starts the daemon of node `dead`, and mounts the file system on the nodes `unmounted`.
fn remount(gfs2: &mut Gfs2Cluster<'_>, dead: u8, unmounted: &[u8]) -> Result<()> {
    gfs2.restart_daemons(&[dead])?;
    wait_until_in_sync(&gfs2.cluster)?;

    for &id in unmounted {
        wait_until("the volume is active again", || {
            Ok(gfs2.on(id).ok("plinth devices")?.contains(&gfs2.device))
        })?;
    }
    gfs2.mount(unmounted, "rw")
}

pub fn failures_lose_no_data(env: &ClusterEnv) -> Result<()> {
    // The third node remembers the restart when node 2 dies, so only the replica keeps node 1 from resuming.
    let gfs2 = with_operator(mounted(env, &ClusterSpec::nodes(3))?, |operator| {
        resync_delays_only_the_peer(operator).context("a paused resync")?;
        no_new_daemon(operator).context("no new daemon")?;
        peer_dies(operator).context("the peer dies")
    })?;

    gfs2.unmount_and_check(&NODES)
}
