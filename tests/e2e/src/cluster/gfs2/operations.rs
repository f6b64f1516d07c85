//! Tests of administrative operations on a mounted file system, and of node failures.

use std::fs::{self, File};
use std::io::Write;

use anyhow::{Context, Result, ensure};
use rustix::fs::{FlockOperation, flock};
use rustix::process::{Pid, Signal, kill_process};
use testkit::command::TestCommand;

use super::file_locks::BlockingCall;
use super::fixture::{Gfs2Cluster, MIB, assert_errno, assert_refused, open, pattern, wait_until};
use super::workload::Writer;
use crate::cluster::ClusterEnv;
use crate::cluster::fixture::ClusterSpec;
use crate::cluster::quorum_disk::KILL_ORDER;
use crate::cluster::storage_server::LABEL;

const ALL_NODES: [u8; 3] = [1, 2, 3];

/// Syncs the nodes' usage statistics, then returns the file system's total and free bytes.
fn total_and_free_bytes(gfs2: &Gfs2Cluster<'_>, ids: &[u8]) -> Result<(u64, u64)> {
    ids.iter().try_for_each(|id| gfs2.ok(*id, "gfs2_tool sync").map(drop))?;
    let all = rustix::fs::statvfs(gfs2.at(ids[0]))?;
    Ok((all.f_blocks * all.f_frsize, all.f_bfree * all.f_frsize))
}

/// Adds a third node to a full file system with two journals. Each refusal must name the next step.
fn grow_for_third_node(gfs2: &Gfs2Cluster<'_>) -> Result<()> {
    assert_refused(&gfs2.run(3, &format!("mount.gfs2 {}", gfs2.device))?, "gfs2_jadd")?;
    let mut file = File::create(gfs2.at(2).join("fill"))?;
    let chunk = pattern(1, MIB as usize);
    assert_errno(
        "writing more than the free space",
        (0..48).try_for_each(|_| file.write_all(&chunk)),
        libc::ENOSPC,
    )?;

    let (before, free) = total_and_free_bytes(gfs2, &[1, 2])?;
    ensure!(free < MIB / 4, "ENOSPC with {free} bytes still free");
    assert_refused(&gfs2.run(1, "gfs2_jadd -j1")?, "gfs2_grow")?;
    assert_refused(&gfs2.run(1, "gfs2_grow")?, "extend /dev/vg/data")?;

    gfs2.on(3).ok("lvextend -L 96M vg/data")?;
    gfs2.ok(1, "gfs2_grow")?;
    (0..4).try_for_each(|_| file.write_all(&chunk)).context("the other node cannot use the new space")?;
    gfs2.ok(2, "gfs2_jadd -j1")?;
    gfs2.mount(&[3], "rw")?;

    let (after, _) = total_and_free_bytes(gfs2, &[3, 2, 1])?;
    ensure!(after > before + 46 * MIB, "the file system grew only from {before} to {after} bytes");
    ensure!(
        fs::read(gfs2.at(3).join("fill"))?.ends_with(&chunk.repeat(4)),
        "data in the new space is corrupt"
    );
    ensure!(
        gfs2.ok(1, "gfs2_tool journals")?.contains("3 journal(s) found."),
        "the new journal is not listed"
    );

    Ok(())
}

fn freeze_and_thaw(gfs2: &Gfs2Cluster<'_>, writers: &mut [Writer]) -> Result<()> {
    gfs2.ok(1, "gfs2_tool freeze")?;
    let path = gfs2.at(2).join("thawed");
    let device = fs::read(&gfs2.image.0)?;
    let waiter = BlockingCall::start(move || fs::create_dir(path))?;

    gfs2.assert_replayed()?;
    assert_refused(&gfs2.run(2, "gfs2_tool unfreeze")?, "unfreeze it on the node that froze it")?;
    ensure!(fs::read(&gfs2.image.0)? == device, "the device was written to");

    waiter.assert_blocked()?;
    gfs2.ok(1, "gfs2_tool unfreeze")?;
    waiter.join()??;

    writers.iter_mut().try_for_each(|writer| writer.wait_for_rounds(2))
}

