//! mount.gfs2 and umount.fuse.gfs2, as mount(8) and umount(8) call them.

use std::io;
use std::path::{Path, PathBuf};

use base::text::shown;
use control::{CallError, Client};
use gfs2_fs::api::{self, Order, Step, Wish};
use rustix::fs::CWD;
use rustix::mount::{MountAttrFlags as Attributes, MountFlags, MoveMountFlags, UnmountFlags};
use tool::getopt::Grammar;
use tool::{Given, SLOW, Stop, Terminal};

use super::options::Options;
use super::place::Place;
use super::utab;
use crate::words;

/// mount(8)'s exit codes: for a wrong call, and for a mount that failed.
const USAGE: i32 = 1;
const FAILED: i32 = 32;
/// What the kernel reads ahead, KiB: one request.
const READ_AHEAD: &str = "1024";
/// Seconds of a wait that are not worth a word.
const TOLD_AFTER: u32 = 3;

const HELP: &str = "Usage: mount.gfs2 DEVICE DIRECTORY [-fnrsvw] [-o OPTION,...]

Mounts a GFS2; plinthd has to run. DEVICE is a file, a block device, or one of `plinth devices`.

  lockproto=lock_dlm|lock_nolock, locktable=CLUSTER:NAME   in place of the superblock's
  hostdata=jid=N        takes that journal
  spectator             reads only, without a journal
  localflocks           locks of fcntl and flock count on this node alone
  acl, suiddir          POSIX ACLs; new files are their directory's owner's
  quota=off|account|on  and quota_quantum=SECONDS (60)
  commit=SECONDS        how long changes may be in memory alone (5)
  statfs_quantum=SECONDS  until other nodes' df knows of them (30)
  minor=N               its files have the device number 0:N, as NFS handles need it on all nodes
  discard               tells the device of blocks that are freed
  ro, noatime, strictatime, nodev, nosuid, noexec, sync, dirsync, remount
";

fn failed(words: impl Into<String>) -> Stop {
    Stop::new(FAILED, words)
}

pub fn mount(args: &[String], t: &mut Terminal<'_>) -> i32 {
    let Some(given) = Given::read(&words::with_letters(args), &Grammar::short("hVfnrsvwo:t:"), t) else {
        return USAGE;
    };
    if given.has('h') || given.has('V') {
        t.print(&if given.has('h') { HELP.to_owned() } else { words::version("mount.gfs2") });
        return 0;
    }
    let done = match &given.operands[..] {
        [device, at] => mount_at(&given, device, at, t),
        _ => Err(Stop::new(USAGE, HELP.lines().next().unwrap_or_default())),
    };
    t.end("mount.gfs2", done.map(|()| 0))
}

fn mount_at(given: &Given, device: &str, at: &str, t: &mut Terminal<'_>) -> Result<(), Stop> {
    let text = given.options.iter().filter_map(|(letter, value)| match letter {
        'o' => Some(value.as_str()),
        'r' => Some("ro"),
        'w' => Some("rw"),
        _ => None,
    });
    let options = Options::read(&text.collect::<Vec<_>>().join(","), given.has('s'))
        .map_err(|e| Stop::new(USAGE, e))?;
    options.warnings.iter().for_each(|warning| t.complain(&format!("mount.gfs2: warning: {warning}\n")));
    if given.has('f') {
        return Ok(());
    }
    if options.is_remount {
        return remount(&options, at, t).map_err(|stop| failed(stop.message));
    }
    let path = std::fs::canonicalize(at).map_err(|e| failed(format!("mount point {at}: {e}")))?;
    match std::fs::metadata(&path) {
        Ok(known) if known.is_dir() => {}
        Ok(_) => return Err(failed(format!("mount point {at} is not a directory"))),
        Err(e) => return Err(failed(format!("mount point {at}: {e}; unmount what is there first"))),
    }
    let source = std::path::absolute(device).map_err(|e| failed(format!("{device}: {e}")))?;
    let (source, device) = (gfs2_fs::lent_file(&source).unwrap_or(source), shown(device));
    let flags: Vec<&str> =
        ["default_permissions", "allow_other"].into_iter().chain(options.flags.clone()).collect();
    let wish =
        Wish { device: source.display().to_string(), path: path.display().to_string(), ..options.wish };
    let hand_over = |socket: &Path, name: &str| {
        let mount = || {
            fuse::mount_as((name, Some("gfs2")), 0o40_000, &flags, options.attributes)
                .map_err(io::Error::other)
        };
        let mounted = options.minor.map_or_else(mount, |minor| super::minor::mount_with(minor, mount))?;
        let number = mounted.device()?;
        gfs2_fs::handover::send(socket, &mounted.fuse, number)?;
        Ok((mounted, number, PathBuf::from(name)))
    };
    let (mounted, number, source) = ask(&wish, t, hand_over).map_err(|e| {
        // The daemon names the device where that is what it cannot open.
        failed(if e.starts_with(&wish.device) { e } else { format!("{device}: {e}") })
    })?;
    // Without the daemon, nothing may keep the connection.
    let fuse::Mounted { fuse, root } = mounted;
    drop(fuse);
    let placed = rustix::fs::fstat(&root).and_then(|_| {
        rustix::mount::move_mount(&root, "", CWD, &path, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)
    });
    placed.map_err(|e| failed(format!("{device} cannot be put at {at}: {e}")))?;
    if let Err(e) = utab::note(&t.root, &path, Some(&source)) {
        t.complain(&format!(
            "mount.gfs2: warning: /run/mount/utab: {e}; `umount {at}` may return before all is written\n"
        ));
    }
    // Where sysfs is not to be written, reads go in smaller pieces.
    let _ = std::fs::write(format!("/sys/class/bdi/{}:{}/read_ahead_kb", number.0, number.1), READ_AHEAD);
    if given.has('v') {
        t.print(&format!("mount.gfs2: {device} mounted on {}.\n", path.display()));
    }
    Ok(())
}

