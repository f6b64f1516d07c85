//! Tests that mounts and attached disks survive a planned restart of the daemon, and that a failed restart ends like a crash.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Sender, channel};
use std::time::Instant;

use anyhow::{Context, Result, anyhow, ensure};
use libc::{EAGAIN, F_OFD_SETLK, F_OFD_SETLKW, F_UNLCK, F_WRLCK};
use rustix::fs::{FlockOperation as Flock, flock};

use super::file_locks::BlockingCall;
use super::fixture::{Gfs2Cluster, MIB, assert_errno, assert_refused, open, pattern, wait_until};
use super::sys::{self, SharedMapping, fcntl};
use super::workload::Writer;
use crate::cluster::ClusterEnv;
use crate::cluster::fixture::ClusterSpec;

pub const PAGE: usize = 4096;
/// The shortest timeout that `plinth restart` accepts would leave a loaded machine no time to stop the daemon.
pub const SHORT_TIMEOUT: &str = "--timeout 12";

type Action<'a> = Box<dyn FnOnce(&mut Gfs2Cluster<'a>) -> Result<()> + Send>;

/// Runs commands for a thread that has files open. That thread cannot start a process itself, because the process would close its
/// copies of those files, and so wait for a paused mount.
pub struct Operator<'m, 'a> {
    gfs2: &'m Mutex<Gfs2Cluster<'a>>,
    actions: Sender<(Action<'a>, Sender<Result<()>>)>,
}

impl<'a> Operator<'_, 'a> {
    pub fn run(
        &self,
        action: impl FnOnce(&mut Gfs2Cluster<'a>) -> Result<()> + Send + 'static,
    ) -> Result<()> {
        let (sender, result) = channel();
        self.actions.send((Box::new(action), sender)).map_err(|_| anyhow!("the operator has gone"))?;
        result.recv()?
    }

    pub fn path(&self, id: u8, name: &str) -> PathBuf {
        base::lock(self.gfs2).at(id).join(name)
    }

    /// The first half of a restart.
    pub fn stop(&self, id: u8, options: &'static str) -> Result<()> {
        self.run(move |gfs2| {
            // Another node's restart ends before its replicas are in sync.
            let check = || gfs2.on(id).ok("plinth restart --check");
            wait_until("nothing blocks the restart", || Ok(check().is_ok()))
                .or_else(|_| check().map(drop))?;

            gfs2.cluster.show(id, format!("plinth restart --prepare {options}").trim_end())?;
            gfs2.cluster.member_mut(id).node.stop()
        })
    }

    /// Starts a daemon, and waits until no node waits for a restart any more.
    pub fn start(&self, id: u8) -> Result<()> {
        self.run(move |gfs2| {
            gfs2.cluster.launch(id)?;
            wait_until("the restart has ended", || {
                let statuses =
                    gfs2.cluster.members.iter().map(|member| Ok(member.run("plinth status --json")?.text()));
                let text = statuses.collect::<Result<String>>()?;
                Ok(!text.contains("\"resuming\"") && !text.contains("is restarting"))
            })?;
            gfs2.cluster.wait_until_settled(&gfs2.cluster.ids())
        })
    }

    pub fn refused(&self, id: u8, command: &'static str, expected: &'static str) -> Result<()> {
        self.run(move |gfs2| assert_refused(&gfs2.on(id).run(command)?, expected))
    }

    /// Waits until node 2 has seen node 1 fenced `count` times.
    pub fn expect_fences(&self, count: usize) -> Result<()> {
        self.run(move |gfs2| {
            let is_fence =
                |text: &str| text.contains(" fence \"web1\" success") || text.contains("averting fence");
            wait_until(&format!("node 1 has been fenced {count} times"), || {
                Ok(gfs2.on(2).log()?.iter().filter(|line| is_fence(&line.text)).count() == count)
            })
        })
    }
}

/// Runs `user` on a thread with its own descriptors, and returns the cluster afterwards.
pub fn with_operator<'a>(
    gfs2: Gfs2Cluster<'a>,
    user: impl FnOnce(&Operator<'_, 'a>) -> Result<()> + Send,
) -> Result<Gfs2Cluster<'a>> {
    let gfs2 = Mutex::new(gfs2);
    let (actions, requested) = channel();
    let operator = Operator { gfs2: &gfs2, actions };

    std::thread::scope(|scope| {
        let user = scope.spawn(move || {
            sys::unshare_descriptors()?;
            user(&operator)
        });

        for (action, result) in requested {
            result.send(action(&mut base::lock(&gfs2))).map_err(|_| anyhow!("the user has gone"))?;
        }
        user.join().map_err(|_| anyhow!("the user panicked"))?
    })?;

    gfs2.into_inner().map_err(|_| anyhow!("an action panicked"))
}

