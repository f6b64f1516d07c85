//! Limits how long a caller waits for a disk that may hang.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::time::Duration;

use base::lock;
use runtime::task;

/// The disks with a read that has timed out and is still in flight.
static HUNG: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

/// Runs `read` on its own thread. Returns `None` if that takes too long, and immediately while an earlier read of `disk` still hangs.
pub(crate) fn read_within<T: Send + 'static>(
    disk: &str,
    timeout: Duration,
    read: impl FnOnce() -> Option<T> + Send + 'static,
) -> Option<T> {
    if lock(&HUNG).contains(disk) {
        return None;
    }

    let (sender, results) = task::reply_channel(1);
    let name = disk.to_owned();
    let body = move || {
        let result = read();

        // The lock orders this with the caller's timeout.
        let mut hung = lock(&HUNG);
        hung.remove(&name);
        sender.send(result);
    };
    task::detach("disk-sample", body)
        .inspect_err(|error| tracing::error!(disk, %error, "cannot read the disk"))
        .ok()?;

    results.recv_timeout(timeout).unwrap_or_else(|_| {
        let mut hung = lock(&HUNG);

        results.recv_timeout(Duration::ZERO).unwrap_or_else(|_| {
            tracing::warn!(disk, "the disk does not respond");
            hung.insert(disk.to_owned());
            None
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hung_disk_gets_no_further_read_until_it_responds() {
        const LONG: Duration = Duration::from_secs(600);
        let (release, released) = std::sync::mpsc::channel::<()>();

        assert_eq!(read_within("hung", Duration::ZERO, move || released.recv().ok()), None);
        assert_eq!(read_within("hung", LONG, || Some(1)), None);
        assert_eq!(read_within("healthy", LONG, || Some(1)), Some(1));

        drop(release);
        while read_within("hung", LONG, || Some(1)).is_none() {
            std::thread::yield_now();
        }
    }
}
