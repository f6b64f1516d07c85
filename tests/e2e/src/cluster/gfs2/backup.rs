//! Tests of backing up a GFS2 file system while all nodes write to it.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use testkit::command::TestCommand;

use super::fixture::{Gfs2Cluster, MIB, assert_refused, pattern, wait_until};
use crate::backup::BackupStream;
use crate::cluster::ClusterEnv;
use crate::cluster::fixture::{ClusterSpec, WAIT_TIMEOUT};

const ALL_NODES: [u8; 3] = [1, 2, 3];
const VOLUME_BYTES: usize = 72 * MIB as usize;
/// The delay between two files written by a node.
const WRITE_INTERVAL: Duration = Duration::from_millis(30);
/// The size of the file that is overwritten after the backup's point in time.
const LARGE_BYTES: usize = 3 * MIB as usize;

/// Counts the files that each node has synced. Each file records the counts at the time it was created.
#[derive(Default)]
struct SyncedFileCounts {
    synced: [AtomicU64; 3],
    stop: AtomicBool,
}

fn content(node: usize, seen: [u64; 3]) -> Vec<u8> {
    [seen.map(u64::to_le_bytes).concat(), pattern(seen[node], 5000)].concat()
}

impl SyncedFileCounts {
    fn synced(&self) -> [u64; 3] {
        self.synced.each_ref().map(|count| count.load(SeqCst))
    }

    fn write(&self, node: usize, at: &Path) -> Result<()> {
        while !self.stop.load(SeqCst) {
            let seen = self.synced();
            let mut file = File::create_new(at.join(format!("{node}-{}", seen[node])))?;
            file.write_all(&content(node, seen))?;
            file.sync_all()?;
            self.synced[node].fetch_add(1, SeqCst);
            std::thread::sleep(WRITE_INTERVAL);
        }
        Ok(())
    }

    fn await_progress(&self, files: u64) -> Result<()> {
        let before = self.synced();
        wait_until("all nodes write", || {
            Ok(self.synced().iter().zip(before).all(|(now, before)| *now >= before + files))
        })
    }

    /// Runs `work` while all nodes write.
    fn run_while_writing<T>(&self, gfs2: &Gfs2Cluster<'_>, work: impl FnOnce() -> Result<T>) -> Result<T> {
        std::thread::scope(|scope| {
            let mount_points = gfs2.mount_points().into_iter().enumerate();
            let threads: Vec<_> =
                mount_points.map(|(node, at)| scope.spawn(move || self.write(node, &at))).collect();
            let result = work();

            self.stop.store(true, SeqCst);
            threads
                .into_iter()
                .try_for_each(|thread| thread.join().map_err(|_| anyhow!("a writer panicked"))?)?;
            result
        })
    }
}

/// Asserts that the files match one point in time between the counts `before` and `after`. If a file exists, all files that were
/// synced before its creation must exist too.
fn assert_point_in_time(at: &Path, (before, after): ([u64; 3], [u64; 3])) -> Result<()> {
    let mut complete = [0; 3];
    let mut needed = before;
    let mut all = 0;

    for node in 0..3 {
        while let Ok(bytes) = fs::read(at.join(format!("{node}-{}", complete[node]))) {
            all += 1;

            // A short file was still being written.
            let Some((head, _)) = bytes.split_first_chunk::<24>().filter(|_| bytes.len() == 5024) else {
                break;
            };

            let seen: [u64; 3] = std::array::from_fn(|of| u64::from_le_bytes(head.as_chunks().0[of]));
            ensure!(
                seen[node] == complete[node] && bytes == content(node, seen),
                "{node}-{} has the wrong contents",
                complete[node]
            );

            needed = std::array::from_fn(|of| needed[of].max(seen[of]));
            complete[node] += 1;
        }
    }

    let fits = (0..3).all(|node| (needed[node]..=after[node] + 1).contains(&complete[node]));
    ensure!(
        fits,
        "the image has {complete:?} files; at least {needed:?} are required, and {after:?} were synced by the end of the snapshot"
    );
    ensure!(fs::read_dir(at)?.count() == all + 1, "the image has files that were created after the snapshot");

    Ok(())
}

/// Asserts that the image is clean. Stock `fsck.gfs2 -n` fails if a journal needs replay.
fn assert_clean(image: &Path) -> Result<()> {
    let report = gfs2_formats::check::check(&mut gfs2_kit::FileDisk::open(image, false)?)?;
    ensure!(report.is_clean(), "{report:?}");
    TestCommand::new("fsck.gfs2").arg("-n").arg(image).limit(WAIT_TIMEOUT).success().map(drop)
}

fn start_backup(gfs2: &Gfs2Cluster<'_>, id: u8, options: &str) -> Result<BackupStream> {
    BackupStream::start(&gfs2.on(id).node, &gfs2.dir, &format!("{options} {}", gfs2.at(id).display()))
}

fn has_snapshot_store(gfs2: &Gfs2Cluster<'_>, id: u8) -> Result<bool> {
    Ok(gfs2.on(id).ok("lvs")?.contains("backup_"))
}

/// Each of the nodes writes to every third page of the large file, so that all of them touch every chunk.
fn overwrite(gfs2: &Gfs2Cluster<'_>, ids: &[u8]) -> Result<()> {
    ids.iter().try_for_each(|id| {
        let file = File::options().write(true).open(gfs2.at(*id).join("large"))?;
        for at in (u64::from(*id - 1) * 4096..LARGE_BYTES as u64).step_by(3 * 4096) {
            file.write_all_at(&[*id; 4096], at)?;
        }

        Ok(file.sync_all()?)
    })
}