/// The third node keeps the cluster quorate while one of the others restarts.
fn mounted(env: &ClusterEnv, journals: u8) -> Result<Gfs2Cluster<'_>> {
    let gfs2 = Gfs2Cluster::on_volume(env, ClusterSpec::nodes(3), journals)?;
    gfs2.mount(&[1, 2], "rw")?;
    Ok(gfs2)
}

pub fn read_all(file: &File) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; file.metadata()?.len() as usize];
    file.read_exact_at(&mut bytes, 0).map(|()| bytes)
}

fn start_flock(file: &File, operation: Flock) -> Result<BlockingCall<()>> {
    let file = file.try_clone()?;
    BlockingCall::start(move || Ok(flock(&file, operation)?))
}

fn start_range_lock(file: &File, command: i32, start: i64) -> Result<BlockingCall<sys::FcntlLock>> {
    let file = file.try_clone()?;
    BlockingCall::start(move || fcntl(&file, command, (F_WRLCK, start, 10)))
}

/// Node 1 holds locks and waits for others. Node 2 tries to take them while node 1 has no daemon.
pub fn locks_stay(operator: &Operator<'_, '_>) -> Result<()> {
    let both = |name: &str| -> Result<[File; 2]> {
        Ok([open(&operator.path(1, name))?, open(&operator.path(2, name))?])
    };
    let directories = |name: &str| -> Result<[File; 2]> {
        fs::create_dir(operator.path(1, name))?;
        Ok([File::open(operator.path(1, name))?, File::open(operator.path(2, name))?])
    };

    let [ranges, other_ranges] = both("ranges")?;
    let [whole, other_whole] = both("whole")?;
    fcntl(&ranges, F_OFD_SETLK, (F_WRLCK, 0, 10))?;
    fcntl(&other_ranges, F_OFD_SETLK, (F_WRLCK, 100, 10))?;
    flock(&whole, Flock::LockExclusive)?;

    let [held_here, wanted_there] = directories("held-here")?;
    let [wanted_here, held_there] = directories("held-there")?;
    flock(&held_here, Flock::LockExclusive)?;
    flock(&held_there, Flock::LockExclusive)?;

    let local_waiter = start_range_lock(&ranges, F_OFD_SETLKW, 100)?;
    let interrupted = start_range_lock(&ranges, F_OFD_SETLKW, 105)?;
    let remote_waiter = start_flock(&other_whole, Flock::LockExclusive)?;
    let local_directory_waiter = start_flock(&wanted_here, Flock::LockExclusive)?;
    let remote_directory_waiter = start_flock(&wanted_there, Flock::LockExclusive)?;

    operator.stop(1, "")?;
    let attempt = start_range_lock(&other_ranges, F_OFD_SETLK, 5)?;
    interrupted.assert_blocked_after_signal()?;
    operator.refused(2, "lvchange -aey vg/data", "another node is restarting")?;
    operator.start(1)?;

    assert_errno("a range that the restarted node holds", attempt.join()?, EAGAIN)?;
    assert_errno("a wait that a signal has interrupted", interrupted.join()?, libc::EINTR)?;
    assert_errno("the other node's range", fcntl(&ranges, F_OFD_SETLK, (F_WRLCK, 100, 1)), EAGAIN)?;
    local_waiter.assert_blocked()?;
    for waiter in [&remote_waiter, &local_directory_waiter, &remote_directory_waiter] {
        waiter.assert_blocked()?;
    }

    fcntl(&other_ranges, F_OFD_SETLK, (F_UNLCK, 0, 0))?;
    local_waiter.join()??;
    for (holder, waiter) in
        [(whole, remote_waiter), (held_there, local_directory_waiter), (held_here, remote_directory_waiter)]
    {
        flock(&holder, Flock::Unlock)?;
        waiter.join()??;
    }

    Ok(())
}

