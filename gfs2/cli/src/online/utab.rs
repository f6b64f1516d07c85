//! Maintains entries in util-linux's utab file. An entry makes systemd unmount the file system before stopping the daemon. The entry
//! also makes umount(8) look up the mount's type and find `umount.fuse.gfs2`. Without it, umount(8) would use statfs(2), which reports
//! only `fuse`.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use base::Root;
use gfs2_engine::api::{UTAB as FILE, utab_escaped as escaped};

/// Records that `source` is mounted at `at`. `None` removes the entry.
pub fn update_entry(root: &Root, at: &Path, source: Option<&Path>) -> io::Result<()> {
    let path = root.join(FILE);
    path.parent().map_or(Ok(()), fs::create_dir_all)?;

    let lock = File::options().append(true).create(true).open(path.with_extension("lock"))?;
    lock.lock()?;

    let old = fs::read(&path)
        .or_else(|e| if e.kind() == io::ErrorKind::NotFound { Ok(Vec::new()) } else { Err(e) })?;
    let target = [b" TARGET=", &escaped(at)[..], b" "].concat();
    let is_other = |line: &&[u8]| !line.windows(target.len()).any(|part| part == target);
    let mut new = old.split_inclusive(|byte| *byte == b'\n').filter(is_other).collect::<Vec<_>>().concat();

    if let Some(source) = source {
        new.extend([b"SRC=", &escaped(source)[..], &target, b"ROOT=/ OPTS=_netdev\n"].concat());
    }

    let next = path.with_extension("gfs2");
    fs::write(&next, new)?;
    fs::rename(next, path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_of_other_mounts_are_preserved() {
        let dir = world::TestDir::new();
        let other = "SRC=server:/a TARGET=/mnt/a ROOT=/ OPTS=user\n";
        let path = dir.write_file(FILE, other);
        let at = Path::new("/mnt/a b");

        for device in ["/dev/old", "/dev/vg/lv"] {
            update_entry(dir.root(), at, Some(Path::new(device))).unwrap();
        }

        let own = "SRC=/dev/vg/lv TARGET=/mnt/a\\040b ROOT=/ OPTS=_netdev\n";
        assert_eq!(fs::read_to_string(&path).unwrap(), [other, own].concat());

        update_entry(dir.root(), at, None).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), other);
    }
}
