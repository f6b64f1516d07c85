//! Runs the same calls on GFS2 and on the kernel's ext4, which serves as the reference.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use interop::target::sparse_file;
use rustix::time::{ClockId, clock_gettime};
use testkit::command::TestCommand;

use super::content::TestRandom;
use super::fixture::{Gfs2Cluster, MIB, at_once};
use super::script_runner::{TimestampTracker, contents, step};
use super::{posix_scripts, sys};
use crate::cluster::ClusterEnv;

/// The number of scripts that run concurrently.
const THREADS: usize = 4;
/// The number of steps in a random script, per run.
const STEPS: u32 = 120;

/// A mounted ext4.
struct ReferenceExt4(PathBuf);

impl ReferenceExt4 {
    fn mount(dir: &Path) -> Result<ReferenceExt4> {
        let (image, at) = (dir.join("ext4.img"), dir.join("ext4"));
        sparse_file(&image, 64 * MIB)?;
        std::fs::create_dir(&at)?;
        TestCommand::new("mkfs.ext4").args(["-q", "-b", "4096", "-I", "256"]).arg(&image).success()?;
        TestCommand::new("mount").args(["-o", "loop"]).arg(&image).arg(&at).success()?;
        Ok(ReferenceExt4(at))
    }
}

impl Drop for ReferenceExt4 {
    fn drop(&mut self) {
        if let Err(error) = sys::tear_off(&self.0) {
            eprintln!("cannot unmount {}: {error}", self.0.display());
        }
    }
}

fn create_directory(path: &Path) -> Result<()> {
    std::fs::create_dir(path)?;
    Ok(std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o777))?)
}

/// Waits until the coarse clock, which the kernel uses for file timestamps, has passed the current time.
fn tick() {
    let now = clock_gettime(ClockId::Realtime);
    testkit::wait::wait_for("the coarse clock ticks", || clock_gettime(ClockId::RealtimeCoarse) > now);
}

/// Returns each step's result and resulting state, then the final file contents. Steps rotate through `turns`, and the state is
/// read through `watching`, which may be another mount.
fn follow(
    script: &[String],
    folder: &str,
    turns: &[PathBuf],
    watching: &Path,
    ticks: bool,
) -> Result<Vec<Vec<String>>> {
    create_directory(&turns[0].join(folder))?;
    let (mut watcher, watched, mut all) = (TimestampTracker::default(), watching.join(folder), Vec::new());
    watcher.look(&watched)?;
    for (line, at) in script.iter().zip(turns.iter().cycle()) {
        if ticks {
            tick();
        }
        let said = step(&at.join(folder), line)?;
        all.push([vec![said], watcher.look(&watched).with_context(|| format!("after `{line}`"))?].concat());
    }
    all.push(contents(&watched)?);
    Ok(all)
}

/// Describes the first step whose results differ.
fn difference(script: &[String], ours: &[Vec<String>], right: &[Vec<String>]) -> Option<String> {
    let place = ours.iter().zip(right).position(|(ours, right)| ours != right)?;
    let only = |one: &[String], other: &[String]| -> Vec<String> {
        one.iter().filter(|line| !other.contains(line)).cloned().collect()
    };
    let (line, ours, right) =
        (script.get(place).map_or("the end", String::as_str), &ours[place], &right[place]);
    Some(format!(
        "step {place} of `{}`: `{line}`\n  GFS2: {:?}\n  ext4: {:?}",
        script[0],
        only(ours, right),
        only(right, ours)
    ))
}

pub fn suite(world: &ClusterEnv) -> Result<()> {
    let shared = Gfs2Cluster::of_three(world)?;
    let (oracle, scripts) = (ReferenceExt4::mount(&shared.dir)?, posix_scripts::all());
    let run = |name: &str, turns: &[PathBuf], watching: &Path| {
        let some = |first: usize| -> Result<Vec<_>> {
            let one = |n: usize| {
                Ok((n, follow(&scripts[n], &format!("{name}{n}"), turns, watching, watching == oracle.0)?))
            };
            (first..scripts.len()).step_by(THREADS).map(one).collect()
        };
        let mut all = at_once(0..THREADS, some).context(name.to_owned())?.concat();
        all.sort();
        world.story.mark(format!("{name}: {} steps", scripts.iter().map(Vec::len).sum::<usize>()));
        anyhow::Ok(all)
    };
    let right = run("ext4", std::slice::from_ref(&oracle.0), &oracle.0)?;
    let (places, mut wrong) = (shared.places(), Vec::new());
    let mut compare = |name: &str, turns: &[PathBuf], watching: &Path| {
        for (n, ours) in run(name, turns, watching)? {
            wrong.extend(difference(&scripts[n], &ours, &right[n].1).map(|words| format!("{name}: {words}")));
        }
        anyhow::Ok(())
    };
    shared.mount(&[1], "acl,lockproto=lock_nolock")?;
    compare("alone", &places[..1], &places[0])?;
    shared.unmount(&[1])?;
    shared.mount(&[1, 2, 3], "acl")?;
    compare("one", &places[..1], &places[0])?;
    compare("turns", &places[..2], &places[2])?;
    ensure!(wrong.is_empty(), "{}", wrong.join("\n"));
    shared.end(&[1, 2, 3])
}

