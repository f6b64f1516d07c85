//! What the rules and the daemon tell each other about a packet.
//!
//! In the kernel it is the packet's priority, since its mark is the admin's. On its way into the device both are written over the
//! frame's addresses:
//!
//! ```text
//!   kind: 4 bits │ flags: 4 │ the interface that it came by: 24 │ mark: 32 │ 0: 32 │ Ethernet type: 16
//! ```

/// The bits that say the kind. Another layout takes another kind.
pub const KIND: u32 = 0xf000_0000;
/// It is on its way to the daemon.
pub const TAKEN: u32 = 0xb000_0000;
/// It had no DF, which `dup` sets.
pub const MAY_FRAGMENT: u32 = 0x0100_0000;
/// The kernel has it, too.
pub const COPY: u32 = 0x0200_0000;
/// It was taken before routing, because it may be a real server's reply. Its mark must not begin a connection.
pub const REPLY: u32 = 0x0400_0000;
/// 0: this machine has sent it.
pub const LINK: u32 = 0x00ff_ffff;
/// The daemon sends it.
pub const SENT: u32 = 0xa4c5_0001;
/// The daemon has its copy, and it is on its way to be dropped.
pub const SPENT: u32 = 0xa4c5_0002;

/// Of a frame.
pub const ETHERNET_BYTES: usize = 14;

/// What a frame says of its packet.
#[derive(Clone, Copy, Debug)]
pub struct Stamp {
    pub link: Option<u32>,
    pub mark: u32,
    pub is_copy: bool,
    /// See [`REPLY`].
    pub is_reply: bool,
}

/// The stamp of a frame, and its packet as it was before `dup` took one from its TTL and set DF.
pub fn open(frame: &mut [u8]) -> Option<(Stamp, &[u8])> {
    let (header, packet) = frame.split_at_mut_checked(ETHERNET_BYTES)?;
    let word = |at: usize| header[at..].first_chunk().copied().map(u32::from_be_bytes);
    let (priority, mark) = (word(0).filter(|priority| priority & KIND == TAKEN)?, word(4)?);
    // The kernel's own frames, such as router solicitations, have the device's address here.
    word(8).filter(|padding| *padding == 0)?;
    let link = Some(priority & LINK).filter(|link| *link != 0);
    let start: &mut [u8; 20] = packet.first_chunk_mut()?;
    let is_v4 = start[0] >> 4 == 4;
    let ttl = &mut start[if is_v4 { 8 } else { 7 }];
    *ttl = ttl.wrapping_add(link.is_some().into());
    if is_v4 && priority & MAY_FRAGMENT != 0 {
        start[6] &= !0x40;
    }
    lvs_packet::build::seal(packet);
    Some((Stamp { link, mark, is_copy: priority & COPY != 0, is_reply: priority & REPLY != 0 }, packet))
}
