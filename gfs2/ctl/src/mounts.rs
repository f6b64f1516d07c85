//! What is mounted where, as the kernel lists it.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use gfs2_fs::api::Number;

/// A line of mountinfo.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Place {
    pub number: Number,
    /// The directory of the file system that is shown.
    pub root: PathBuf,
    pub at: PathBuf,
    pub kind: String,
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

pub fn places(mountinfo: &[u8]) -> Vec<Place> {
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

/// Those that this process sees.
pub fn all() -> std::io::Result<Vec<Place>> {
    std::fs::read("/proc/self/mountinfo").map(|table| places(&table))
}

/// Where a GFS2 of that device is mounted, by us or by the kernel.
pub fn of_device(name: &str) -> Option<PathBuf> {
    let real = std::fs::canonicalize(name).ok();
    let is_it = |source: &PathBuf| {
        source.is_absolute() && (source == Path::new(name) || Some(source) == real.as_ref())
    };
    all()
        .ok()?
        .into_iter()
        .find(|place| place.kind.ends_with("gfs2") && is_it(&place.source))
        .map(|place| place.at)
}
