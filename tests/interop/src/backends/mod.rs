//! Tests LUNs, replicas and volumes on qemu-nbd exports and on images of a real Ceph cluster, each in its own network namespace.
//! QEMU's drivers independently verify what the stores contain.

mod benchmark;
mod ceph;
mod qemu_nbd;
mod rbd_features;
mod rbd_lock;
mod stack;
mod store;

use std::path::Path;

use anyhow::{Context, Result};
use ceph::Ceph;
use qemu_nbd::QemuNbd;
use stack::StackFixture;
use store::{Network, RemoteStore};
use testkit::suite::Suite;

use crate::apt::RequiredPackage;
use crate::case_group::{CaseGroup, LONG_TIMEOUT, step};
use crate::target::{Implementation, Programs};

const RBD_DRIVER: &str = "/usr/lib/x86_64-linux-gnu/qemu/block-rbd.so";
const NEEDS: &[RequiredPackage<'_>] = &[
    ("iproute2", "ip"),
    ("python3", "/usr/bin/python3"),
    ("qemu-utils", "qemu-nbd"),
    ("qemu-block-extra", if cfg!(target_arch = "x86_64") { RBD_DRIVER } else { "qemu-img" }),
];

/// Command-line options of this round.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub struct Args {
    /// Instead of running the cases, benchmark a LUN against QEMU's direct access to the same store (set PLINTH_BINARY to an
    /// optimised build)
    #[arg(long)]
    pub measure: bool,
}

/// Registers the cases.
pub fn register(suite: &mut Suite<'_>, args: &Args) {
    let mut round = CaseGroup::new(suite, "backends", NEEDS);
    if args.measure {
        round.add("measure_nbd_exclusive", || with_nbd(|nbd, programs| benchmark::run(nbd, programs)));
        round
            .add("measure_ceph_exclusive", || with_ceph(|ceph, programs| benchmark::run(ceph, programs)))
            .timeout(LONG_TIMEOUT);
        return;
    }

    round.add("nbd_errors_are_reported", || with_nbd(QemuNbd::errors_are_reported));
    round.add("nbd_backs_luns_replicas_and_volumes", || {
        with_nbd(|nbd, programs| {
            // The steps kill the server, and flushes fail after it has lost a write.
            nbd.cache_mode = "writethrough";
            run_stack_steps(nbd, programs)
        })
    });

    round
        .add("ceph_lock_cuts_off_its_previous_holder", || with_ceph(|ceph, _| rbd_lock::run(ceph)))
        .timeout(LONG_TIMEOUT);

    let images_and_stack = |ceph: &mut Ceph, programs: &Programs| {
        rbd_features::run(ceph, programs)?;
        run_stack_steps(ceph, programs)
    };

    round
        .add("ceph_backs_luns_replicas_and_volumes", move || with_ceph(images_and_stack))
        .timeout(LONG_TIMEOUT);
}

fn with_nbd(test: impl FnOnce(&mut QemuNbd, &Programs) -> Result<()>) -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let mut nbd = QemuNbd::new(Network::create("nbd", scratch.path())?);
    test(&mut nbd, &Programs::locate(Implementation::Ours, scratch.path())?)
}

fn with_ceph(test: impl FnOnce(&mut Ceph, &Programs) -> Result<()>) -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let mut ceph = Ceph::start(Network::create("ceph", scratch.path())?).context("cannot start Ceph")?;
    test(&mut ceph, &Programs::locate(Implementation::Ours, scratch.path())?)
}

/// Each step continues with the state that the previous one left.
fn run_stack_steps(store: &mut dyn RemoteStore, programs: &Programs) -> Result<()> {
    type Step = fn(&mut StackFixture<'_>) -> Result<()>;

    let all: [(&str, Step); 6] = [
        ("data passes both ways between the store and a LUN, a replica, a volume and an attachment", |s| {
            s.data_matches_in_both_directions()
        }),
        ("devices, status and explain show the remote disks", |s| s.status_lists_devices()),
        ("the server is killed and restarted under load", |s| s.killed_under_load()),
        ("a flush after a server crash persists earlier writes", |s| s.flush_persists_earlier_writes()),
        ("the daemon restarts while the server is down, and all devices recover", |s| {
            s.daemon_restarts_during_outage()
        }),
        ("pvmove and teardown", |s| s.migrates_off_remote_disks()),
    ];

    let name = store.network().name;
    let mut stack =
        StackFixture::build(store, programs).with_context(|| format!("{name}: cannot build the stack"))?;

    // Skip the flush step on Ceph, because an OSD has no cache to lose.
    for (title, run) in all.into_iter().filter(|(title, _)| name == "nbd" || !title.starts_with("a flush")) {
        step(title, || run(&mut stack).with_context(|| stack.logs()))?;
    }
    Ok(())
}

fn write_file(path: &Path, text: &str) -> Result<()> {
    std::fs::create_dir_all(path.parent().context("the path has no parent directory")?)?;
    std::fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))
}
