//! Our packages as a person uses them. In a chroot: beside those that they stand for, upgraded, purged. The container image. In a
//! Debian guest with systemd: upgrades under load, a shutdown and a start with everything running.

mod container;
mod debian;
mod machine;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use testkit::command::Run;

use crate::cases::Cases;
use crate::packages;
use crate::target::{our_binary, tail};

const LIBRARY: &str =
    concat!(include_str!("../../guest/lib.sh"), include_str!("../../guest/package/common.sh"));
/// Of what takes seconds on an idle machine.
const LIMIT: Duration = Duration::from_secs(900);

/// Runs /job/script in what lies over the folder `$1` in memory, at `$2`, with the packages of `$3`.
const CHROOT: &str = r#"mount -t tmpfs tmpfs "$2"; cd "$2"; mkdir upper work root
mount -t overlay overlay -o "lowerdir=$1,upperdir=upper,workdir=work" root; cd root
mkdir -p job; mount --bind -o ro "$3" job; mount -t proc proc proc; mount -t tmpfs tmpfs dev
mknod -m 666 dev/null c 1 3; mknod -m 666 dev/urandom c 1 9; ln -s /proc/self/fd dev/fd
printf '#!/bin/sh\nexit 101\n' >usr/sbin/policy-rc.d; chmod +x usr/sbin/policy-rc.d
exec env -i HOME=/root "$(command -v chroot)" . /bin/bash -c "$4""#;

/// What to run.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// Only cases with one of these in their names: names, rpm, container, machine
    pub names: Vec<String>,
    /// Only the cases in a chroot, where other packages are unpacked and not set up
    #[arg(long)]
    pub quick: bool,
    /// Only make the Debians that it needs
    #[arg(long)]
    pub prepare: bool,
    /// Where consoles and logs go
    #[arg(long, default_value = "build/logs/package")]
    pub logs: PathBuf,
}

/// Runs the round; true if all is well.
pub fn main(args: &Args) -> Result<bool> {
    packages::require(&[("rpm", "rpmbuild"), ("binutils", "strip"), ("util-linux", "unshare")])?;
    let bare = debian::bare()?;
    let system = if args.quick { bare.clone() } else { debian::whole()? };
    if args.prepare {
        if !args.quick {
            crate::kernel::image::prepare()?;
        }
        println!("{}", system.display());
        return Ok(true);
    }
    fs::create_dir_all(&args.logs)?;
    let scratch = tempfile::Builder::new().prefix("plinth-package-").tempdir()?;
    let (dir, job) = (scratch.path(), scratch.path().join("job"));
    pack(dir, &job)?;
    let in_chroot = |name: &str, root: &Path, script: &str| {
        let (log, place) = (args.logs.join(format!("{name}.log")), dir.join(name));
        fs::create_dir(&place)?;
        let script = format!("{LIBRARY}others='{}' whole={}\n{script}", debian::OTHERS, !args.quick);
        let alone = ["--mount", "--net", "--uts", "--pid", "--kill-child", "sh", "-ec", CHROOT, "sh"];
        let run = Run::new("unshare").args(alone).args([root, &place, &job]).arg(script);
        ensure!(run.limit(LIMIT).to_log(&log)?.0 == Some(0), "{}:\n{}", log.display(), tail(&log, 25));
        Ok(())
    };
    let cases = Cases::new(&args.names);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            cases.run("package: names beside, before and after others; purge", || {
                in_chroot("names", &system, include_str!("../../guest/package/names.sh"))
            });
        });
        cases.run("package: the rpm installed, upgraded, erased", || {
            in_chroot("rpm", &bare, include_str!("../../guest/package/rpm.sh"))
        });
        if !args.quick {
            cases.run("package: the container as target and witness", || container::run(&bare, &job, dir));
        }
    });
    if !args.quick {
        cases.run("package: a machine upgraded under load, switched off and on, purged", || {
            machine::run(&system, &job, dir, &args.logs)
        });
    }
    Ok(cases.finish())
}

/// first.deb, second.deb, first.rpm and second.rpm of our binary in `job`, by the program that makes them for everybody.
fn pack(dir: &Path, job: &Path) -> Result<()> {
    let packer = std::env::current_exe()?.with_file_name("plinth-package");
    ensure!(packer.is_file(), "no {}: build the workspace (cargo build --workspace)", packer.display());
    let program = dir.join("plinth");
    Run::new("strip").arg("-o").arg(&program).arg(our_binary()?).limit(LIMIT).success()?;
    let make = |name: &str, revision: &str| -> Result<()> {
        let words = ["--format", "deb,rpm", "--plain", "--revision", revision, "--program"];
        let made =
            Run::new(&packer).args(words).arg(&program).arg("--out").arg(job).limit(LIMIT).success()?;
        made.stdout.lines().map(Path::new).try_for_each(|file| {
            let format = file.extension().context("the packer did not say where the package is")?;
            Ok(fs::rename(file, job.join(name).with_extension(format))?)
        })
    };
    std::thread::scope(|scope| {
        let second = scope.spawn(|| make("second", "2"));
        make("first", "1")?;
        second.join().map_err(|_| anyhow!("a thread panicked"))?
    })
}
