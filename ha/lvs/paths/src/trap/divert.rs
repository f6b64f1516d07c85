//! The tc filter that moves stamped copies from `lo` into the TAP device.
//!
//! The nftables rules cannot name the TAP device: a saved ruleset would fail to load at boot, before the device exists. The rules
//! therefore copy packets to `lo`, and this filter, which no firewall tool saves, redirects them.

use std::io;

use linux::netlink::{Attributes, Message, Socket, flag};

use crate::trap::stamp::{CAPTURED, ETHERNET_BYTES, KIND_MASK};
use crate::trap::tolerate_errno;

pub const TCA_KIND: u16 = 1;
pub const TCA_INGRESS_REDIR: u32 = 4;
const TCA_EGRESS_REDIR: u32 = 1;
const TCA_OPTIONS: u16 = 2;
const TCA_U32_SEL: u16 = 5;
const TCA_U32_ACT: u16 = 7;
const TCA_MIRRED_PARMS: u16 = 2;
const TC_U32_TERMINAL: u8 = 1;
const TC_ACT_STOLEN: u32 = 4;
/// The size of `struct tcmsg`.
const HEADER_BYTES: usize = 20;
const LOOPBACK_INDEX: u32 = 1;
const CLSACT: u32 = 0xffff_fff1;
const CLSACT_HANDLE: u32 = 0xffff_0000;
/// The tc parent for egress. If `lo` has an `ingress` qdisc instead of `clsact`, this parent selects that qdisc's only hook, which
/// also works.
const EGRESS: u32 = 0xffff_fff3;
/// The filter's priority and protocol.
const FILTER: u32 = 0xc1b6 << 16 | (libc::ETH_P_ALL as u16).to_be() as u32;

/// Builds a u32 filter that redirects a frame to `link` if `word & mask == value`, where `word` is at `offset` from the frame's IP
/// header.
pub fn redirect(offset: i32, mask: u32, value: u32, direction: u32, link: u32) -> Attributes {
    // struct tc_u32_sel with one struct tc_u32_key, struct tc_mirred
    let key = [mask.to_be_bytes(), value.to_be_bytes(), offset.to_ne_bytes(), [0; 4]];
    let selector = [&[TC_U32_TERMINAL, 0, 1, 0], &[0; 12][..], key.as_flattened()].concat();
    let mirred = [0, 0, TC_ACT_STOLEN, 0, 0, direction, link].map(u32::to_ne_bytes).concat();
    let mirred = Attributes::new().bytes(TCA_MIRRED_PARMS, &mirred);
    let action = Attributes::new().text(TCA_KIND, "mirred").nested(TCA_OPTIONS, &mirred);
    let options = Attributes::new()
        .bytes(TCA_U32_SEL, &selector)
        .nested(TCA_U32_ACT, &Attributes::new().nested(1, &action));

    Attributes::new().text(TCA_KIND, "u32").nested(TCA_OPTIONS, &options)
}

fn request(handle: u32, parent: u32, info: u32, attributes: &Attributes) -> Vec<u8> {
    [&[0, LOOPBACK_INDEX, handle, parent, info].map(u32::to_ne_bytes).concat(), attributes.as_bytes()]
        .concat()
}

/// The interface that a filter redirects to.
fn target(filter: &Message) -> Option<u32> {
    let action = filter.attributes(HEADER_BYTES).nested(TCA_OPTIONS)?.nested(TCA_U32_ACT)?.nested(1)?;
    action.nested(TCA_OPTIONS)?.get(TCA_MIRRED_PARMS)?.last_chunk().copied().map(u32::from_ne_bytes)
}

fn filters(socket: &Socket) -> io::Result<Vec<Message>> {
    socket.dump(libc::RTM_GETTFILTER, &request(0, EGRESS, FILTER, &Attributes::new()))
}

/// Installs the filter, unless it exists and leads to the device `tap`.
pub fn install(socket: &Socket, tap: u32) -> io::Result<()> {
    if filters(socket)?.iter().any(|filter| target(filter) == Some(tap)) {
        return Ok(());
    }

    let create_flags = flag::CREATE | flag::EXCL;
    let qdisc = request(CLSACT_HANDLE, CLSACT, 0, &Attributes::new().text(TCA_KIND, "clsact"));
    tolerate_errno(libc::EEXIST, socket.request(libc::RTM_NEWQDISC, create_flags, &qdisc))?;
    remove(socket)?;

    let filter = redirect(-(ETHERNET_BYTES as i32), KIND_MASK, CAPTURED, TCA_EGRESS_REDIR, tap);
    socket.request(libc::RTM_NEWTFILTER, create_flags, &request(0, EGRESS, FILTER, &filter)).map(drop)
}

/// Removes the filter. The qdisc stays, because others may use it.
pub fn remove(socket: &Socket) -> io::Result<()> {
    if filters(socket)?.is_empty() {
        return Ok(());
    }
    tolerate_errno(
        libc::ENOENT,
        socket.request(libc::RTM_DELTFILTER, 0, &request(0, EGRESS, FILTER, &Attributes::new())),
    )
}
