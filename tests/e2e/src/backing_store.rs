//! Tests of backing stores that hang, fill up or fail.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use interop::target::{Lun, Target, TargetOptions, sparse_file};
use rustix::fs::{Advice, fadvise};
use testkit::command::TestCommand;
use testkit::loop_device::LoopDevice;

use crate::CaseRegistry;
use crate::net::{TARGET, portal};
use crate::raw_initiator::{CommandResult, RawInitiator, rw};
use crate::target_fixture::{IQN, TargetEnv, Tmpfs};

const MIB: usize = 1 << 20;
/// Force unit access, in the second byte of a WRITE.
const FUA: u8 = 0x08;

/// Registers the cases.
pub fn register(registry: &mut CaseRegistry<'_, '_>) {
    registry.add_on_two_hosts(
        "e2e::target::full_disk_keeps_acknowledged_writes",
        full_disk_keeps_acknowledged_writes,
    );

    registry.add_on_two_hosts(
        "e2e::target::flush_fails_until_lost_writes_are_repeated",
        flush_fails_until_lost_writes_are_repeated,
    );

    registry.add_on_two_hosts("e2e::target::hung_disk_blocks_only_its_luns", hung_backing_store);
    registry.add_on_two_hosts(
        "e2e::target::write_same_works_without_zero_range",
        write_same_works_without_zero_range,
    );

    registry.add_on_two_hosts("e2e::target::attaches_file_on_attached_device", self_backed_lun);
}

/// A file system that can be frozen to block all writes, like a hung disk. It is thawed and unmounted on drop.
struct FreezableFs {
    at: PathBuf,
    frozen: bool,
}

impl FreezableFs {
    fn mount(device: &Path, at: &Path) -> Result<Self> {
        std::fs::create_dir_all(at)?;
        TestCommand::new("mkfs.ext4").args(["-q", "-F"]).arg(device).success()?;
        TestCommand::new("mount").args(["-t", "ext4"]).arg(device).arg(at).success()?;
        Ok(FreezableFs { at: at.to_owned(), frozen: false })
    }

    fn freeze(&mut self) -> Result<()> {
        TestCommand::new("fsfreeze").arg("-f").arg(&self.at).success()?;
        self.frozen = true;
        Ok(())
    }

    fn thaw(&mut self) -> Result<()> {
        TestCommand::new("fsfreeze").arg("-u").arg(&self.at).success()?;
        self.frozen = false;
        Ok(())
    }
}

impl Drop for FreezableFs {
    fn drop(&mut self) {
        let thawed = if self.frozen { self.thaw() } else { Ok(()) };
        let unmounted = TestCommand::new("umount").arg("-l").arg(&self.at).success().map(drop);
        if let Err(error) = thawed.and(unmounted) {
            eprintln!("cannot unmount {}: {error:#}", self.at.display());
        }
    }
}

/// Creates a 64 MiB disk with only `capacity_mib` of space behind it. Returns the device, its backing file and that file's file
/// system.
fn overcommitted_disk(
    env: &TargetEnv,
    name: &str,
    capacity_mib: u32,
) -> Result<(LoopDevice, PathBuf, Tmpfs)> {
    let small = Tmpfs::mount(&env.scratch.join(name).join("small"), capacity_mib)?;
    let file = small.at().join("disk");
    sparse_file(&file, 64 * MIB as u64)?;

    let mut device = LoopDevice::attach(&file, &[])?;

    // A loop device reports success for a write that only partly fits. Limit requests to one page, so that each either fits completely
    // or fails.
    device.set_queue_attribute("max_sectors_kb", "4")?;
    Ok((device, file, small))
}

fn login(env: &TargetEnv, number: u32, luns: u8) -> Result<RawInitiator> {
    let mut client = env.net.run_in_namespace(|| RawInitiator::login(portal(TARGET), number, IQN))?;
    (1..=luns).try_for_each(|lun| client.clear_unit_attentions(lun))?;
    Ok(client)
}

