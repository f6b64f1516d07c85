//! multipathd's bindings file, in which each line has a user-friendly name and its WWID.
//!
//! multipathd may be running. It holds a POSIX lock while it extends the file, or rereads the file when that has changed, so both
//! programs can add names.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::Duration;

use runtime::state;
use rustix::fs::{FlockOperation, fcntl_lock};
use rustix::io::Errno;

const HEADER: &str = "# Multipath bindings, Version : 1.0\n# Format:\n# alias wwid\n";
const LOCK_ATTEMPTS_MAX: usize = 20;
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Pairs of a name and a WWID.
#[derive(Debug)]
pub struct Bindings(Vec<(String, String)>);

impl Bindings {
    pub fn parse(text: &str) -> Bindings {
        let binding = |line: &str| {
            let mut words = line.split('#').next()?.split_whitespace();
            Some((words.next()?.to_owned(), words.next()?.to_owned()))
        };

        Bindings(text.lines().filter_map(binding).collect())
    }

    pub fn name_of(&self, wwid: &str) -> Option<&str> {
        self.0.iter().find(|(_, bound)| bound == wwid).map(|(name, _)| name.as_str())
    }

    pub fn wwid_of(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|(bound, _)| bound == name).map(|(_, wwid)| wwid.as_str())
    }
}

/// The letters of the name with this number: a to z, then aa, ab and so on.
fn letters(index: usize) -> String {
    let last = char::from(b'a' + (index % 26) as u8);

    if index < 26 { last.into() } else { format!("{}{last}", letters(index / 26 - 1)) }
}

fn lock(file: &File) -> io::Result<()> {
    for _ in 0..LOCK_ATTEMPTS_MAX {
        match fcntl_lock(file, FlockOperation::NonBlockingLockExclusive) {
            Err(Errno::AGAIN | Errno::ACCESS) => std::thread::sleep(LOCK_RETRY_DELAY),
            result => return Ok(result?),
        }
    }

    Err(io::Error::new(io::ErrorKind::WouldBlock, "another program has locked the file"))
}

/// Binds `wwid` to the first name with `prefix` that is neither bound nor reserved. The binding is durable when this returns.
pub fn bind(path: &Path, wwid: &str, prefix: &str, is_reserved: &dyn Fn(&str) -> bool) -> io::Result<String> {
    let directory = path.parent().ok_or(io::ErrorKind::InvalidInput)?;
    state::make_dir(directory)?;

    let mut file = File::options().read(true).append(true).create(true).mode(0o600).open(path)?;
    lock(&file)?;

    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes)?;
    let bindings = Bindings::parse(&base::text::file_text(&bytes));
    if let Some(name) = bindings.name_of(wwid) {
        return Ok(name.to_owned());
    }

    let mut index = 0;
    let name = loop {
        let name = format!("{prefix}{}", letters(index));
        if bindings.wwid_of(&name).is_none() && !is_reserved(&name) {
            break name;
        }
        index += 1;
    };

    let before = match bytes.last() {
        None => HEADER,
        Some(b'\n') => "",
        Some(_) => "\n",
    };
    file.write_all(format!("{before}{name} {wwid}\n").as_bytes())?;
    file.sync_all()?;
    File::open(directory)?.sync_all()?;

    Ok(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn letters_continue_after_z() {
        assert_eq!([0, 25, 26, 27, 701, 702].map(letters), ["a", "z", "aa", "ab", "zz", "aaa"]);
    }
}