/// Generates random steps over a small set of names that all start with `own`.
fn generate(seed: u64, own: &str, steps: u32) -> Vec<String> {
    let mut dice = TestRandom::new(seed);
    let one = |_| {
        let mut path = || {
            let depth = [1, 1, 2, 2, 2, 3][dice.below(6)];
            (0..depth).map(|_| format!("{own}{}", dice.below(3))).collect::<Vec<_>>().join("/")
        };
        let (a, b) = (path(), path());
        let (at, len) = (dice.below(20_000), 1 + dice.below(9000));
        match dice.below(16) {
            0..=2 => format!("make dir {a} 0755"),
            3 | 4 => format!("open {a} rw,creat; pwrite {at} {len}; fstat"),
            5 => format!("open {a} w,append; write {len}"),
            6 => format!("link {a} {b}"),
            7 | 8 => format!("rename {a} {b}"),
            9 => format!("rename {a} {b} {}", ["exchange", "noreplace"][at % 2]),
            10 => format!("unlink {a}; rmdir {a}"),
            11 => format!("truncate {a} {at}; chmod {b} 0{:o}", len % 0o777),
            12 => format!("open {a} rw; unlink {a}; pwrite {at} {len}; pread 0 30000; fstat"),
            13 => format!("setx {a} user.{} {} any; listx {b}", at % 3, len % 900),
            _ => format!("cat {a}; ls {b}; stat {a}; getx {a} user.0 1000"),
        }
    };
    (0..steps).map(one).collect()
}

/// Runs each step in a randomly chosen one of `folders`.
fn play(script: &[String], folders: &[PathBuf]) -> Result<Vec<Vec<String>>> {
    let mut dice = TestRandom::new(script.len() as u64);
    script.iter().map(|line| Ok(vec![step(&folders[dice.below(folders.len())], line)?])).collect()
}

pub fn random(world: &ClusterEnv) -> Result<()> {
    let shared = Gfs2Cluster::of_three(world)?;
    let (oracle, places) = (ReferenceExt4::mount(&shared.dir)?, shared.places());
    shared.mount(&[1, 2, 3], "rw")?;
    // Each variant lists the scripts that run concurrently in one directory, with the mounts that each script uses.
    let ways: [(&str, Vec<&[PathBuf]>); 3] =
        [("one", vec![&places[..1]]), ("any", vec![&places]), ("all", places.chunks(1).collect())];
    for (round, (name, players)) in (1..).zip(ways) {
        let model = oracle.0.join(name);
        [&model, &places[0].join(name)].into_iter().try_for_each(|folder| create_directory(folder))?;
        at_once((0..).zip(players), |(player, mounts): (u64, _)| {
            let script = generate(10 * round + player, &format!("p{player}-"), STEPS * world.options.runs);
            let ours = play(&script, &mounts.iter().map(|at| at.join(name)).collect::<Vec<_>>())?;
            let wrong = difference(&script, &ours, &play(&script, std::slice::from_ref(&model))?);
            ensure!(wrong.is_none(), "{name}: {}", wrong.unwrap_or_default());
            Ok(())
        })?;
        let right = contents(&model)?;
        ensure!(right.len() > 1, "{name}: no file is left to compare");
        for at in &places {
            let ours = contents(&at.join(name))?;
            ensure!(ours == right, "{name}: {} has {ours:#?}, not {right:#?}", at.display());
        }
        world.story.mark(format!("{name}: {} files are the same", right.len()));
    }
    shared.end(&[1, 2, 3])
}
