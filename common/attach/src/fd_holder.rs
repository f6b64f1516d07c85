//! The holder process, which keeps descriptors open for the next daemon. Its packets have the form `VERB KEY` and may carry
//! descriptors.
//!
//! | packet | reply |
//! |---|---|
//! | `keep KEY` with descriptors | `ok` |
//! | `give KEY` | `ok` with copies of the descriptors, or `none` |
//! | `drop KEY` | `ok` |
//! | `list` | the keys, one per line |
//!
//! The process exits when it holds nothing and no client is connected. While no daemon is connected, it also releases orphaned
//! devices. A device is orphaned if all of its mounts are in the holder's mount namespace, and no other process is left in that
//! namespace. Such a device could not be unmounted, and `sync` would wait for it forever. It also removes idle automatic devices, one at a
//! time, so that it can answer a new daemon in between. If a killed daemon cannot exit because it is waiting for one of its own devices, the
//! holder aborts that device.

use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use linux::fuse;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::{SocketFlags, accept_with};

use crate::helper::holder_client::{HolderPacket, receive, send};
use crate::record::AttachmentRecord;
use crate::{idle_devices, self_use};

/// The maximum number of keys whose descriptors are held.
const KEYS_MAX: usize = 1024;
/// The maximum number of concurrent connections.
const CLIENTS_MAX: usize = 16;
/// The interval between checks for orphaned devices, or for a daemon that cannot exit.
const CHECK_INTERVAL: Timespec = Timespec { tv_sec: 3, tv_nsec: 0 };

/// Serves the listening socket on standard input. `dir` contains the attachment records.
pub fn run(dir: &Path) -> i32 {
    if crate::namespace::pin().is_err() {
        return 1;
    }

    // Start a new session, because terminal signals are meant only for the daemon. This fails only if the process already leads
    // its own group.
    let _ = rustix::process::setsid();
    let Ok(listener) = rustix::io::dup(std::io::stdin()) else { return 1 };
    let mut held_fds: BTreeMap<String, Vec<OwnedFd>> = BTreeMap::new();
    let mut clients: Vec<OwnedFd> = Vec::new();
    let mut has_had_client = false;

    // The idle automatic devices that remain to be removed. `None` if it is time to search for them.
    let mut idle_devices = None;
    let mut exiting_daemon = None;

    while !has_had_client || !clients.is_empty() || !held_fds.is_empty() {
        let mut poll_fds: Vec<PollFd<'_>> =
            std::iter::once(&listener).chain(&clients).map(|fd| PollFd::new(fd, PollFlags::IN)).collect();

        if clients.len() >= CLIENTS_MAX {
            poll_fds[0].clear_revents();
            poll_fds.remove(0);
        }

        let next_idle = (has_had_client && clients.is_empty()).then(|| {
            // If the records cannot be read, keep every device and search again later. The holder has no log, but the next daemon
            // reports the error.
            idle_devices = idle_devices.take().or_else(|| idle_devices::find(dir).ok());
            idle_devices.as_mut().and_then(Vec::pop)
        });

        let timeout = match next_idle {
            Some(Some(_)) => &Timespec { tv_sec: 0, tv_nsec: 0 },
            Some(None) | None => &CHECK_INTERVAL,
        };
        match (poll(&mut poll_fds, Some(timeout)), next_idle.flatten()) {
            (Ok(0), None) if !has_had_client || !clients.is_empty() => {
                // Wait for one more interval, because a daemon normally needs only a moment to exit.
                let exiting =
                    clients.iter().filter_map(process_of).find(|process| self_use::is_exiting(process));
                if let Some(process) = exiting.as_ref().filter(|_| exiting == exiting_daemon) {
                    abort_devices_of(process, dir, &mut held_fds);
                }

                exiting_daemon = exiting;
            }
            (Ok(0), Some(record)) => {
                if idle_devices::remove(dir, &record) {
                    held_fds.remove(&record.id);
                }
            }
            (Ok(0), None) => {
                for id in crate::namespace::orphaned(dir).iter() {
                    drop(held_fds.remove(id));
                }
                idle_devices = None;
            }
            (Ok(_) | Err(rustix::io::Errno::INTR), _) => idle_devices = None,
            (Err(_), _) => return 1,
        }

        let offset = usize::from(clients.len() < CLIENTS_MAX);
        let ready: Vec<bool> = poll_fds.iter().map(|w| !w.revents().is_empty()).collect();
        drop(poll_fds);

        let mut index = offset;
        clients.retain(|client| {
            index += 1;
            !ready[index - 1] || serve(client, &mut held_fds)
        });

        if offset == 1
            && ready[0]
            && let Ok(client) = accept_with(&listener, SocketFlags::CLOEXEC)
        {
            clients.push(client);
            has_had_client = true;
        }
    }

    0
}

/// The directory in /proc of the process that has connected.
fn process_of(client: &OwnedFd) -> Option<PathBuf> {
    let pid = rustix::net::sockopt::socket_peercred(client).ok()?.pid;
    Some(format!("/proc/{}", pid.as_raw_nonzero()).into())
}

/// Fails all requests to the busy devices on which `process` has files open.
fn abort_devices_of(process: &Path, dir: &Path, held_fds: &mut BTreeMap<String, Vec<OwnedFd>>) {
    let files = self_use::OpenFiles::of(process);

    // If the records cannot be read, the next check tries again.
    let records = AttachmentRecord::load_valid(dir).unwrap_or_default();
    for record in
        records.iter().filter(|record| record.path.as_deref().is_some_and(|path| files.is_any_on(path)))
    {
        let Some(Ok([fuse, root])) = held_fds.get(&record.id).map(|fds| <&[OwnedFd; 2]>::try_from(&fds[..]))
        else {
            continue;
        };

        let (Ok(fuse), Ok(root)) = (fuse.try_clone(), root.try_clone()) else { continue };
        let mount = fuse::DetachedMount { fuse: Arc::new(fuse), root: Arc::new(root) };

        // Ask FUSE, because the block device's counters omit flushes.
        if mount.has_requests().unwrap_or(true) && mount.abort().is_ok() {
            held_fds.remove(&record.id);
        }
    }
}

/// Replies to one packet. Returns false if the client has disconnected or sent an invalid packet.
fn serve(client: &OwnedFd, held_fds: &mut BTreeMap<String, Vec<OwnedFd>>) -> bool {
    let Ok(Some(HolderPacket { text, fds })) = receive(client) else { return false };
    let none: &[OwnedFd] = &[];
    let sent = match text.split_once(' ') {
        Some(("keep", key))
            if !fds.is_empty() && (held_fds.len() < KEYS_MAX || held_fds.contains_key(key)) =>
        {
            held_fds.insert(key.to_owned(), fds);
            send(client, "ok", none)
        }
        Some(("give", key)) => match held_fds.get(key) {
            Some(fds) => send(client, "ok", fds),
            None => send(client, "none", none),
        },
        Some(("drop", key)) => {
            drop(held_fds.remove(key));
            send(client, "ok", none)
        }
        None if text == "list" => {
            // The reply is never empty, because an empty packet looks like end of file.
            send(client, &held_fds.keys().fold(String::from("\n"), |all, key| all + key + "\n"), none)
        }
        _ => return false,
    };

    sent.is_ok()
}
