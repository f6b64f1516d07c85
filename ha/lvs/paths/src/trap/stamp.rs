//! The metadata that the rules and the daemon exchange about a packet.
//!
//! In the kernel, the metadata is stored in the packet's priority, because the mark belongs to the administrator. On the way into the
//! TAP device, the rules overwrite the frame's MAC addresses with the priority and the mark:
//!
//! ```text
//!   kind: 4 bits │ flags: 4 │ ingress interface: 24 │ mark: 32 │ 0: 32 │ Ethernet type: 16
//! ```

/// The bits that hold the kind. A different layout must use a different kind.
pub const KIND_MASK: u32 = 0xf000_0000;
/// The packet is on its way to the daemon.
pub const CAPTURED: u32 = 0xb000_0000;
/// The original packet did not have the DF bit, which `dup` sets on the copy.
pub const MAY_FRAGMENT: u32 = 0x0100_0000;
/// The packet is a copy, and the kernel also processes the original.
pub const COPY: u32 = 0x0200_0000;
/// The packet was captured before routing, because it may be a real server's reply. Its mark must not be used to select a service for
/// a new connection.
pub const REPLY: u32 = 0x0400_0000;
/// The index of the incoming interface, or 0 if this host sent the packet.
pub const LINK_MASK: u32 = 0x00ff_ffff;
/// The daemon sent the packet.
pub const SENT: u32 = 0xa4c5_0001;
/// The daemon has a copy of the packet, and the rules will drop the original.
pub const CONSUMED: u32 = 0xa4c5_0002;

/// The size of a frame's Ethernet header.
pub const ETHERNET_BYTES: usize = 14;

/// The metadata that a frame carries about its packet.
#[derive(Clone, Copy, Debug)]
pub struct PacketStamp {
    pub link: Option<u32>,
    pub mark: u32,
    pub is_copy: bool,
    /// See [`REPLY`].
    pub is_reply: bool,
}

/// Returns a frame's stamp, and its packet as it was before `dup` decremented the TTL and set DF.
pub fn open(frame: &mut [u8]) -> Option<(PacketStamp, &[u8])> {
    let (header, packet) = frame.split_at_mut_checked(ETHERNET_BYTES)?;
    let word = |at| base::bytes::be32(header, at);
    let priority = word(0).filter(|priority| priority & KIND_MASK == CAPTURED)?;
    let mark = word(4)?;

    // The kernel's own frames, such as router solicitations, have the device's address here.
    word(8).filter(|padding| *padding == 0)?;
    let link = Some(priority & LINK_MASK).filter(|link| *link != 0);
    let start: &mut [u8; 20] = packet.first_chunk_mut()?;
    let is_v4 = start[0] >> 4 == 4;
    let ttl = &mut start[if is_v4 { 8 } else { 7 }];

    *ttl = ttl.wrapping_add(link.is_some().into());
    if is_v4 && priority & MAY_FRAGMENT != 0 {
        start[6] &= !0x40;
    }

    lvs_core::packet::build::set_header_checksum(packet);
    Some((PacketStamp { link, mark, is_copy: priority & COPY != 0, is_reply: priority & REPLY != 0 }, packet))
}