fn mounted_cluster(env: &ClusterEnv) -> Result<Gfs2Cluster<'_>> {
    let gfs2 = Gfs2Cluster::on_volume(env, ClusterSpec::nodes(3), 3)?;
    gfs2.mount(&ALL_NODES, "rw")?;
    fs::write(gfs2.at(2).join("large"), pattern(7, LARGE_BYTES))?;
    Ok(gfs2)
}

pub fn image_is_consistent(env: &ClusterEnv) -> Result<()> {
    let gfs2 = mounted_cluster(env)?;
    let load = SyncedFileCounts::default();
    let image = gfs2.dir.join("backup");
    let description = gfs2.dir.join("backup.json");
    let (backup, counts) = load.run_while_writing(&gfs2, || {
        load.await_progress(3)?;
        env.timeline.mark("a backup is killed");
        start_backup(&gfs2, 2, "")?.kill_at_freeze()?;
        wait_until("the snapshot store is removed", || Ok(!has_snapshot_store(&gfs2, 1)?))?;
        load.await_progress(3)?;
        env.timeline.mark("web1 makes a backup");

        let before = load.synced();
        let backup = start_backup(&gfs2, 1, &format!("--description {}", description.display()))?
            .wait_for_snapshot()?;
        let after = load.synced();

        load.await_progress(5)?;
        Ok((backup, (before, after)))
    })?;
    overwrite(&gfs2, &ALL_NODES)?;
    fs::write(&image, backup.image()?)?;
    assert_clean(&image)?;
    ensure!(!has_snapshot_store(&gfs2, 3)?, "the snapshot store was not removed");

    let restore = format!("plinth restore --yes --verify {} vg/data", image.display());
    gfs2.unmount(&[1, 2])?;
    assert_refused(&gfs2.on(1).run(&restore)?, "node 3: Logical volume /dev/vg/data is used by the GFS2")?;
    assert_refused(
        &gfs2.on(1).run(&format!("plinth backup vg/data {}.2", image.display()))?,
        "where it is mounted",
    )?;
    gfs2.unmount(&[3])?;
    gfs2.on(1).ok(&restore)?;
    gfs2.mount(&ALL_NODES, "rw")?;
    assert_point_in_time(&gfs2.at(3), counts)?;
    ensure!(fs::read(gfs2.at(2).join("large"))? == pattern(7, LARGE_BYTES), "a later write is in the image");

    env.timeline.mark("web3 activates the volume during a backup");
    gfs2.unmount(&[3])?;
    gfs2.on(3).ok("lvchange -aln vg/data")?;
    let backup = start_backup(&gfs2, 1, "")?.wait_for_snapshot()?;
    gfs2.on(3).ok("lvchange -aly vg/data")?;
    gfs2.on(3).ok("lvchange -aln vg/data")?;
    backup.assert_fails("node 3: the volume was activated", VOLUME_BYTES)?;
    env.timeline.mark("web2's snapshot store fills up");
    let backup = start_backup(&gfs2, 1, "--snapshot-size 1M")?.wait_for_snapshot()?;
    overwrite(&gfs2, &[2])?;
    backup.assert_fails("node 2: the snapshot store is full", VOLUME_BYTES)?;
    gfs2.unmount_and_check(&[1, 2])
}

pub fn fails_on_membership_change(env: &ClusterEnv) -> Result<()> {
    let mut gfs2 = mounted_cluster(env)?;
    let backup = start_backup(&gfs2, 3, "")?.wait_for_snapshot()?;
    overwrite(&gfs2, &ALL_NODES)?;
    gfs2.cluster.kill(3)?;
    backup.assert_fails("node daemon", VOLUME_BYTES).context("the node that runs the backup dies")?;
    overwrite(&gfs2, &[1, 2])?;
    gfs2.cluster.wait_until_settled(&[1, 2])?;
    ensure!(has_snapshot_store(&gfs2, 1)?, "no snapshot store was left for the next backup to clean up");

    let backup = start_backup(&gfs2, 1, "")?.wait_for_snapshot()?;
    gfs2.restart_daemons(&[3])?;
    backup.assert_fails("node 3 has joined", VOLUME_BYTES)?;
    gfs2.mount(&[3], "rw")?;
    let status = gfs2.on(3).run("plinth status")?.text();
    ensure!(
        !status.contains("backup_") && !has_snapshot_store(&gfs2, 3)?,
        "a snapshot store remains: {status}"
    );

    let backup = start_backup(&gfs2, 1, "")?.wait_for_snapshot()?;
    overwrite(&gfs2, &ALL_NODES)?;
    gfs2.cluster.kill(3)?;
    overwrite(&gfs2, &[1, 2])?;
    backup.assert_fails("node 3 failed or became unreachable", VOLUME_BYTES)?;

    let image = gfs2.dir.join("backup");
    gfs2.on(2).ok(&format!("plinth backup --verify vg/data {}", image.display()))?;
    TestCommand::new("sha256sum").args(["-c", "backup.sha256"]).dir(&gfs2.dir).success()?;
    assert_clean(&image)?;
    ensure!(!has_snapshot_store(&gfs2, 1)?, "a snapshot store remains");
    gfs2.unmount_and_check(&[1, 2])
}
