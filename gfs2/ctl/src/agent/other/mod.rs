//! File systems that the kernel mounts: all but GFS2. mount(8) knows their options and their helpers.

pub mod copies;
mod leaving;
mod stop;

use std::fs;
use std::io::Read;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::Command;

use gfs2_fs::api::Number;
use tool::Terminal;
use tool::ocf::{Code, Failed, generic};

use self::leaving::Leaving;
pub use self::stop::stop;
use super::parameters::{Parameters, wrong};
use super::programs::{FAULTS_LEFT, hides_nothing, places, program, write_and_read};
use crate::mounts::Place;

/// Types that may be mounted by several nodes at once, on a disk that they share.
const SHARED: &[&str] = &["ocfs2", "cvfs"];
/// Types without a journal, which `run_fsck=auto` checks.
const UNJOURNALED: &[&str] = &["ext2", "vfat", "minix"];

fn number_of(device: &Path) -> Option<Number> {
    let number = fs::metadata(device).ok().filter(|file| file.file_type().is_block_device())?.rdev();
    Some((rustix::fs::major(number), rustix::fs::minor(number)))
}

/// Whether the file system lies on a disk or in a file of this machine.
fn is_local(p: &Parameters) -> bool {
    p.device.starts_with('/') && !p.device.starts_with("//") && !p.is_bind()
}

/// The mount at the directory, unless it is that of another disk.
fn mounted(p: &Parameters) -> Result<Option<Place>, Failed> {
    let wanted = is_local(p).then(|| number_of(Path::new(&p.device))).flatten();
    // The number of a btrfs is not that of its device.
    let fits =
        |place: &Place| wanted.is_none() || [Some(place.number), number_of(&place.source)].contains(&wanted);
    Ok(places()?.into_iter().rfind(|place| place.at == p.directory && fits(place)))
}

pub fn validate(p: &Parameters) -> Result<(), Failed> {
    if p.device.is_empty() {
        return Err(wrong("device is not given".into()));
    }
    if p.is_shared && is_local(p) && !p.only_reads() && !SHARED.contains(&p.kind.as_str()) {
        return Err(wrong(format!(
            "a clone would destroy {}: several nodes cannot write to its file system",
            p.device
        )));
    }
    Ok(())
}

/// What mount(8) is given. A device of the node daemon, such as a volume, is attached first.
fn source(p: &Parameters, t: &Terminal<'_>) -> Result<PathBuf, Failed> {
    if !is_local(p) || Path::new(&p.device).exists() {
        return Ok(PathBuf::from(&p.device));
    }
    let absent = |why: String| Failed(Code::Installed, format!("there is no {}: {why}", p.device));
    let attached: serde_json::Value = t
        .ask("attach", &serde_json::json!({ "name": p.device }), tool::SLOW)
        .map_err(|e| absent(e.to_string()))?;
    attached["path"]
        .as_str()
        .map(PathBuf::from)
        .ok_or_else(|| absent("the daemon names no block device".into()))
}

pub fn start(p: &Parameters, t: &mut Terminal<'_>) -> Result<Code, Failed> {
    validate(p)?;
    if mounted(p)?.is_some() {
        return Leaving::forget(p, t).map(|()| Code::Success);
    }
    hides_nothing(&p.directory)?;
    let source = source(p, t)?;
    let number = is_local(p).then(|| number_of(&source)).flatten();
    if let Some(other) = places()?.iter().find(|place| Some(place.number) == number) {
        return Err(generic(format!("{} is mounted at {} already", p.device, other.at.display())));
    }
    let kind = Some(p.kind.as_str()).filter(|kind| !["", "auto"].contains(kind)).map(|kind| ["-t", kind]);
    let checks = p.run_fsck == "force" || (p.run_fsck != "no" && UNJOURNALED.contains(&p.kind.as_str()));
    if checks && is_local(p) && Leaving::find(p, t).is_none() {
        t.complain(&program(
            "fsck",
            Command::new("fsck").args(kind.iter().flatten()).arg("-p").arg(&source),
            FAULTS_LEFT,
        )?);
    }
    if !p.directory.exists() {
        fs::create_dir_all(&p.directory)
            .map_err(|e| Failed(Code::Installed, format!("{}: {e}", p.directory.display())))?;
    }
    let mut mount = Command::new("mount");
    mount
        .args(kind.iter().flatten())
        .args((!p.options.is_empty()).then_some(["-o", &p.options]).iter().flatten());
    t.complain(&program("mount", mount.arg("--source").arg(&source).arg("--target").arg(&p.directory), 1)?);
    // With `nofail` or `bg`, it ends well all the same.
    mounted(p)?.ok_or_else(|| generic(format!("mount has left nothing at {}", p.directory.display())))?;
    Leaving::forget(p, t).map(|()| Code::Success)
}

pub fn monitor(p: &Parameters, t: &Terminal<'_>) -> Result<Code, Failed> {
    let Some(place) = mounted(p)? else {
        return match Leaving::find(p, t).filter(Leaving::is_held) {
            Some(_) => {
                Err(generic(format!("{} is unmounted, and still in use: its stop has not ended", p.device)))
            }
            None => Ok(Code::NotRunning),
        };
    };
    match p.depth()? {
        10 if number_of(&place.source).is_some() => {
            read(&place.source).map_err(|e| generic(format!("{}: {e}", p.device)))?;
        }
        20 => write_and_read(&p.status_file)?,
        _ => {}
    }
    Ok(Code::Success)
}

/// From the disk itself, not from memory.
fn read(device: &Path) -> std::io::Result<()> {
    use rustix::fs::{Mode, OFlags};
    const BLOCK: usize = 4096;

    let file = rustix::fs::open(device, OFlags::RDONLY | OFlags::DIRECT | OFlags::CLOEXEC, Mode::empty())?;
    let mut room = vec![0; 2 * BLOCK];
    let at = room.as_ptr().align_offset(BLOCK);
    fs::File::from(file).read_exact(&mut room[at..at + BLOCK])
}