fn full_disk_keeps_acknowledged_writes(env: &TargetEnv) -> Result<()> {
    let (device, file, _small) = overcommitted_disk(env, "full-for-many", 12)?;
    let _target = env.target_on("full-for-many", &[portal(TARGET)], device.path().as_ref(), "")?;
    let mut clients = (0..8).map(|n| login(env, 400 + n, 1)).collect::<Result<Vec<_>>>()?;
    let backing_file = File::open(&file)?;
    let block = vec![0x5a; 128 << 10];
    let mut outcomes = [0; 2];

    for round in 0..20 {
        let offset = |n: usize| (round * 8 + n) * block.len();
        let write = |n: usize, client: &mut RawInitiator| -> Result<CommandResult> {
            let cdb = rw(0x2a, u32::try_from(offset(n) / 512)?, u16::try_from(block.len() / 512)?, FUA);
            client.command(1, &cdb, &block, 0)
        };

        let results = std::thread::scope(|scope| {
            let writers: Vec<_> = (clients.iter_mut().enumerate())
                .map(|(n, client)| scope.spawn(move || write(n, client)))
                .collect();
            writers.into_iter().map(|w| w.join().expect("a writer panicked")).collect::<Result<Vec<_>>>()
        })?;

        for (n, response) in results.into_iter().enumerate() {
            let mut found = vec![0; block.len()];
            backing_file.read_exact_at(&mut found, offset(n) as u64)?;
            ensure!(
                response.status != 0 || found == block,
                "round {round}, writer {n}: status GOOD, but the data was not written"
            );

            outcomes[usize::from(response.status == 0)] += 1;
        }
    }

    ensure!(outcomes[0] > 0 && outcomes[1] > 0, "{outcomes:?}: expected both failed and successful writes");
    Ok(())
}

fn flush_fails_until_lost_writes_are_repeated(env: &TargetEnv) -> Result<()> {
    let (device, file, small) = overcommitted_disk(env, "full-below", 8)?;
    let mut target = env.target_on("full-below", &[portal(TARGET)], device.path().as_ref(), "")?;
    let mut client = login(env, 410, 1)?;
    let data = vec![0x5a; MIB];
    let write_all = |client: &mut RawInitiator| -> Result<()> {
        (0..16).try_for_each(|n| client.write(1, n * 2048, &data)?.expect_good().map(drop))
    };
    let assert_flush_fails = |client: &mut RawInitiator, when: &str| -> Result<()> {
        ensure!(client.sync(1)?.status != 0, "a flush succeeded {when}");
        Ok(())
    };
    write_all(&mut client)?;
    (0..3).try_for_each(|_| assert_flush_fails(&mut client, "after writes were lost"))?;
    // Taking the LUN offline and back online acknowledges the loss.
    let update = ["--mode", "logicalunit", "--op", "update", "--tid", "1", "--lun", "1", "--params"];
    for state in ["online=0", "online=1"] {
        target.admin(&[&update[..], &[state]].concat())?;
    }
    client.clear_unit_attentions(1)?;
    client.sync(1)?.expect_good().context("a flush after the LUN came back online")?;

    write_all(&mut client)?;
    assert_flush_fails(&mut client, "after writes were lost again")?;
    TestCommand::new("mount").args(["-o", "remount,size=64m"]).arg(small.at()).success()?;
    assert_flush_fails(&mut client, "with free space, but before the data was rewritten")?;
    write_all(&mut client)?;
    client.sync(1)?.expect_good().context("a flush after all data was rewritten")?;
    let mut found = vec![0; 16 * MIB];
    File::open(&file)?.read_exact_at(&mut found, 0)?;
    ensure!(found.iter().all(|b| *b == 0x5a), "a flush succeeded, but data is missing");
    Ok(())
}