pub fn grow_freeze_and_withdraw(env: &ClusterEnv) -> Result<()> {
    let mut gfs2 = Gfs2Cluster::on_volume(env, ClusterSpec::nodes(3), 2)?;
    gfs2.mount(&[1, 2], "rw")?;
    grow_for_third_node(&gfs2).context("growing the file system")?;
    assert_refused(&gfs2.on(2).run("cman_tool leave")?, "unmount it first")?;
    let mut writers = Writer::start(&gfs2, &ALL_NODES, "load")?;
    env.timeline.mark("web1 freezes");
    freeze_and_thaw(&gfs2, &mut writers).context("a freeze")?;

    env.timeline.mark("web2 withdraws");
    gfs2.ok(2, "gfs2_tool withdraw")?;
    assert_errno("on a withdrawn mount", fs::write(gfs2.at(2).join("late"), "late"), libc::EIO)?;
    ensure!(
        gfs2.on(2).ok("plinth gfs2 status")?.contains("withdrawn"),
        "the status does not report the withdrawal"
    );
    writers[1].stop_and_verify(&gfs2.at(1), true)?;
    writers[0].wait_for_rounds(2)?;
    gfs2.unmount(&[2])?;
    gfs2.mount(&[2], "rw")?;

    env.timeline.mark("web3 is stopped");
    fs::write(gfs2.at(3).join("unsynced"), "unsynced")?;
    gfs2.cluster.member_mut(3).node.stop()?;
    ensure!(
        fs::read(gfs2.at(2).join("unsynced"))? == b"unsynced",
        "the stopped node's unsynced data was lost"
    );
    writers[2].stop_and_verify(&gfs2.at(2), true)?;
    gfs2.restart_daemons(&[3])?;
    gfs2.mount(&[3], "rw")?;
    writers[0].wait_for_rounds(2)?;
    writers[0].stop_and_verify(&gfs2.at(3), false)?;
    gfs2.unmount_and_check(&ALL_NODES)
}

/// Node 1 dies under load while it holds a lock and has an unlinked file open.
fn node_dies_under_load(gfs2: &mut Gfs2Cluster<'_>) -> Result<()> {
    let mut large = open(&gfs2.at(1).join("large"))?;
    large.write_all(&pattern(1, 8 * MIB as usize))?;

    let held = open(&gfs2.at(1).join("lock"))?;
    let wanted = open(&gfs2.at(2).join("lock"))?;
    flock(&held, FlockOperation::LockExclusive)?;
    fs::remove_file(gfs2.at(2).join("large"))?;

    let waiter = BlockingCall::start(move || Ok(flock(&wanted, FlockOperation::LockExclusive)?))?;
    let (_, before) = total_and_free_bytes(gfs2, &ALL_NODES)?;
    let mut writers = Writer::start(gfs2, &ALL_NODES, "first")?;
    waiter.assert_blocked()?;

    let since = gfs2.cluster.kill(1)?.at;
    waiter.join()??;
    gfs2.on(2).wait_for_log(since, &["fence \"web1\" success"])?;

    for (writer, id) in writers.iter_mut().zip(ALL_NODES).rev() {
        if id != 1 {
            writer.wait_for_rounds(2)?;
        }
        writer.stop_and_verify(&gfs2.at(2), id == 1)?;
    }

    wait_until("the unlinked file's space is freed", || {
        Ok(total_and_free_bytes(gfs2, &[2, 3])?.1 > before + 6 * MIB)
    })
}

pub fn synced_data_survives_kills(env: &ClusterEnv) -> Result<()> {
    let mut gfs2 = Gfs2Cluster::on_volume(env, ClusterSpec::nodes(3), 3)?;
    gfs2.mount(&ALL_NODES, "rw")?;
    node_dies_under_load(&mut gfs2)?;
    gfs2.restart_daemons(&[1])?;

    for run in 0..env.options.runs {
        gfs2.mount(if run == 0 { &[1] } else { &[1, 3] }, "rw")?;
        let mut writers = Writer::start(&gfs2, &ALL_NODES, &format!("run{run}-"))?;
        ALL_NODES.into_iter().try_for_each(|id| gfs2.cluster.kill(id).map(drop))?;
        writers.iter_mut().try_for_each(|writer| writer.stop().map(drop))?;
        gfs2.restart_daemons(&ALL_NODES)?;
        gfs2.mount(&[2], "rw")?;
        writers.iter_mut().try_for_each(|writer| writer.stop_and_verify(&gfs2.at(2), true))?;
        gfs2.unmount(&[2])?;
        gfs2.assert_replayed()?;
        gfs2.mount(&[2], "rw")?;
    }

    for mut writer in Writer::start(&gfs2, &[2], "last")? {
        writer.wait_for_rounds(20)?;
        writer.stop_and_verify(&gfs2.at(2), false)?;
    }

    gfs2.unmount_and_check(&[2])
}