/// Node 2 changes and removes the files that node 1 has open and mapped, while node 1 has no daemon.
pub fn files_stay(operator: &Operator<'_, '_>) -> Result<()> {
    let create = |name: &str, seed| -> Result<File> {
        let mut file = open(&operator.path(1, name))?;
        file.write_all(&pattern(seed, 3 * PAGE))?;
        Ok(file)
    };

    let unlinked_here = create("unlinked-here", 1)?;
    let unlinked_there = create("unlinked-there", 2)?;
    let mapped = create("mapped", 3)?;
    let grown = create("grown", 4)?;
    fs::remove_file(operator.path(1, "unlinked-here"))?;

    let mut mapping = SharedMapping::new(&mapped, 3 * PAGE, true)?;
    let mut beyond_end = SharedMapping::new(&grown, 4 * PAGE, false)?;
    mapping.write(0, b"modified and not synced")?;
    mapping.read(PAGE, PAGE)?;
    ensure!(mapped.metadata()?.mode() & 0o777 != 0o600, "the file already has the mode to be set");

    operator.stop(1, "")?;
    let remote = open(&operator.path(2, "mapped"))?;
    ensure!(read_all(&remote)?.starts_with(b"modified and not synced"), "a mapped page was not written back");
    remote.write_all_at(b"from node 2", PAGE as u64)?;
    rustix::fs::fchmod(&remote, rustix::fs::Mode::from_raw_mode(0o600))?;
    fs::remove_file(operator.path(2, "unlinked-there"))?;

    // This would reuse the blocks of the unlinked files if they had been freed.
    fs::write(operator.path(2, "filler"), pattern(5, 4 * MIB as usize))?;

    let appender = File::options().append(true).open(operator.path(2, "grown"))?;
    let append = BlockingCall::start(move || (&appender).write_all(&pattern(6, PAGE)))?;
    let reader = unlinked_here.try_clone()?;
    let read = BlockingCall::start(move || read_all(&reader))?;
    operator.start(1)?;

    append.join()??;
    ensure!(beyond_end.read(3 * PAGE, PAGE)? == pattern(6, PAGE), "the appended page cannot be mapped");
    ensure!(read.join()?? == pattern(1, 3 * PAGE), "the file that this node unlinked has changed");
    ensure!(
        read_all(&unlinked_there)? == pattern(2, 3 * PAGE),
        "the file that the other node unlinked has changed"
    );
    ensure!(mapping.read(PAGE, 11)? == b"from node 2", "a mapped page is stale");
    ensure!(mapped.metadata()?.mode() & 0o777 == 0o600, "the attributes are stale");

    mapping.write(2 * PAGE, b"after the restart")?;
    unlinked_there.write_all_at(b"still writable", 0)?;
    ensure!(
        read_all(&remote)?[2 * PAGE..].starts_with(b"after the restart"),
        "the mapping no longer reaches the file"
    );
    Ok(())
}

/// A restart that is prepared but not carried out must end on its own.
fn preparation_expires(operator: &Operator<'_, '_>) -> Result<()> {
    operator.run(|gfs2| gfs2.ok(1, "gfs2_tool freeze").map(drop))?;
    operator.refused(1, "plinth restart --check", "is frozen")?;
    operator.run(|gfs2| gfs2.ok(1, "gfs2_tool unfreeze").map(drop))?;

    operator.run(|gfs2| gfs2.on(1).ok("plinth restart --prepare --timeout 6").map(drop))?;
    fs::write(operator.path(1, "unpaused"), "data")?;
    Ok(flock(open(&operator.path(2, "unpaused"))?, Flock::NonBlockingLockExclusive)?)
}

pub fn files_and_locks_stay(env: &ClusterEnv) -> Result<()> {
    let gfs2 = with_operator(mounted(env, 2)?, |operator| {
        locks_stay(operator).context("locks")?;
        files_stay(operator).context("files")?;
        preparation_expires(operator).context("an unused preparation")?;
        operator.expect_fences(0)
    })?;

    gfs2.unmount_and_check(&[1, 2])
}

/// Increments a counter in a shared mapping under a lock, and appends a record for each increment. Returns the number of
/// increments, and the longest time that one of them took.
fn count(counter: &File, log: &File, id: u8, stop: &AtomicBool) -> Result<(u64, std::time::Duration)> {
    let mut mapping = SharedMapping::new(counter, PAGE, true)?;
    let mut increments = 0;
    let mut longest = std::time::Duration::ZERO;

    while !stop.load(Ordering::Acquire) {
        let started = Instant::now();
        fcntl(counter, F_OFD_SETLKW, (F_WRLCK, 0, 8))?;
        let value = u64::from_le_bytes(mapping.read(0, 8)?[..].try_into()?);
        mapping.write(0, &(value + 1).to_le_bytes())?;
        fcntl(counter, F_OFD_SETLK, (F_UNLCK, 0, 8))?;
        (&*log).write_all(&[id; 100])?;

        increments += 1;
        longest = longest.max(started.elapsed());
    }

    Ok((increments, longest))
}