/// One reactor thread serves a file on a frozen file system, a loop device on that file system, and a file on another ext4.
fn hung_backing_store(env: &TargetEnv) -> Result<()> {
    let dir = env.scratch.join("hangs");
    let memory = Tmpfs::mount(&dir.join("memory"), 128)?;
    let image = memory.at().join("image");
    let healthy_image = memory.at().join("healthy");
    sparse_file(&image, 96 * MIB as u64)?;
    // Unlike tmpfs, ext4 needs the threads that perform blocking writes and flushes.
    sparse_file(&healthy_image, 32 * MIB as u64)?;
    let healthy_device = LoopDevice::attach(&healthy_image, &[])?;
    let healthy_fs = FreezableFs::mount(healthy_device.path().as_ref(), &dir.join("healthy"))?;
    let healthy = healthy_fs.at.join("plain");
    sparse_file(&healthy, 16 * MIB as u64)?;
    let below = LoopDevice::attach(&image, &[])?;
    let mut freezer = FreezableFs::mount(below.path().as_ref(), &dir.join("freezer"))?;
    let plain = freezer.at.join("plain");
    let backing = freezer.at.join("backing");
    sparse_file(&plain, 16 * MIB as u64)?;
    sparse_file(&backing, 16 * MIB as u64)?;
    let device = LoopDevice::attach(&backing, &[])?;
    let options = TargetOptions {
        portals: vec![portal(TARGET)],
        persist: false,
        namespace: Some(env.net.target.name().to_owned()),
        extra: ["-t", "1"].map(str::to_owned).into(),
    };
    let mut target = Target::start(&env.programs, &dir, options)?;
    target.add_target(1, IQN)?;
    for (number, path) in [(1, plain), (2, device.path().into()), (3, healthy)] {
        target.add_lun(1, &Lun { number, path, ..Lun::default() })?;
    }
    let mut stuck = login(env, 420, 2)?;
    let mut client = login(env, 421, 3)?;

    freezer.freeze()?;
    let block = [7; 4096];
    let mut tags = Vec::new();
    for n in 0..24 {
        let lun = 1 + (n % 2) as u8;
        let flags = if n % 4 < 2 { FUA } else { 0 };
        tags.push(stuck.start(lun, &rw(0x2a, n * 8, 8, flags), &block, 0)?);
    }
    for n in 0..20 {
        client.write(3, n * 8, &block).context("a write while another disk hangs")?.expect_good()?;
        ensure!(client.read(3, n * 8, 8)? == block, "data mismatch");
        client.sync(3).context("a flush while another disk hangs")?.expect_good()?;
    }
    freezer.thaw()?;
    for _ in 0..tags.len() {
        let response = stuck.receive().context("a write after the disk has recovered")?;
        ensure!(response.head[3] == 0 && tags.contains(&response.field_u32(16)), "{response:02x?}");
        tags.retain(|tag| *tag != response.field_u32(16));
    }
    (0..24).try_for_each(|n| {
        let found = client.read(1 + (n % 2) as u8, n * 8, 8)?;
        ensure!(found == block, "write {n} returned GOOD, but its data is missing");
        Ok(())
    })
}

fn write_same_works_without_zero_range(env: &TargetEnv) -> Result<()> {
    let memory = Tmpfs::mount(&env.scratch.join("zeroes"), 32)?;
    let file = memory.at().join("disk");
    std::fs::write(&file, vec![0x5a; 4 * MIB])?;

    let _target = env.target_on("zeroes-target", &[portal(TARGET)], &file, "")?;
    let mut client = login(env, 430, 1)?;

    // WRITE SAME(10) of 3 MiB at offset 1 MiB.
    client.command(1, &rw(0x41, 2048, 6144, 0), &[0; 512], 0)?.expect_good()?;
    let found = std::fs::read(&file)?;
    let (head, rest) = found.split_at(MIB);
    ensure!(
        head.iter().all(|b| *b == 0x5a) && rest.iter().all(|b| *b == 0),
        "WRITE SAME zeroed the wrong range"
    );

    Ok(())
}

/// The daemon must not deadlock on a device that it serves itself.
fn self_backed_lun(env: &TargetEnv) -> Result<()> {
    let node = env.node("on-itself")?;
    let attach = |path: &Path| -> Result<PathBuf> {
        let path = path.to_str().context("non-UTF-8 path")?;
        let stdout = node.plinth(&["attach", path])?.success()?.stdout;
        Ok(PathBuf::from(stdout.lines().last().context("attach printed no device")?.trim()))
    };

    let dir = env.scratch.join("on-itself");
    sparse_file(&dir.join("outer"), 128 * MIB as u64)?;

    let outer = attach(&dir.join("outer"))?;
    let mounted = FreezableFs::mount(&outer, &dir.join("mounted"))?;
    std::fs::write(mounted.at.join("inner"), vec![1; 32 * MIB])?;
    TestCommand::new("sync").arg("-f").arg(&mounted.at).success()?;

    let inner = attach(&mounted.at.join("inner"))?;

    // Drop the cached pages, so that writing part of a page makes the daemon read from its own device.
    fadvise(File::open(mounted.at.join("inner"))?, 0, None, Advice::DontNeed)?;
    for seek in ["4001", "40001", "60001"] {
        let write = ["if=/dev/zero", "bs=512", "count=1", "oflag=direct"];
        let run = TestCommand::new("dd")
            .args(write)
            .arg(format!("seek={seek}"))
            .arg(format!("of={}", inner.display()));

        run.success()?;
    }

    TestCommand::new("dd")
        .args(["of=/dev/null", "bs=1M"])
        .arg(format!("if={}", inner.display()))
        .success()?;

    let inner = inner.to_str().context("non-UTF-8 path")?;
    node.plinth(&["detach", inner])?.success()?;
    Ok(())
}