pub fn failed_fence_blocks_only_locks_of_dead_node(env: &ClusterEnv) -> Result<()> {
    let mut gfs2 = Gfs2Cluster::on_file(env, 3)?;
    gfs2.mount(&ALL_NODES, "rw")?;

    for id in [1, 2] {
        fs::create_dir(gfs2.at(id).join(format!("of{id}")))?;
    }

    for id in [1, 2] {
        let mut file = File::create(gfs2.at(id).join(format!("of{id}/file")))?;
        file.write_all(&pattern(id.into(), 9000))?;
        file.sync_all()?;
    }

    gfs2.cluster.set_fence_device_works(false)?;
    let since = gfs2.cluster.kill(1)?.at;
    let dead_nodes_file = gfs2.at(2).join("of1/file");
    let mut reader = TestCommand::new("cat").arg(&dead_nodes_file).background(&gfs2.dir.join("cat.log"))?;

    gfs2.on(2).wait_for_log(since, &["fence \"web1\" failed"])?;
    ensure!(reader.is_running(), "cat did not block");

    kill_process(Pid::from_child(&reader.0), Signal::TERM)?;
    wait_until("a signal terminates cat", || Ok(!reader.is_running()))?;

    let waiter = BlockingCall::start(move || fs::read(dead_nodes_file))?;
    waiter.assert_blocked_after_signal()?;

    let mut own = File::options().append(true).open(gfs2.at(2).join("of2/file"))?;
    own.write_all(&pattern(3, 9000))?;
    own.sync_all()?;
    fs::rename(gfs2.at(2).join("of2/file"), gfs2.at(2).join("of2/renamed"))?;

    let explanation =
        gfs2.cluster.show(2, &format!("gfs2_tool glock holders {}/of1/file", gfs2.at(2).display()))?;
    ensure!(
        ["has been waiting for mode SH", "fenc", "node 1"]
            .iter()
            .all(|expected| explanation.contains(expected)),
        "{explanation}"
    );

    waiter.assert_blocked()?;
    gfs2.cluster.set_fence_device_works(true)?;
    ensure!(waiter.join()?? == pattern(1, 9000), "the dead node's file has the wrong contents");

    drop(own);
    gfs2.unmount_and_check(&[2, 3])
}

pub fn last_node_writes(env: &ClusterEnv) -> Result<()> {
    let extra_config = format!("<quorumd interval=\"1\" tko=\"3\" votes=\"2\" label=\"{LABEL}\"/>");
    let mut gfs2 = Gfs2Cluster::on_volume(
        env,
        ClusterSpec { token_ms: 2500, extra_config, ..ClusterSpec::nodes(4) },
        4,
    )?;

    let mut left = gfs2.cluster.ids();
    gfs2.mount(&left, "rw")?;

    let mut writers = Writer::start(&gfs2, &left, "load")?;
    for victim in KILL_ORDER {
        for &id in &left {
            wait_until("the quorum disk's votes count", || {
                Ok(gfs2.on(id).ok("cman_tool status")?.contains("Quorum device votes: 2"))
            })?;
        }

        left.retain(|id| *id != victim);
        gfs2.cluster.kill(victim)?;
        gfs2.cluster.wait_until_settled(&left)?;
        writers[usize::from(victim) - 1].stop_and_verify(&gfs2.at(left[0]), true)?;
        left.iter().try_for_each(|id| writers[usize::from(*id) - 1].wait_for_rounds(3))?;
    }

    writers[usize::from(left[0]) - 1].stop_and_verify(&gfs2.at(left[0]), false)?;
    gfs2.unmount_and_check(&left)
}

/// A read-only mount becomes writable, and another node replays what it wrote before `sync`. The journal's timer never commits.
pub fn remounted_node_syncs_and_dies(env: &ClusterEnv) -> Result<()> {
    let mut gfs2 = Gfs2Cluster::on_file(env, 3)?;
    gfs2.mount(&[1], "ro,commit=3600")?;
    gfs2.mount(&[2], "rw")?;
    gfs2.mount(&[3], "spectator")?;

    let path = gfs2.at(1).join("file");
    let content = pattern(1, 10_000);
    assert_errno("a write", fs::write(&path, &content), libc::EROFS)?;
    assert_refused(&gfs2.run(3, &format!("mount.gfs2 -o remount,rw {}", gfs2.device))?, "has no journal")?;

    gfs2.unmount(&[3])?;
    gfs2.mount(&[1], "remount,rw")?;
    fs::write(&path, &content)?;
    rustix::fs::sync();

    gfs2.cluster.kill(1)?;
    ensure!(fs::read(gfs2.at(2).join("file"))? == content, "data written before sync was lost");

    gfs2.restart_daemons(&[1])?;
    gfs2.unmount_and_check(&[2])
}
