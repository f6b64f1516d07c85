//! Requests that use a new client, so that they work without an open image, and do not queue behind its I/O.

use std::io;
use std::sync::mpsc::sync_channel;
use std::time::Duration;

use runtime::task;

use crate::rbd::ImageAddress;
use crate::rbd::sys::PoolClient;

/// Runs `query` on its own thread, because librados may need several of its timeouts to give up.
pub(crate) fn with_client<T: Send + 'static>(
    address: &ImageAddress,
    timeout: Duration,
    query: impl FnOnce(&mut PoolClient) -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let (reply, replies) = sync_channel(1);
    let address = address.clone();

    // The reply does not wait for the client to shut down. The caller may have timed out.
    task::detach("rbd-query", move || match PoolClient::connect(&address, timeout) {
        Ok(mut client) => drop(reply.send(query(&mut client))),
        Err(error) => drop(reply.send(Err(error))),
    })?;

    replies.recv_timeout(timeout).map_err(|_| {
        io::Error::new(
            io::ErrorKind::TimedOut,
            format!("Ceph has not responded within {} s", timeout.as_secs()),
        )
    })?
}

/// Succeeds if this host can read the image at `offset`.
pub fn probe(address: &ImageAddress, offset: u64, timeout: Duration) -> io::Result<()> {
    let image = address.image.clone();

    with_client(address, timeout, move |client| client.read_image(&image, offset))
}

/// Succeeds if this host's client may blocklist another one, as a failover requires.
pub fn probe_blocklisting(address: &ImageAddress, timeout: Duration) -> io::Result<()> {
    with_client(address, timeout, |client| client.try_blocklisting())
}
