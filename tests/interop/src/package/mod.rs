//! Our Debian package in a Debian guest with systemd: installed, upgraded while a disk is mounted and a target is used, beside
//! the packages of tgt and open-iscsi, under a service that is one of its units, and purged.

mod debian;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::cases::Cases;
use crate::command::Run;
use crate::kernel::guest::{Guest, Machine};
use crate::kernel::image;
use crate::target::{Kind, Lun, Options, Programs, Target, our_binary, sparse_file};

const IQN: &str = "iqn.2026-11.org.plinth.package:1";
/// The guest's whole life; it is emulated, and boots systemd.
const LIFE: Duration = Duration::from_secs(1500);

/// What to run.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// Only make the guest's images
    #[arg(long)]
    pub prepare: bool,
    /// Where the console goes
    #[arg(long, default_value = "build/logs/package")]
    pub logs: PathBuf,
}

/// Runs the round; true if all is well.
pub fn main(args: &Args) -> Result<bool> {
    let kernel = image::prepare()?;
    let system = debian::prepare()?;
    if args.prepare {
        println!("{}", system.display());
        return Ok(true);
    }
    let cases = Cases::new(&[]);
    cases.run("package: installed, upgraded with a mounted disk, purged", || {
        run(&kernel, &system, &args.logs)
    });
    Ok(cases.finish())
}

fn run(kernel: &image::Image, system: &Path, logs: &Path) -> Result<()> {
    let scratch = tempfile::Builder::new().prefix("plinth-package-").tempdir()?;
    let packages = [1, 2].map(|revision| build(revision, scratch.path()));
    let [first, second] = packages;
    let (first, second) = (first?, second?);
    let programs = Programs::locate(Kind::Ours, scratch.path())?;
    let mut target = Target::start(&programs, &scratch.path().join("target"), Options::loopback(1)?)?;
    let disk = scratch.path().join("lun.img");
    sparse_file(&disk, 256 << 20)?;
    target.add_target(1, IQN)?;
    target.add_lun(1, &Lun { number: 1, path: disk, ..Lun::default() })?;
    let values = [("iqn", IQN.to_owned()), ("port", target.portals()[0].port().to_string())];
    let script = include_str!("../../guest/package-boot.sh");
    let machine =
        Machine { memory_mib: 1024, disks: vec![system.to_owned()], bare: true, ..Machine::new(LIFE) };
    let files = [
        ("first.deb", first.as_path()),
        ("second.deb", second.as_path()),
        ("package.sh", &scratch.path().join("package.sh")),
    ];
    std::fs::write(files[2].1, include_str!("../../guest/package.sh"))?;
    Guest::boot_with(kernel, &files, logs, &values, script, &machine)?.finish()
}

/// A package of our binary, by the program that makes it for everybody.
fn build(revision: u32, dir: &Path) -> Result<PathBuf> {
    let packer = std::env::current_exe()?.with_file_name("plinth-package");
    ensure!(packer.is_file(), "no {}: build the workspace (cargo build --workspace)", packer.display());
    let made = Run::new(packer)
        .args(["--revision", &revision.to_string(), "--program"])
        .arg(our_binary()?)
        .arg("--out")
        .arg(dir.join(revision.to_string()))
        .limit(Duration::from_secs(300))
        .success()?;
    made.stdout.lines().last().map(PathBuf::from).context("the packer did not say where the package is")
}
