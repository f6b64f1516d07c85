//! The lock that reserves an image for one client, and the takeover from its previous holder.
//!
//! The lock is on the image's header, like the one of the feature `exclusive-lock`, but has its own name. It therefore works with any
//! features, also if they change, and librbd never passes it on. A client releases it only after all of its requests have ended. Any
//! other holder may thus still write, and is blocklisted before it loses the lock.

use std::ffi::CStr;
use std::io;

use crate::rbd::sys::{Client, Image};

pub(crate) const LOCK: &CStr = c"plinth";
/// The lock of the feature `exclusive-lock`.
const LIBRBD_LOCK: &CStr = c"rbd_lock";
/// Ten years. Ceph's default is an hour, but a client that is cut off resends its writes whenever it returns.
const BLOCKLIST_SECONDS: u32 = 10 * 365 * 86_400;

/// The addresses of the other clients of an image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OtherClients {
    /// Those that have it open. Ceph lists a client for 30 s after its last heartbeat.
    pub watchers: Vec<String>,
    /// The one that holds the lock, even if it is dead.
    pub holder: Option<String>,
}

/// The lock's holder, unless it is this client.
pub(crate) fn other_holder(image: &Image) -> io::Result<Option<Client>> {
    Ok(image.lockers(LOCK)?.into_iter().find(|client| client.name != image.client_name()))
}

pub(crate) fn other_clients(image: &Image) -> io::Result<OtherClients> {
    let watchers = image.watchers()?.into_iter().filter(|client| client.name != image.client_name());

    Ok(OtherClients {
        watchers: watchers.map(|client| client.address).collect(),
        holder: other_holder(image)?.map(|client| client.address),
    })
}

/// Takes the lock. Once this has returned, no write of an earlier holder can follow a request of this client.
pub(crate) fn take(image: &Image, is_wanted: &dyn Fn() -> bool) -> io::Result<()> {
    // Each step can block for as long as Ceph is unreachable. The holder may then be a rightful successor.
    let check_wanted = || if is_wanted() { Ok(()) } else { Err(io::Error::from(io::ErrorKind::TimedOut)) };

    if let Some(holder) = other_holder(image)? {
        check_wanted()?;
        tracing::warn!(client = %holder.address, "blocklisting the previous holder of the image's lock");
        image.blocklist(&holder.address, BLOCKLIST_SECONDS)?;

        // Otherwise, librbd would blocklist that client again, with its own expiry.
        for locker in image.lockers(LIBRBD_LOCK)?.iter().filter(|locker| locker.name == holder.name) {
            image.break_lock(LIBRBD_LOCK, locker)?;
        }
        image.break_lock(LOCK, &holder)?;
    }

    check_wanted()?;
    image.lock(LOCK)?;

    // An OSD learns of the blocklist at the latest from a request that carries the new map. This is also needed without a holder,
    // because another client may have broken the lock.
    image.wait_for_latest_map()
}