/// Restarts both nodes in turn while they write.
pub fn load_stays(operator: &Operator<'_, '_>) -> Result<()> {
    fs::write(operator.path(1, "counter"), [0; PAGE])?;
    let mut writers = Writer::start(&base::lock(operator.gfs2), &[1, 2], "writer")?;
    let stop = AtomicBool::new(false);

    let counts = std::thread::scope(|scope| {
        let counters = [1, 2].map(|id| {
            let (counter, log, stop) = (operator.path(id, "counter"), operator.path(id, "log"), &stop);
            scope.spawn(move || {
                count(&open(&counter)?, &File::options().append(true).create(true).open(log)?, id, stop)
            })
        });

        let restarted = [1, 2, 1].into_iter().try_for_each(|id| {
            operator.stop(id, "")?;
            operator.start(id)?;
            writers.iter_mut().try_for_each(|writer| writer.wait_for_rounds(3))
        });

        stop.store(true, Ordering::Release);
        let counts = counters.map(|counter| counter.join().map_err(|_| anyhow!("a counter panicked"))?);
        restarted.and(counts.into_iter().collect::<Result<Vec<_>>>())
    })?;

    let pauses: Vec<_> = counts.iter().map(|(_, longest)| longest).collect();
    base::lock(operator.gfs2).cluster.mark(format!("the longest pauses on the two nodes: {pauses:?}"));

    let total: u64 = counts.iter().map(|(increments, _)| increments).sum();
    let counter = fs::read(operator.path(2, "counter"))?;
    let log = fs::read(operator.path(1, "log"))?;
    ensure!(
        counter.starts_with(&total.to_le_bytes()),
        "the counter is {:?} after {total} increments",
        &counter[..8]
    );
    ensure!(log.len() as u64 == total * 100, "the log has {} bytes after {total} appends", log.len());
    ensure!(log.chunks(100).all(|record| record == [record[0]; 100]), "two appends overlap");

    for (writer, reader) in writers.iter_mut().zip([2, 1]) {
        writer.stop_and_verify(&operator.path(reader, ""), false)?;
    }
    operator.expect_fences(0)
}

pub fn load_survives_restarts_of_both_nodes(env: &ClusterEnv) -> Result<()> {
    with_operator(mounted(env, 2)?, load_stays)?.unmount_and_check(&[1, 2])
}

pub const CREATE_VOLUME: &str = "lvcreate -y -aey -L 8M -n disk vg";

/// Attaches the volume from [`CREATE_VOLUME`] on node 1, and returns its block device.
fn attach(gfs2: &Gfs2Cluster<'_>) -> Result<PathBuf> {
    Ok(gfs2.on(1).ok("plinth attach /dev/vg/disk")?.trim().into())
}

/// Reads from a block device without the page cache.
pub fn read_disk(disk: &File) -> io::Result<Vec<u8>> {
    let buffer = File::from(rustix::fs::memfd_create("buffer", rustix::fs::MemfdFlags::CLOEXEC)?);
    buffer.set_len(PAGE as u64)?;

    let mut aligned = SharedMapping::new(&buffer, PAGE, true)?;
    disk.read_exact_at(aligned.bytes(), 0)?;
    Ok(aligned.bytes().to_vec())
}

pub fn open_direct(path: &Path) -> io::Result<File> {
    File::options().read(true).custom_flags(libc::O_DIRECT).open(path)
}

pub fn attached_disk_stays(env: &ClusterEnv) -> Result<()> {
    let gfs2 = Gfs2Cluster::on_volume(env, ClusterSpec::nodes(3), 2)?;
    gfs2.on(1).ok(CREATE_VOLUME)?;
    let gfs2 = disk_stays_exclusive(gfs2).context("a clustered group")?;

    // An ordinary group has other locks.
    for command in
        ["plinth detach /dev/vg/disk", "vgchange -an vg", "vgchange -y -cn vg", "lvchange -ay vg/disk"]
    {
        gfs2.on(1).ok(command)?;
    }
    disk_stays_exclusive(gfs2).map(drop).context("an ordinary group")
}

