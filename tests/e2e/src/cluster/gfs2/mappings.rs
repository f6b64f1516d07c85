//! Tests of files that one node has mapped while another node changes their size, or while its own processes are killed.

use std::fs::{self, File};
use std::io::Write;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, Result, ensure};
use libc::{F_OFD_GETLK, F_OFD_SETLK, F_UNLCK, F_WRLCK, SEEK_END};
use rustix::fs::{FallocateFlags, copy_file_range, fallocate};
use rustix::process::{Pid, Signal, kill_process};

use super::file_locks::BlockingCall;
use super::fixture::{Gfs2Cluster, MIB, open, run_concurrently, wait_until};
use super::sys::{SharedMapping, fcntl, fcntl_from};
use crate::cluster::ClusterEnv;
use crate::target_fixture::PauseGuard;

const MAPPED_BYTES: usize = 4 * MIB as usize;
const PAGE: usize = 4096;
const ROUNDS: usize = 20;

fn files(gfs2: &Gfs2Cluster<'_>, name: &str) -> Result<[File; 2]> {
    Ok([open(&gfs2.at(1).join(name))?, open(&gfs2.at(2).join(name))?])
}

fn mapping_follows_extensions(gfs2: &Gfs2Cluster<'_>) -> Result<()> {
    let [mapped, extended] = files(gfs2, "heap")?;
    let mut mapping = SharedMapping::new(&mapped, MAPPED_BYTES, true)?;

    for round in 1..=ROUNDS {
        let size = round * 4 * PAGE;
        match round % 2 {
            0 => extended.set_len(size as u64)?,
            _ => fallocate(&extended, FallocateFlags::empty(), 0, size as u64)?,
        }

        mapping.write(size - 3, b"end").with_context(|| format!("round {round}"))?;
        ensure!(fs::read(gfs2.at(2).join("heap"))?.ends_with(b"end"), "round {round}: the write is lost");
    }

    Ok(())
}

fn copies_and_mappings_follow_appends(gfs2: &Gfs2Cluster<'_>) -> Result<()> {
    let [reader, _] = files(gfs2, "queue")?;
    let mut appender = File::options().append(true).open(gfs2.at(2).join("queue"))?;
    let copy = open(&gfs2.at(1).join("copy"))?;
    let mut mapping = SharedMapping::new(&reader, MAPPED_BYTES, false)?;

    for round in 0..ROUNDS {
        let record = [round as u8 + 1; PAGE];
        appender.write_all(&record)?;

        if round % 2 == 0 {
            let copied = copy_file_range(&reader, Some(&mut ((round * PAGE) as u64)), &copy, None, PAGE)?;
            ensure!(copied == PAGE, "round {round}: copied {copied} bytes");
        } else {
            ensure!(mapping.read(round * PAGE, PAGE)? == record, "round {round}: wrong data in the mapping");
        }
    }

    Ok(())
}

fn locks_follow_appends(gfs2: &Gfs2Cluster<'_>) -> Result<()> {
    let [mut appender, locker] = files(gfs2, "log")?;

    for round in 1..=ROUNDS as i64 {
        appender.write_all(&[1; 100])?;
        fcntl_from(SEEK_END, &locker, F_OFD_SETLK, (F_WRLCK, 0, 1))?;

        let found = fcntl(&appender, F_OFD_GETLK, (F_WRLCK, 0, 0))?;
        ensure!(found == (F_WRLCK, 100 * round, 1), "round {round}: the lock is {found:?}");
        fcntl(&locker, F_OFD_SETLK, (F_UNLCK, 0, 0))?;
        wait_until("the lock is released", || {
            Ok(fcntl(&appender, F_OFD_GETLK, (F_WRLCK, 0, 0))?.0 == F_UNLCK)
        })?;
    }

    Ok(())
}

/// The kernel writes no pages back during a truncate, while the other node's request waits for them.
fn truncates_overtake_writeback(gfs2: &Gfs2Cluster<'_>) -> Result<()> {
    let [mapped, watched] = files(gfs2, "resized")?;
    let is_finished = AtomicBool::new(false);
    let resize = || {
        let mut mapping = SharedMapping::new(&mapped, MAPPED_BYTES, true)?;
        for round in 0..ROUNDS {
            mapped.set_len((64 + round % 2) as u64 * PAGE as u64)?;
            mapping.write(0, &vec![round as u8; 64 * PAGE])?;
        }

        anyhow::Ok(())
    };

    run_concurrently([true, false], |is_resizer| {
        if is_resizer {
            let result = resize();
            is_finished.store(true, Ordering::Relaxed);
            return result;
        }

        while !is_finished.load(Ordering::Relaxed) {
            watched.metadata()?;
        }
        Ok(())
    })?;

    let content = fs::read(gfs2.at(2).join("resized"))?;
    ensure!(content[..64 * PAGE].iter().all(|byte| *byte == ROUNDS as u8 - 1), "the last writes are lost");
    Ok(())
}

fn has_blocked_thread(process: Pid) -> Result<bool> {
    let threads = fs::read_dir(format!("/proc/{}/task", process.as_raw_nonzero()))?.flatten();
    let mut states = threads.filter_map(|thread| fs::read_to_string(thread.path().join("stat")).ok());

    Ok(states.any(|state| state.contains(") D ")))
}

/// A helper that is killed while it waits for a page cannot exit, and keeps the FUSE connection open.
fn users_are_freed_after_all_processes_are_killed(gfs2: &mut Gfs2Cluster<'_>) -> Result<()> {
    let [mapped, wanted] = files(gfs2, "database")?;
    mapped.set_len(PAGE as u64)?;
    let helper = gfs2.helper(1)?;
    wanted.metadata()?;
    let mut mapping = SharedMapping::new(&mapped, PAGE, true)?;
    // A child process would close its copy of the descriptor, and wait for the mount.
    drop(mapped);

    kill_process(helper, Signal::STOP)?;
    mapping.write(0, b"dirty")?;
    let reader = BlockingCall::start(move || wanted.set_len(0))?;
    std::thread::sleep(std::time::Duration::from_millis(200));
    let paused = PauseGuard::new(gfs2.on(1).node.pid()?)?;
    kill_process(helper, Signal::CONT)?;
    wait_until("the helper waits for the page", || has_blocked_thread(helper))?;

    let mount = gfs2.at(1);
    let user = BlockingCall::start(move || Ok(rustix::fs::statfs(&mount).map(drop)?))?;
    kill_process(helper, Signal::KILL)?;
    gfs2.cluster.kill(1)?;
    drop(paused);
    reader.join()??;

    gfs2.cluster.launch(1)?;
    ensure!(user.join()?.is_err(), "the dead mount has answered");
    drop(mapping);
    gfs2.ok(1, "umount.fuse.gfs2").map(drop)
}

pub fn all(env: &ClusterEnv) -> Result<()> {
    let mut gfs2 = Gfs2Cluster::on_file(env, 3)?;
    gfs2.mount(&[1, 2], "rw")?;

    mapping_follows_extensions(&gfs2).context("extensions")?;
    copies_and_mappings_follow_appends(&gfs2).context("appends")?;
    locks_follow_appends(&gfs2).context("locks from the end")?;
    truncates_overtake_writeback(&gfs2).context("truncates during writeback")?;
    users_are_freed_after_all_processes_are_killed(&mut gfs2).context("all processes are killed")?;
    gfs2.unmount_and_check(&[2])
}
