//! LUNs, replicas and volumes on exports of qemu-nbd and on images of a real Ceph cluster, each in a network namespace of its own.
//! qemu's drivers are the witness of what the stores have.

mod ceph;
mod images;
mod measure;
mod qemu_nbd;
mod stack;
mod store;

use std::path::Path;

use anyhow::{Context, Result, anyhow};

use crate::cases::Cases;
use crate::packages;
use crate::target::{Kind, Programs};
use ceph::Ceph;
use qemu_nbd::QemuNbd;
use stack::Stack;
use store::{Network, Store};

const RBD_DRIVER: &str = "/usr/lib/x86_64-linux-gnu/qemu/block-rbd.so";

/// What to run.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// Instead of the cases, measure a LUN beside qemu's own way to the same store (PLINTH_BINARY names an optimised build)
    #[arg(long)]
    pub measure: bool,
    /// Only this store
    #[arg(value_parser = ["nbd", "ceph"])]
    pub store: Option<String>,
}

/// Runs the round; true if all is well.
pub fn main(args: &Args) -> Result<bool> {
    let driver = if cfg!(target_arch = "x86_64") { RBD_DRIVER } else { "qemu-img" };
    packages::require(&[
        ("iproute2", "ip"),
        ("python3", "/usr/bin/python3"),
        ("qemu-utils", "qemu-nbd"),
        ("qemu-block-extra", driver),
    ])?;
    let scratch = tempfile::Builder::new().prefix("plinth-backends-").tempdir()?;
    let (dir, programs) = (scratch.path(), Programs::locate(Kind::Ours, scratch.path())?);
    let wants = |name: &str| args.store.as_deref().is_none_or(|store| store == name);
    let cases = Cases::new(&[]);
    let nbd = || -> Result<()> {
        let mut store = QemuNbd::new(Network::make("nbd", dir)?);
        if args.measure {
            return measure::run(&cases, &mut store, &programs);
        }
        cases.run("nbd: what is wrong is said", || store.refusals(&programs));
        stacked(&cases, &mut store, &programs)
    };
    let ceph = || -> Result<()> {
        let mut store = Ceph::start(Network::make("ceph", dir)?).context("Ceph does not start")?;
        if args.measure {
            return measure::run(&cases, &mut store, &programs);
        }
        images::run(&cases, &store, &programs)?;
        stacked(&cases, &mut store, &programs)
    };
    let (nbd, ceph) =
        (|| if wants("nbd") { nbd() } else { Ok(()) }, || if wants("ceph") { ceph() } else { Ok(()) });
    if args.measure {
        nbd().and_then(|()| ceph())?;
    } else {
        std::thread::scope(|scope| {
            let other = scope.spawn(nbd);
            ceph().and(other.join().map_err(|_| anyhow!("a thread panicked"))?)
        })?;
    }
    Ok(cases.finish())
}

/// Each case goes on with what the one before has left.
fn stacked(cases: &Cases, store: &mut dyn Store, programs: &Programs) -> Result<()> {
    type Case = fn(&mut Stack<'_>) -> Result<()>;
    let all: [(&str, Case); 6] = [
        ("the store has what a LUN, a replica, a volume and an attachment write, and the reverse", |s| {
            s.both_ways()
        }),
        ("devices, status and explain show them", |s| s.shown()),
        ("the server is killed and started under load", |s| s.killed_under_load()),
        ("a flush after the server's end covers what was written before it", |s| s.unflushed()),
        ("the daemon ends and starts without the server, and all comes back with that", |s| s.restarted()),
        ("pvmove, and taking all away", |s| s.taken_away()),
    ];
    let name = store.network().name;
    let mut stack = Stack::build(store, programs).with_context(|| format!("{name}: building on it"))?;
    // An OSD has no cache to lose.
    for (what, case) in all.into_iter().filter(|(what, _)| name == "nbd" || !what.starts_with("a flush")) {
        let mut is_good = false;
        cases.run(&format!("{name}: {what}"), || {
            case(&mut stack).with_context(|| stack.logs())?;
            is_good = true;
            Ok(())
        });
        if !is_good {
            break;
        }
    }
    Ok(())
}

fn put(path: &Path, text: &str) -> Result<()> {
    std::fs::create_dir_all(path.parent().context("a folder")?)?;
    std::fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))
}
