//! Tests that syncfs(2) and sync(2) put all changes on the device, or report that they could not.

use std::fs::{self, File};

use anyhow::{Context, Result, ensure};
use rustix::fs::syncfs;
use testkit::command::TestCommand;

use super::fixture::{Gfs2Cluster, assert_errno, open, pattern};
use super::sys::SharedMapping;
use crate::cluster::ClusterEnv;

/// The journal's timer never commits.
const OPTIONS: &str = "commit=3600";
const LOOP_CONTROL: &str = "/dev/loop-control";
const FILES: u64 = 8;
const FILE_BYTES: usize = 10_000;

/// Node 1 changes files, syncs and dies. Node 2 replays its journal.
fn changes_survive(
    gfs2: &mut Gfs2Cluster<'_>,
    (name, options): (&str, &str),
    sync: fn(&File) -> Result<()>,
) -> Result<()> {
    gfs2.mount(&[1], options)?;
    let [written, replayed] = [1, 2].map(|id| gfs2.at(id).join(name));
    fs::create_dir(&written)?;
    let directory = File::open(&written)?;

    let file = open(&written.join("mapped"))?;
    file.set_len(FILE_BYTES as u64)?;
    let mut mapping = SharedMapping::new(&file, FILE_BYTES, true)?;
    drop(file);

    // Only the second round proves that a sync leaves the mount ready for the next one.
    for round in 0..2 {
        for number in 0..FILES {
            fs::write(written.join("new"), pattern(round * FILES + number, FILE_BYTES))?;
            fs::rename(written.join("new"), written.join(number.to_string()))?;
        }

        mapping.write(0, &pattern(round, FILE_BYTES))?;
        sync(&directory)?;
    }

    gfs2.cluster.kill(1)?;
    drop((mapping, directory));

    for number in 0..FILES {
        let content = fs::read(replayed.join(number.to_string()))?;
        ensure!(content == pattern(FILES + number, FILE_BYTES), "file {number} is outdated");
    }
    ensure!(fs::read(replayed.join("mapped"))? == pattern(1, FILE_BYTES), "the mapped file is outdated");

    gfs2.restart_daemons(&[1])
}

/// Without a loop device, some kernels give the daemon no way to detect sync(2). A mapping is then refused, because it could not be synced.
fn undetected_sync_loses_nothing(gfs2: &mut Gfs2Cluster<'_>) -> Result<()> {
    TestCommand::new("mount").args(["--bind", "/dev/null", LOOP_CONTROL]).success()?;
    let mounted = gfs2.mount(&[1], OPTIONS);
    TestCommand::new("umount").arg(LOOP_CONTROL).success()?;
    mounted?;

    let [written, replayed] = [1, 2].map(|id| gfs2.at(id).join("undetected"));
    let mut expected = pattern(0, FILE_BYTES);
    fs::write(&written, &expected)?;

    let mut mapping = SharedMapping::new(&open(&written)?, FILE_BYTES, true);
    match &mut mapping {
        Ok(mapping) => {
            expected = pattern(1, FILE_BYTES);
            mapping.write(0, &expected)?;
        }
        Err(error) => ensure!(error.raw_os_error() == Some(libc::ENODEV), "mmap: {error}"),
    }

    rustix::fs::sync();
    gfs2.cluster.kill(1)?;
    drop(mapping);

    ensure!(fs::read(replayed)? == expected, "the file is outdated");
    gfs2.restart_daemons(&[1])
}

fn syncfs_reports_a_withdraw(gfs2: &Gfs2Cluster<'_>) -> Result<()> {
    gfs2.mount(&[1], OPTIONS)?;
    let file = open(&gfs2.at(1).join("lost"))?;
    file.set_len(FILE_BYTES as u64)?;

    gfs2.ok(1, "gfs2_tool withdraw")?;
    assert_errno("syncfs", syncfs(&file), libc::EIO)?;

    drop(file);
    gfs2.unmount(&[1])
}

pub fn all(env: &ClusterEnv) -> Result<()> {
    let mut gfs2 = Gfs2Cluster::on_file(env, 3)?;
    gfs2.mount(&[2], "rw")?;

    let sync = |directory: &File| Ok(syncfs(directory)?);
    changes_survive(&mut gfs2, ("syncfs", OPTIONS), sync).context("syncfs")?;
    changes_survive(&mut gfs2, ("synchronous", "commit=3600,sync"), sync).context("syncfs with -o sync")?;

    let sync = |_: &File| {
        rustix::fs::sync();
        Ok(())
    };
    changes_survive(&mut gfs2, ("sync", OPTIONS), sync).context("sync")?;
    undetected_sync_loses_nothing(&mut gfs2).context("sync without a loop device")?;
    syncfs_reports_a_withdraw(&gfs2).context("a withdrawn mount")?;

    gfs2.unmount_and_check(&[2])
}