pub fn disk_stays_exclusive(gfs2: Gfs2Cluster<'_>) -> Result<Gfs2Cluster<'_>> {
    let path = attach(&gfs2)?;

    // The daemon finds a disk's users in /proc/PID/fd, which does not list the descriptors of the thread below.
    let _user = File::open(&path)?;

    with_operator(gfs2, |operator| {
        let cached = open(&path)?;
        let direct = open_direct(&path)?;
        operator.stop(1, "")?;

        // The page stays dirty in the kernel until the next daemon writes it.
        cached.write_all_at(&pattern(1, PAGE), 0)?;
        let read = BlockingCall::start(move || read_disk(&direct))?;
        operator.refused(2, "lvchange -aey vg/disk", "another node is restarting")?;
        operator.start(1)?;

        ensure!(read.join()?? == pattern(1, PAGE), "a write during the restart was lost");
        cached.sync_all()?;
        operator.refused(2, "lvchange -aey vg/disk", "in use")?;
        operator.expect_fences(0)
    })
}

/// Makes a restart of node 1 fail. Its programs must get errors, it must be fenced, and node 2 must get its lock.
fn expect_failure(
    operator: &Operator<'_, '_>,
    fences: usize,
    fail: impl FnOnce() -> Result<()>,
    returns_before_fence: bool,
) -> Result<()> {
    let path = attach(&base::lock(operator.gfs2))?;

    let mut file = open(&operator.path(1, "held"))?;
    file.write_all(b"acknowledged")?;
    flock(&file, Flock::LockExclusive)?;
    let other = open(&operator.path(2, "held"))?;
    let waiter = start_flock(&other, Flock::LockExclusive)?;
    let cached = open(&path)?;
    let direct = open_direct(&path)?;

    fail()?;

    // This fails if the device has already been detached.
    let _ = cached.write_all_at(&pattern(9, PAGE), 0);
    if returns_before_fence {
        operator.start(1)?;
    }

    operator.expect_fences(fences)?;
    waiter.join()??;
    ensure!(read_all(&other)? == b"acknowledged", "a write from before the restart was lost");
    ensure!(read_all(&file).is_err(), "the fenced node's mount still works");
    if !returns_before_fence {
        ensure!(read_disk(&direct).is_err(), "the disk still works without a daemon");
        operator.start(1)?;
    }

    ensure!(cached.sync_all().is_err() || read_disk(&direct).is_err(), "the fenced node's disk still works");
    drop((file, cached, direct));

    operator.run(|gfs2| {
        gfs2.ok(1, "umount.fuse.gfs2")?;
        wait_until("the volumes are active again", || {
            let devices = gfs2.on(1).ok("plinth devices")?;
            Ok(devices.contains("/dev/vg/data") && devices.contains("/dev/vg/disk"))
        })?;

        let disk = File::open(attach(gfs2)?)?;
        ensure!(
            read_disk(&disk)? != pattern(9, PAGE),
            "a write of the fenced incarnation has reached the disk"
        );
        gfs2.mount(&[1], "rw")
    })
}

pub fn failed_restart_ends_like_a_crash(env: &ClusterEnv) -> Result<()> {
    let gfs2 = mounted(env, 3)?;
    gfs2.on(1).ok(CREATE_VOLUME)?;

    let gfs2 = with_operator(gfs2, |operator| {
        let crash = || {
            operator.run(|gfs2| {
                gfs2.on(1).ok("plinth restart --prepare")?;
                gfs2.cluster.kill(1).map(drop)
            })
        };
        expect_failure(operator, 1, crash, true).context("a crash in place of the stop")?;

        let unknown_version = || {
            operator.stop(1, "")?;
            operator.run(|gfs2| {
                let path = gfs2.on(1).node.root().join("run/plinth/restart/handover.json");
                let text = fs::read_to_string(&path)?;

                // This drops the optional checksum in the second line.
                let mut record: serde_json::Value =
                    serde_json::from_str(text.lines().next().context("empty record")?)?;
                *record.get_mut("version").context("the record has no version")? = 99.into();
                Ok(fs::write(path, record.to_string())?)
            })
        };
        expect_failure(operator, 2, unknown_version, true).context("a record of a later release")?;

        expect_failure(operator, 3, || operator.stop(1, SHORT_TIMEOUT), false).context("no new daemon")
    })?;

    gfs2.unmount_and_check(&[1, 2])
}

/// A mount that no other node shares needs no announcement.
pub fn single_node_mount_stays(env: &ClusterEnv) -> Result<()> {
    let gfs2 = Gfs2Cluster::on_file(env, 1)?;
    gfs2.mount(&[1], "lockproto=lock_nolock")?;

    let gfs2 = with_operator(gfs2, |operator| {
        let mut file = open(&operator.path(1, "unlinked"))?;
        file.write_all(&pattern(1, PAGE))?;
        fs::remove_file(operator.path(1, "unlinked"))?;
        let mut mapping = SharedMapping::new(&file, PAGE, true)?;
        mapping.write(0, &pattern(2, PAGE))?;

        operator.stop(1, "")?;
        operator.start(1)?;

        fs::write(operator.path(1, "filler"), pattern(3, MIB as usize))?;
        ensure!(read_all(&file)? == pattern(2, PAGE), "the unlinked file has changed");
        Ok(())
    })?;

    gfs2.unmount_and_check(&[1])
}
