//! The single-target demo, behind both `plinth demo` and `cargo demo`: an iSCSI target with one disk, configured from
//! examples/targets.conf, with all of its files in one directory.

#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

use std::fs::{self, File};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use base::{Root, shell_command};
use linux::disks;

const EXAMPLE: &str = include_str!("../../../examples/targets.conf");
/// The file name of the disk, in the example and in the demo's directory.
const DISK: &str = "disk1.img";
const TARGET: &str = "iqn.2026-01.com.example:disk1";
/// The standard iSCSI port, which the demo uses if it is free.
const PORT: u16 = 3260;

/// Overrides [`DIR`].
const DIR_VARIABLE: &str = "PLINTH_DEMO";
/// The default directory of a demo.
pub const DIR: &str = "plinth-demo";

/// The target's command-line options.
#[derive(Debug, clap::Args)]
pub struct TargetOptions {
    /// Size of a new disk in MiB; an existing disk keeps its size
    #[arg(long, value_name = "MIB", default_value_t = 1024)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..1 << 40))]
    size: u64,
    /// Port of the target on 127.0.0.1 [default: 3260 if it is free, otherwise any free port]
    #[arg(long)]
    port: Option<u16>,
}

/// The demo's directory: `option` if it was given, otherwise `$PLINTH_DEMO` or [`DIR`].
pub fn directory(option: Option<PathBuf>) -> PathBuf {
    let from_environment = || std::env::var_os(DIR_VARIABLE).filter(|dir| !dir.is_empty()).map(PathBuf::from);
    option.or_else(from_environment).unwrap_or_else(|| DIR.into())
}

/// The running program, quoted for a shell.
pub fn quoted_current_exe() -> String {
    std::env::current_exe()
        .map_or_else(|_| "plinth".into(), |path| shell_command!("{}", path.display()).into())
}

/// Creates the disk if necessary, and returns its size in MiB.
pub fn make_disk(disk: &Path, mib: u64) -> Result<u64> {
    let file = File::options().write(true).create(true).truncate(false).open(disk);
    let file = file.with_context(|| disk.display().to_string())?;

    // An existing disk keeps its size and data.
    if file.metadata()?.len() == 0 {
        file.set_len(mib << 20).with_context(|| disk.display().to_string())?;
    }

    Ok(file.metadata()?.len() >> 20)
}

/// Returns `preferred` if that port is free on loopback, and otherwise any free port.
pub fn free_port(preferred: u16) -> Result<u16> {
    let bound = TcpListener::bind((Ipv4Addr::LOCALHOST, preferred))
        .or_else(|_| TcpListener::bind((Ipv4Addr::LOCALHOST, 0)))
        .context("no free port on 127.0.0.1")?;
    Ok(bound.local_addr()?.port())
}

/// Creates targets.conf. An existing file keeps the user's edits, such as a CHAP account, and only gets the
/// disk's current path, because the directory may have moved.
fn update_configuration(conf: &Path, disk: &Path) -> std::io::Result<()> {
    let existing = if conf.try_exists()? { fs::read_to_string(conf)? } else { String::new() };
    let text = if existing.is_empty() { EXAMPLE } else { &existing };

    let mut stores =
        text.lines().filter_map(|line| line.trim().strip_prefix("<backing-store ")?.strip_suffix('>'));
    let Some(old_path) = stores.find(|path| Path::new(path).ends_with(DISK)) else { return Ok(()) };
    let updated = text.replace(old_path, &disk.to_string_lossy());

    if updated == existing { Ok(()) } else { fs::write(conf, updated) }
}

/// Keeps whatever runs in `dir` from scanning the host's block devices for volume groups and pools. An existing file keeps the user's
/// edits.
fn disable_disk_scans(dir: &Path) -> Result<()> {
    for (name, text) in [("/etc/lvm/lvm.conf", "devices {\n\tscan = []\n}\n"), (disks::NO_SCAN_FILE, "")] {
        let path = Root::new(dir).join(name);
        if !path.try_exists()? {
            fs::create_dir_all(path.parent().unwrap_or(dir))
                .and_then(|()| fs::write(&path, text))
                .with_context(|| path.display().to_string())?;
        }
    }
    Ok(())
}

/// The files and the address of the demo's target.
pub struct DemoTarget {
    /// The demo's root directory.
    pub dir: PathBuf,
    /// The address to listen on.
    pub portal: SocketAddr,
    /// The target's targets.conf.
    pub conf: PathBuf,
    /// The size of the disk in MiB.
    pub mib: u64,
    disk: PathBuf,
}

impl DemoTarget {
    /// Creates the disk and the configuration.
    pub fn prepare(dir: &Path, &TargetOptions { size, port }: &TargetOptions) -> Result<DemoTarget> {
        fs::create_dir_all(dir).with_context(|| dir.display().to_string())?;
        let dir = dir.canonicalize().with_context(|| dir.display().to_string())?;
        let disk = dir.join(DISK);
        let mib = make_disk(&disk, size)?;
        let conf = dir.join("etc/tgt/targets.conf");
        fs::create_dir_all(dir.join("etc/tgt"))?;
        update_configuration(&conf, &disk).with_context(|| conf.display().to_string())?;
        disable_disk_scans(&dir)?;

        let port = match port {
            None => free_port(PORT)?,
            Some(0) => free_port(0)?,
            Some(port) => port,
        };
        let portal = SocketAddr::from((Ipv4Addr::LOCALHOST, port));

        Ok(DemoTarget { dir, portal, conf, disk, mib })
    }

    /// Says how to connect. `next_steps` has the lines that name the larger demos.
    pub fn welcome_message(&self, next_steps: &str) -> String {
        let DemoTarget { dir, portal, disk, mib, .. } = self;
        let root = shell_command!("PLINTH_ROOT={}", dir.display());
        let program = quoted_current_exe();
        format!(
            "\nAn iSCSI target is ready.\n\n  portal   {portal}\n  target   {TARGET}\n  LUN 1    {} ({mib} MiB)\n\n\
         Discover it:   iscsi-ls -s iscsi://{portal}\n\
         or:            iscsiadm -m discovery -t sendtargets -p {portal}\n\
         Read it:       qemu-io -f raw -c 'read -v 0 512' iscsi://{portal}/{TARGET}/1\n\
         Inspect it:    {root} {program} tgtadm --lld iscsi --mode target --op show\n\
         {next_steps}\n\
         Stop it:       Ctrl-C\n",
            disk.display()
        )
    }
}
