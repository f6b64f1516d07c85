//! Which mount a path lies in, found without a question to that file system: it may be waiting, or withdrawn.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::{Component, Path, PathBuf};

use control::Client;
use gfs2_fs::api::{self, Number, Order, Ordered};
use serde::de::DeserializeOwned;
use tool::{SLOW, Stop, Terminal};

/// What the kernel calls our mounts.
const TYPE: &str = "fuse.gfs2";

/// A line of mountinfo.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Place {
    pub number: Number,
    /// The directory of the file system that is shown.
    root: PathBuf,
    pub at: PathBuf,
    kind: String,
    pub source: PathBuf,
}

/// Blanks and backslashes are written as three octal digits.
fn unescaped(word: &[u8]) -> PathBuf {
    let (mut bytes, mut rest) = (Vec::new(), word);
    while let [first, more @ ..] = rest {
        let digits = more.get(..3).filter(|_| *first == b'\\');
        let byte = digits.and_then(|digits| u8::from_str_radix(std::str::from_utf8(digits).ok()?, 8).ok());
        bytes.push(byte.unwrap_or(*first));
        rest = &more[if byte.is_some() { 3 } else { 0 }..];
    }
    OsString::from_vec(bytes).into()
}

fn places(mountinfo: &[u8]) -> Vec<Place> {
    let place = |line: &[u8]| {
        let words: Vec<&[u8]> = line.split(|byte| *byte == b' ').collect();
        let (major, minor) = std::str::from_utf8(words.get(2)?).ok()?.split_once(':')?;
        let more = &words[words.iter().position(|word| word == b"-")?..];
        Some(Place {
            number: (major.parse().ok()?, minor.parse().ok()?),
            root: unescaped(words.get(3)?),
            at: unescaped(words.get(4)?),
            kind: String::from_utf8_lossy(more.get(1)?).into_owned(),
            source: unescaped(more.get(2)?),
        })
    };
    mountinfo.split(|byte| *byte == b'\n').filter_map(place).collect()
}

/// The mount that a path lies in, or that has it as its device, with the names from the file system's root to it.
fn within(all: &[Place], path: &Path) -> Option<(Place, Vec<String>)> {
    if let Some(place) = all.iter().rfind(|place| place.kind == TYPE && place.source == path) {
        return Some((place.clone(), Vec::new()));
    }
    let above = all.iter().filter(|place| path.starts_with(&place.at));
    let place = above.max_by_key(|place| place.at.components().count()).filter(|place| place.kind == TYPE)?;
    let inside = place.root.join(path.strip_prefix(&place.at).ok()?);
    let names = inside.components().filter(|part| !matches!(part, Component::RootDir | Component::CurDir));
    Some((place.clone(), names.map(|name| name.as_os_str().to_string_lossy().into_owned()).collect()))
}

impl Place {
    /// See [`within`].
    pub fn of(path: &str) -> Result<(Place, Vec<String>), Stop> {
        let all =
            places(&std::fs::read("/proc/self/mountinfo").map_err(|e| format!("/proc/self/mountinfo: {e}"))?);
        let plain = std::path::absolute(path).ok().and_then(|path| within(&all, &path));
        let found = plain.or_else(|| within(&all, &std::fs::canonicalize(path).ok()?));
        found.ok_or_else(|| format!("{} is not a mounted gfs2 file system", base::text::shown(path)).into())
    }

    /// Has the daemon do something with it; `tell` hears how far that is.
    pub fn order_with<T: DeserializeOwned>(
        &self,
        t: &Terminal<'_>,
        order: Order,
        tell: impl Fn(u64),
    ) -> Result<T, Stop> {
        let ordered = Ordered { number: self.number, order };
        let progress = |done: serde_json::Value| done.as_u64().into_iter().for_each(&tell);
        let done = Client::connect(&t.root)
            .and_then(|mut client| client.call_with(api::ORDER, &ordered, SLOW, progress));
        done.map_err(|e| format!("{}: {e}", self.at.display()).into())
    }

    pub fn order<T: DeserializeOwned>(&self, t: &Terminal<'_>, order: Order) -> Result<T, Stop> {
        self.order_with(t, order, |_| ())
    }

    /// What the daemon says of it.
    pub fn mount(&self, t: &Terminal<'_>) -> Result<api::Mount, Stop> {
        let all: Vec<api::Mount> = tool::view(&t.root, api::LIST).map_err(|e| e.to_string())?;
        let gone = "the node daemon does not know this mount: it was restarted since; unmount it, and mount it again";
        let found = all.into_iter().rfind(|mount| mount.number == Some(self.number));
        found.ok_or_else(|| format!("{}: {gone}", self.at.display()).into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_is_of_the_mount_that_lies_uppermost() {
        let all = places(
            b"1 0 8:1 / / rw - ext4 /dev/sda1 rw\n\
              2 1 0:51 / /mnt/a\\040b rw shared:4 - fuse.gfs2 /dev/vg/lv rw\n\
              3 2 0:9 / /mnt/a\\040b/tmp rw - tmpfs tmpfs rw\n\
              4 1 0:51 /www /srv rw - fuse.gfs2 /dev/vg/lv rw\n",
        );
        let found =
            |path: &str| within(&all, Path::new(path)).map(|(place, names)| (place.number, names.join("/")));
        assert_eq!(found("/mnt/a b/x/y"), Some(((0, 51), "x/y".into())));
        assert_eq!(found("/srv/index"), Some(((0, 51), "www/index".into())));
        assert_eq!(found("/dev/vg/lv"), Some(((0, 51), String::new())));
        assert_eq!([found("/mnt/a b/tmp/x"), found("/mnt/a"), found("/srvx")], [None, None, None]);
    }
}