/// Has the daemon mount it, and says what that waits for.
fn ask<T>(
    wish: &Wish,
    t: &mut Terminal<'_>,
    hand_over: impl Fn(&Path, &str) -> io::Result<T>,
) -> Result<T, String> {
    let mut client = Client::connect(&t.root).map_err(|e| e.to_string())?;
    let (mut waits, mut handed) = (0, None);
    let progress = |step| match serde_json::from_value(step) {
        Ok(Step::Ready { socket, device }) => handed = Some(hand_over(&socket, &device)),
        Ok(Step::Waits(Some(what))) => {
            waits += 1;
            if waits == TOLD_AFTER {
                t.complain(&format!("mount.gfs2: waiting for {what}\n"));
            }
        }
        _ => {}
    };
    let mounted: Result<serde_json::Value, CallError> = client.call_with(api::MOUNT, wish, SLOW, progress);
    let handed = handed.transpose().map_err(|e| e.to_string())?;
    mounted.map_err(|e| e.to_string())?;
    handed.ok_or_else(|| "the node daemon did not ask for the kernel's connection".into())
}

/// What the kernel sees to can change, and what quotas do.
fn remount(options: &Options, at: &str, t: &mut Terminal<'_>) -> Result<(), Stop> {
    let (place, _) = Place::of(at)?;
    let (old, new) = (place.mount(t)?.options, &options.wish);
    let fixed = [
        ("ro", (old.ro || old.spectator) && !(new.ro || new.spectator)),
        ("noatime", new.noatime && !old.noatime),
        ("strictatime", new.strictatime && !old.strictatime),
        ("acl", new.acl && !old.acl),
        ("suiddir", new.suiddir && !old.suiddir),
        ("minor", options.minor.is_some_and(|minor| minor != place.number.1)),
        (options.flags.last().unwrap_or(&"dirsync"), new.dirsync && !old.dirsync),
        ("discard", options.has_discard && new.discard != old.discard),
        ("localflocks", new.localflocks && !old.localflocks),
        ("commit", new.commit.is_some() && new.commit != old.commit),
        ("statfs_quantum", new.statfs_quantum.is_some() && new.statfs_quantum != old.statfs_quantum),
        ("quota_quantum", new.quota_quantum.is_some() && new.quota_quantum != old.quota_quantum),
        ("lockproto", new.lockproto.is_some() && new.lockproto != old.lockproto),
        ("locktable", new.locktable.is_some() && new.locktable != old.locktable),
    ];
    if let Some((name, _)) = fixed.iter().find(|(_, differs)| *differs) {
        return Err(format!("{at}: {name} cannot change while it is mounted; unmount it first").into());
    }
    let pairs = [
        (Attributes::MOUNT_ATTR_RDONLY, MountFlags::RDONLY),
        (Attributes::MOUNT_ATTR_NODEV, MountFlags::NODEV),
        (Attributes::MOUNT_ATTR_NOSUID, MountFlags::NOSUID),
        (Attributes::MOUNT_ATTR_NOEXEC, MountFlags::NOEXEC),
    ];
    let flags = pairs
        .iter()
        .filter(|(given, _)| options.attributes.contains(*given))
        .fold(MountFlags::BIND, |all, pair| all | pair.1);
    rustix::mount::mount_remount(&place.at, flags, "").map_err(|e| format!("{at}: {e}"))?;
    if options.has_quota {
        place.order::<()>(t, Order::SetQuotas(new.quota))?;
    }
    place.order(t, Order::Sync)
}

pub fn umount(args: &[String], t: &mut Terminal<'_>) -> i32 {
    let Some(given) = Given::read(&words::with_letters(args), &Grammar::short("hVflnrvt:"), t) else {
        return USAGE;
    };
    let usage = "Usage: umount.fuse.gfs2 DIRECTORY [-f] [-l]";
    if given.has('h') || given.has('V') {
        let help = format!("{usage}\n\nUnmounts a GFS2, and returns when all of it is on the device.\n");
        t.print(&if given.has('h') { help } else { words::version("umount.fuse.gfs2") });
        return 0;
    }
    let done = match &given.operands[..] {
        [at] => unmount(&given, at, t).map_err(|stop| failed(stop.message)),
        _ => Err(Stop::new(USAGE, usage)),
    };
    t.end("umount", done.map(|()| 0))
}

fn unmount(given: &Given, at: &str, t: &mut Terminal<'_>) -> Result<(), Stop> {
    let (place, _) = Place::of(at)?;
    let known = place.mount(t).ok();
    let mut flags = UnmountFlags::empty();
    flags.set(UnmountFlags::FORCE, given.has('f'));
    // Force ends the connection, whoever uses it: nothing is left to keep.
    flags.set(UnmountFlags::DETACH, given.has('l') || given.has('f'));
    let target = if Path::new(at) == place.source { place.at.as_path() } else { Path::new(at) };
    rustix::mount::unmount(target, flags).map_err(|e| match (e, &known) {
        (rustix::io::Errno::BUSY, Some(mount)) if mount.open_files > 0 => {
            format!(
                "{at}: target is busy: {} files are open; `fuser -vm {at}` lists by whom.",
                mount.open_files
            )
        }
        (rustix::io::Errno::BUSY, _) => format!("{at}: target is busy."),
        _ => format!("{at}: {}.", io::Error::from(e)),
    })?;
    // A note that stays is replaced by the next mount.
    let _ = utab::note(&t.root, &place.at, None);
    // A daemon that has ended has nothing to close.
    known.map_or(Ok(()), |_| place.order(t, Order::Await))
}
