//! Commands that mount a file system or work on a mounted one. They send requests to the node daemon, which serves the mounts.

mod device_number;
pub(crate) mod grow;
mod mount;
pub(crate) mod mount_point;
mod options;
mod quota;
mod remount;
mod status;
mod tool;
mod umount;
mod utab;

use std::ffi::OsString;

use ::tool::Terminal;

/// `mount.gfs2`
pub fn mount(args: &[OsString]) -> i32 {
    Terminal::run("mount.gfs2", args, mount::mount)
}

/// `umount.fuse.gfs2`
pub fn umount(args: &[OsString]) -> i32 {
    Terminal::run("umount.fuse.gfs2", args, umount::umount)
}

/// `gfs2_tool`
pub fn tool(args: &[OsString]) -> i32 {
    Terminal::run("gfs2_tool", args, tool::run)
}

/// `gfs2_grow`
pub fn grow(args: &[OsString]) -> i32 {
    Terminal::run("gfs2_grow", args, grow::grow)
}

/// `gfs2_jadd`
pub fn jadd(args: &[OsString]) -> i32 {
    Terminal::run("gfs2_jadd", args, grow::jadd)
}

/// `gfs2_quota`
pub fn quota(args: &[OsString]) -> i32 {
    Terminal::run("gfs2_quota", args, quota::run)
}

/// `plinth gfs2`
pub fn status(args: &[OsString]) -> i32 {
    Terminal::run("plinth gfs2", args, status::run)
}
