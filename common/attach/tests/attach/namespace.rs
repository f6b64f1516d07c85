//! Tests the teardown of a mount namespace in which ext4 is mounted on an attached device.

use std::path::{Path, PathBuf};
use std::time::Duration;

use base::Root;
use linux::fuse;
use testkit::wait::{until, wait_for};

use crate::cases::Case;
use crate::daemon::Daemon;
use crate::helpers::{run, text};

pub const ALL: &[Case] = &[
    ("last_process_of_a_namespace_does_not_wait_for_itself", || ends_namespace(true)),
    ("keeper_releases_a_device_that_only_its_namespace_has", || ends_namespace(false)),
];

/// If the test deadlocks, `sync` hangs on the whole host until this timeout expires and [`Cleanup`] runs.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Aborts the FUSE connection and removes the loop device, however the test ends.
struct Cleanup {
    connection: (u32, u32),
    root: PathBuf,
}

impl Drop for Cleanup {
    fn drop(&mut self) {
        let aborted = fuse::abort(self.connection);
        let removed = plinth_attach::abandon(&Root::new(&self.root));
        assert!(std::thread::panicking() || aborted.is_ok() && removed.is_ok(), "{aborted:?}, {removed:?}");
    }
}

fn ends_namespace(kills_helper: bool) {
    let dir = tempfile::tempdir().unwrap();
    let mut daemon = Daemon::start_unshared(dir.path(), Path::new("memory"));
    let device = daemon.device.clone();
    let process = daemon.process();

    if text(&device).starts_with("/dev/nbd") {
        daemon.stop();
        return println!("skipped: the kernel holds an NBD device, so no process can release it");
    }

    let number = run("losetup", &["-n", "-O", "BACK-MAJ:MIN", text(&device)]);
    let (major, minor) = number.trim().split_once(':').unwrap();
    let _cleanup =
        Cleanup { connection: (major.parse().unwrap(), minor.parse().unwrap()), root: dir.path().into() };
    let at = dir.path().join("mnt");

    std::fs::create_dir(&at).unwrap();
    run("mkfs.ext4", &["-q", "-F", text(&device), "16M"]);
    run("nsenter", &["--mount", "--target", &process.pid.to_string(), "mount", text(&device), text(&at)]);
    std::fs::write(format!("/proc/{}/root{}/dirty", process.pid, at.display()), "dirty").unwrap();

    if kills_helper {
        let holder = daemon.holder();
        process.stop();
        holder.kill();
        wait_for("the helper has left the namespace", || {
            std::fs::read_link(format!("/proc/{}/ns/mnt", holder.pid)).is_err()
        });
    }

    process.kill();

    // The file system claims its device until its last write has ended.
    let is_released =
        || rustix::fs::open(&device, rustix::fs::OFlags::EXCL, rustix::fs::Mode::empty()).is_ok();
    until(TIMEOUT, "ext4 is unmounted", || Ok(is_released().then_some(()))).unwrap();
    daemon.kill();
}
