//! The generic netlink family "nbd" (include/uapi/linux/nbd-netlink.h), which configures NBD devices.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::time::Duration;

use linux::netlink::{Attributes, Family};

const VERSION: u8 = 1;

const CONNECT: u8 = 1;
const DISCONNECT: u8 = 2;
const RECONFIGURE: u8 = 3;

const INDEX: u16 = 1;
const SIZE_BYTES: u16 = 2;
const BLOCK_SIZE_BYTES: u16 = 3;
const TIMEOUT: u16 = 4;
const SERVER_FLAGS: u16 = 5;
const SOCKETS: u16 = 7;
const DEAD_CONN_TIMEOUT: u16 = 8;
const BACKEND_IDENTIFIER: u16 = 10;
const SOCK_ITEM: u16 = 1;
const SOCK_FD: u16 = 1;

#[derive(Clone, Copy, Debug)]
pub struct NbdDeviceConfig<'a> {
    /// The device size in bytes.
    pub size: u64,
    /// The block size in bytes.
    pub block: u32,
    /// NBD_FLAG_*.
    pub flags: u64,
    /// Identifies the device's owner. The kernel shows it in the device's /sys directory.
    pub identifier: &'a str,
    /// How long requests wait for a connection before they fail.
    pub dead_connection_timeout: Duration,
}

/// A netlink connection to the NBD driver.
#[derive(Debug)]
pub struct NbdDriver(Family);

impl NbdDriver {
    /// Connects to the driver. Fails with `NotFound` if the driver is not loaded.
    pub fn open() -> io::Result<NbdDriver> {
        Family::open("nbd", VERSION).map(NbdDriver)
    }

    /// Sets up a free device on `socket` and returns its index.
    pub fn connect(&self, socket: BorrowedFd<'_>, config: &NbdDeviceConfig<'_>) -> io::Result<u32> {
        let attributes = Attributes::new()
            .u64(SIZE_BYTES, config.size)
            .u64(BLOCK_SIZE_BYTES, config.block.into())
            .u64(SERVER_FLAGS, config.flags)
            .u64(DEAD_CONN_TIMEOUT, config.dead_connection_timeout.as_secs())
            .text(BACKEND_IDENTIFIER, config.identifier)
            .nested(SOCKETS, &sockets(socket));

        let replies = self.0.request(CONNECT, &attributes)?;
        let index = replies.iter().find_map(|reply| Family::fields(reply).u32(INDEX));
        index.ok_or_else(|| io::Error::other("the kernel's reply lacks the index of the new NBD device"))
    }

    /// Gives device `index` a new socket, if its current socket is dead. Also clears any request timeout that an earlier daemon
    /// set.
    pub fn reconnect(&self, index: u32, identifier: &str, socket: BorrowedFd<'_>) -> io::Result<()> {
        self.change(index, identifier, |attributes| {
            attributes.u64(TIMEOUT, 0).nested(SOCKETS, &sockets(socket))
        })
    }

    pub fn resize(&self, index: u32, identifier: &str, size: u64) -> io::Result<()> {
        self.change(index, identifier, |attributes| attributes.u64(SIZE_BYTES, size))
    }

    /// Reconfigures a device. The driver rejects the change unless `identifier` matches the device's.
    fn change(
        &self,
        index: u32,
        identifier: &str,
        add_attributes: impl FnOnce(Attributes) -> Attributes,
    ) -> io::Result<()> {
        let attributes = Attributes::new().u32(INDEX, index).text(BACKEND_IDENTIFIER, identifier);
        self.0.request(RECONFIGURE, &add_attributes(attributes)).map(drop)
    }

    /// Disconnects device `index`. Its users get I/O errors.
    pub fn disconnect(&self, index: u32) -> io::Result<()> {
        self.0.request(DISCONNECT, &Attributes::new().u32(INDEX, index)).map(drop)
    }
}

fn sockets(socket: BorrowedFd<'_>) -> Attributes {
    let fd = Attributes::new().u32(SOCK_FD, socket.as_raw_fd() as u32);
    Attributes::new().nested(SOCK_ITEM, &fd)
}
