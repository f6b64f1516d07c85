//! Reinjects packets into the kernel as if they had arrived on their original interface again, so that the firewall, connection
//! tracking and rp_filter see what they would normally have seen. The daemon writes a frame to the TAP device, and tc(8)'s mirred
//! redirects it.

use std::collections::BTreeSet;
use std::io::{self, IoSlice};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use base::Mono;
use linux::netlink::{Attributes, Protocol, Socket, flag};

use crate::trap::divert::{TCA_INGRESS_REDIR, TCA_KIND, redirect};
use crate::trap::stamp::ETHERNET_BYTES;
use crate::trap::tap_device::TapDevice;
use crate::trap::{error_context, tolerate_errno};

/// Maximum number of filters at a time. There is one per interface.
const FILTERS_MAX: usize = 256;
/// The filters are recreated after this time, because they or their interface may have been removed.
const FILTER_REFRESH_INTERVAL: Duration = Duration::from_secs(10);

const INGRESS: u32 = 0xffff_0000;
const TC_H_INGRESS: u32 = 0xffff_fff1;
/// The offset of the frame's source MAC address, relative to the IP header. `reinject` writes the interface index at the start of that
/// address.
const LINK_INDEX_OFFSET: i32 = -8;

pub struct Reinjector {
    tap: Arc<OwnedFd>,
    index: u32,
    mac: [u8; 6],
    socket: Socket,
    filters: BTreeSet<u32>,
    filters_expire_at: Mono,
}

impl Reinjector {
    pub fn open(device: &TapDevice) -> io::Result<Reinjector> {
        let tap = Arc::clone(&device.tap);
        let socket = Socket::open(Protocol::Route)?;
        let mut reinjector = Reinjector {
            tap,
            index: device.index,
            mac: device.mac,
            socket,
            filters: BTreeSet::new(),
            filters_expire_at: Mono::ZERO,
        };

        // Detect a kernel without the required features now.
        reinjector
            .ensure_filter(device.index, Mono::ZERO)
            .map_err(error_context("cannot set up tc ingress, u32 and mirred"))?;
        reinjector.filters_expire_at = Mono::ZERO;

        Ok(reinjector)
    }

    /// Sends a request with a `struct tcmsg` that holds a handle, its parent and the info field.
    fn send_tc_request(
        &self,
        kind: u16,
        flags: u16,
        [handle, parent, info]: [u32; 3],
        attributes: &Attributes,
    ) -> io::Result<()> {
        let header = [0, self.index, handle, parent, info].map(u32::to_ne_bytes).concat();
        self.socket.request(kind, flags, &[&header, attributes.as_bytes()].concat()).map(drop)
    }

    fn ensure_filter(&mut self, link: u32, now: Mono) -> io::Result<()> {
        let create_flags = flag::CREATE | flag::EXCL;
        if now >= self.filters_expire_at || self.filters.len() >= FILTERS_MAX {
            let ingress = Attributes::new().text(TCA_KIND, "ingress");
            tolerate_errno(
                libc::EEXIST,
                self.send_tc_request(libc::RTM_NEWQDISC, create_flags, [INGRESS, TC_H_INGRESS, 0], &ingress),
            )?;

            tolerate_errno(
                libc::ENOENT,
                self.send_tc_request(libc::RTM_DELTFILTER, 0, [0, INGRESS, 0], &Attributes::new()),
            )?;

            self.filters = BTreeSet::new();
            self.filters_expire_at = now + FILTER_REFRESH_INTERVAL;
        }

        if self.filters.contains(&link) {
            return Ok(());
        }

        let filter = redirect(LINK_INDEX_OFFSET, u32::MAX, link, TCA_INGRESS_REDIR, link);
        let top_priority = 1 << 16 | u32::from((libc::ETH_P_ALL as u16).to_be());
        self.send_tc_request(libc::RTM_NEWTFILTER, create_flags, [0, INGRESS, top_priority], &filter)?;
        self.filters.insert(link);
        Ok(())
    }

    /// Reinjects `packet` as arriving on `link`. If `may_open_connection` is set, the rules capture the packet again after it has
    /// passed the `input` hook.
    pub fn reinject(
        &mut self,
        link: u32,
        packet: &[u8],
        may_open_connection: bool,
        now: Mono,
    ) -> io::Result<()> {
        self.ensure_filter(link, now)?;
        let kind = if packet.first().is_some_and(|first| first >> 4 == 4) {
            libc::ETH_P_IP
        } else {
            libc::ETH_P_IPV6
        };

        let mut header = [0; ETHERNET_BYTES];
        header[..6].copy_from_slice(&self.mac);
        header[6..10].copy_from_slice(&link.to_be_bytes());
        header[11] = may_open_connection.into();
        header[12..].copy_from_slice(&(kind as u16).to_be_bytes());
        rustix::io::writev(&self.tap, &[IoSlice::new(&header), IoSlice::new(packet)])?;
        Ok(())
    }
}
