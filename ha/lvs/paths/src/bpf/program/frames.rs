//! The main function for XDP and tc. It decides which frames belong to the load balancer, and whether the program can forward
//! them.
//!
//! A frame is neither changed nor counted until it is certain to be forwarded. If the XDP program passes a frame, the frame goes on to
//! the tc program. If the tc program passes it, it reaches the daemon through the trap.

use lvs_core::model::Scheduling;

use super::track::{ExitLabels, SERVER};
use super::{CodeEmitter, GLOBAL_STATE, MAIN_CONTEXT, TCP, UDP, be, row};
use crate::bpf::asm::{
    Asm, BpfHelper, Label, MemOperand, Operand, R0, R1, R2, R3, R4, R5, R6, R7, R8, Reg, STACK,
};
use crate::bpf::layout::{GlobalState, Hop, LINK_ROWS, Link, Prefix, Readers, Route, kind, link, method};
use crate::bpf::sys::ProgramType;

/// The size of the Ethernet header.
pub(super) const ETHERNET_BYTES: i16 = 14;
/// The maximum size of the headers that are inspected.
const HEADERS_MAX: i32 = 14 + 40 + 60;
pub(super) const ETHER_TYPES: [u16; 2] = [0x0800, 0x86dd];

/// The main function's local variables, below [`MAIN_CONTEXT`].
const LOCALS: i16 = -8 - size_of::<crate::bpf::layout::Work>() as i16;
pub(super) const HOP: MemOperand<Hop> = STACK.at(LOCALS - 8);
/// The outgoing interface.
pub(super) const OUT_LINK: MemOperand<Link> = STACK.at(LOCALS - 24);
pub(super) const MTU: MemOperand<u32> = STACK.at(LOCALS - 28);
/// The size of the largest resulting packet on the wire. At tc, one frame may represent many packets.
pub(super) const LARGEST_PACKET_BYTES: MemOperand<u32> = STACK.at(LOCALS - 32);
/// The size of the TCP or UDP header.
pub(super) const HEADER_BYTES: MemOperand<u32> = STACK.at(LOCALS - 36);
/// Number of bytes inserted into the packet or added by encapsulation.
pub(super) const ADDED_BYTES: MemOperand<u32> = STACK.at(LOCALS - 40);

/// Fields of `struct __sk_buff`.
const SKB_LENGTH: MemOperand<u32> = R6.at(0);
const SKB_HAS_VLAN: MemOperand<u32> = R6.at(20);
const SKB_SEGMENT_BYTES: MemOperand<u32> = R6.at(176);

/// Emits code for one address family at one hook. R6 points to the hook's context.
#[derive(Clone, Copy)]
pub(super) struct FrameEmitter<'a> {
    pub emitter: CodeEmitter<'a>,
    pub hook: ProgramType,
    pub exits: ExitLabels,
}

/// Folds the sum in R4 to 16 bits. Clobbers R5.
pub(super) fn fold(a: &mut Asm) -> &mut Asm {
    a.each(0..3, |a, _| a.set(R5, R4).shr(R5, 16).and(R4, 0xffff).add(R4, R5))
}

/// R4 = the sum of the IPv4 header at offset `at` from R2.
pub(super) fn sum_header(a: &mut Asm, at: i16) -> &mut Asm {
    fold(a.set(R4, R2.u32(at)).each(1..5, |a, n| a.add(R4, R2.u32(at + 4 * n))))
}

pub(super) fn emit_main(
    a: &mut Asm,
    emitters: [CodeEmitter<'_>; 2],
    hook: ProgramType,
    scheduling: Scheduling,
) {
    let exits = ExitLabels::new(a);
    let [four, six] = emitters.map(|emitter| FrameEmitter { emitter, hook, exits });
    let in_link: MemOperand<Link> = R7.to();
    a.set(R6, R1)
        .only(hook == ProgramType::Tc, |a| four.make_linear(a.jump_if(SKB_HAS_VLAN.not(0), exits.pass)));

    row(
        a.set(R1, four.ingress_ifindex()).and(R1, LINK_ROWS - 1),
        &emitters[0].maps.links.map,
        R1,
        R7,
        exits.pass,
    );

    a.set(R1, in_link.index()).jump_if(R1.not(four.ingress_ifindex()), exits.pass);
    four.load_and_check_bounds(a, ETHERNET_BYTES, exits.pass).jump_unless_equal(
        R2.to(),
        in_link.mac(),
        6,
        exits.pass,
    );

    for (frames, ether_type) in [four, six].into_iter().zip(ETHER_TYPES) {
        a.when(R2.u16(12).is(be(ether_type)), |a| frames.forward(a, scheduling));
    }

    // XDP_PASS and XDP_DROP, or TC_ACT_UNSPEC (so that the next filter runs) and TC_ACT_SHOT.
    let (pass, drop) = if hook == ProgramType::Xdp { (2, 1) } else { (-1, 2) };
    a.bind_label(exits.pass).exit(pass).bind_label(exits.drop).exit(drop);
}

impl FrameEmitter<'_> {
    /// The index of the incoming interface.
    fn ingress_ifindex(self) -> MemOperand<u32> {
        R6.at(if self.hook == ProgramType::Xdp { 12 } else { 40 })
    }

    /// The size of the IP header.
    pub fn ip_bytes(self) -> i16 {
        if self.emitter.is_inet6() { 40 } else { 20 }
    }

    /// The offset of the TCP or UDP header.
    pub fn transport(self) -> i16 {
        ETHERNET_BYTES + self.ip_bytes()
    }

    /// The packet's addresses, starting with the source.
    pub fn addresses(self) -> MemOperand<[u32; 8]> {
        R2.at(ETHERNET_BYTES + if self.emitter.is_inet6() { 8 } else { 12 })
    }

    /// R2 and R3 = the beginning and the end of the frame.
    fn load_frame_bounds(self, a: &mut Asm) -> &mut Asm {
        let at = if self.hook == ProgramType::Xdp { 0 } else { 76 };
        a.set(R2, R6.u32(at)).set(R3, R6.u32(at + 4))
    }

    /// Jumps to `short` unless there are at least `bytes` bytes between R2 and R3.
    pub fn require_bytes(a: &mut Asm, bytes: i16, short: Label) -> &mut Asm {
        a.set(R0, R2).add(R0, i32::from(bytes)).jump_if(R0.gt(R3), short)
    }

    /// Calls `load_frame_bounds` and then `require_bytes`.
    pub fn load_and_check_bounds(self, a: &mut Asm, bytes: i16, short: Label) -> &mut Asm {
        Self::require_bytes(self.load_frame_bounds(a), bytes, short)
    }

    /// `to` = the frame's length. Call after [`Self::load_and_check_bounds`].
    pub fn length(self, a: &mut Asm, to: Reg) -> &mut Asm {
        if self.hook == ProgramType::Xdp { a.set(to, R3).sub(to, R2) } else { a.set(to, SKB_LENGTH) }
    }

    /// Pulls the headers into the linear area, because at tc they may be in page fragments.
    fn make_linear(self, a: &mut Asm) -> &mut Asm {
        self.load_frame_bounds(a)
            .sub(R3, R2)
            .set(R2, SKB_LENGTH)
            .when(R2.gt(HEADERS_MAX), |a| a.set(R2, HEADERS_MAX));
        a.when(R3.lt(R2), |a| a.set(R1, R6).call(BpfHelper::SkbPullData))
    }

    /// R7 = the protocol, R1 = the packet's length. Passes any packet that a router would not simply forward.
    fn parse_ip(self, a: &mut Asm) -> &mut Asm {
        let pass = self.exits.pass;
        let at = ETHERNET_BYTES;

        if self.emitter.is_inet6() {
            a.set(R1, R2.u8(at)).shr(R1, 4).jump_if(R1.not(6), pass).jump_if(R2.u8(at + 7).le(1), pass);
            // Pass packets from ::/16, link-local and multicast addresses.
            a.set(R1, R2.u16(at + 8)).swap(R1, 16).jump_if(R1.is(0), pass).jump_if(R1.ge(0xfe80), pass);
            a.set(R7, R2.u8(at + 6)).set(R1, R2.u16(at + 4)).swap(R1, 16).add(R1, 40)
        } else {
            a.jump_if(R2.u8(at).not(0x45), pass).jump_if(R2.u16(at + 6).has(be(0x3fff)), pass);
            sum_header(a.jump_if(R2.u8(at + 8).le(1), pass), at).jump_if(R4.not(0xffff), pass);
            a.set(R1, R2.u8(at + 12))
                .jump_if(R1.is(0), pass)
                .jump_if(R1.is(127), pass)
                .jump_if(R1.ge(224), pass);

            a.set(R7, R2.u8(at + 9)).set(R1, R2.u16(at + 2)).swap(R1, 16)
        }
    }

    /// Fills in [`MAIN_CONTEXT`], [`HEADER_BYTES`] and [`LARGEST_PACKET_BYTES`].
    fn parse(self, a: &mut Asm) -> &mut Asm {
        let pass = self.exits.pass;
        let key = MAIN_CONTEXT.flow().key();
        let at = self.transport();
        self.parse_ip(Self::require_bytes(a, at + 8, pass))
            .clear(MAIN_CONTEXT)
            .set(MAIN_CONTEXT.bytes(), R1)
            .set(LARGEST_PACKET_BYTES, R1);

        self.length(a, R4).sub(R4, i32::from(ETHERNET_BYTES)).jump_if(R4.lt(R1), pass);
        a.jump_if(R1.lt(i32::from(self.ip_bytes()) + 8), pass).sub(R1, i32::from(self.ip_bytes()));
        a.either(
            R7.is(UDP),
            |a| {
                a.set(R4, R2.u16(at + 4))
                    .swap(R4, 16)
                    .jump_if(R4.not(R1), pass)
                    .set(R4, 8)
                    .set(R8, R2.u16(at + 6))
            },
            |a| {
                Self::require_bytes(a.jump_if(R7.not(TCP), pass), at + 20, pass)
                    .set(MAIN_CONTEXT.flags(), R2.u8(at + 13));
                a.set(R8, R2.u16(at + 16));

                a.set(R4, R2.u8(at + 12))
                    .shr(R4, 4)
                    .shl(R4, 2)
                    .jump_if(R4.lt(20), pass)
                    .jump_if(R4.gt(R1), pass)
            },
        );

        a.set(HEADER_BYTES, R4);
        if self.hook == ProgramType::Tc {
            a.set(R1, SKB_SEGMENT_BYTES);
            a.when(R1.not(0), |a| {
                a.add(R1, R4).add(R1, i32::from(self.ip_bytes())).set(LARGEST_PACKET_BYTES, R1)
            });
        } else {
            // If a virtual NIC left the checksum incomplete, the field holds the sum of the pseudo header. Pass such a frame, because
            // only the tc program can ensure that the checksum gets completed.
            a.set(R4, R1).add(R4, R7).swap(R4, 16);
            fold(a.each(0..2 * self.emitter.address_word_indexes().len(), |a, n| {
                a.add(R4, self.addresses().nth(n))
            }))
            .jump_if(R4.is(R8), pass);
        }

        a.set(key.ports().field_at::<u32>(0), R2.u32(at)).or(R7, self.emitter.kind()).set(key.kind(), R7);
        a.copy_first(key.addresses(), self.addresses(), 8 * self.emitter.address_word_indexes().len())
    }

    /// Sets [`HOP`], [`OUT_LINK`] and [`MTU`].
    fn lookup_next_hop(self, a: &mut Asm) -> &mut Asm {
        let emitter = self.emitter;
        let pass = self.exits.pass;
        let hop = HOP.field_at::<u64>(0);
        let prefix: MemOperand<Prefix> = MAIN_CONTEXT.scan().field_at(0);
        let route: MemOperand<Route> = R1.to();

        a.either(
            MAIN_CONTEXT.is_outbound().is(0),
            |a| a.set(MTU, SERVER.mtu()).set(R1, SERVER.hop()),
            |a| {
                emitter.copy_address(a, prefix.address(), emitter.source(MAIN_CONTEXT.flow().key()));
                a.set(prefix.length(), 32 * emitter.address_word_indexes().len())
                    .map(R1, &emitter.maps.routes[emitter.family as usize]);
                a.point(R2, prefix).call(BpfHelper::MapLookup).jump_if(R0.is(0), pass).set(R1, R0);

                a.when(route.is_used().is(0), |a| a.set(route.is_used(), 1))
                    .set(MTU, route.mtu())
                    .set(R1, route.hop())
            },
        );

        a.jump_if(R1.is(0), pass).set(hop, R1);
        row(a, &emitter.maps.links.map, HOP.link(), R1, pass).copy(OUT_LINK, R1.to());
        a.set(R1, OUT_LINK.index()).jump_if(R1.is(0), pass).only(self.hook == ProgramType::Xdp, |a| {
            a.either(
                R1.is(self.ingress_ifindex()),
                |a| a.set(R1, link::CAN_XDP_TX),
                |a| a.set(R1, link::CAN_REDIRECT_TO),
            );
            a.jump_if(R1.has_no_bits(OUT_LINK.flags()), pass)
        })
    }

    /// Adds to this processor's [`Readers::runs`]. The fetching form of the instruction is a full memory barrier.
    fn increment_run_counter(self, a: &mut Asm, addend: u64) -> &mut Asm {
        row(
            a.call(BpfHelper::Processor).set(R1, R0),
            &self.emitter.maps.readers.map,
            R1,
            R1,
            self.exits.pass,
        );
        a.wide(R2, addend).fetch_add(R1.to::<Readers>().runs(), R2)
    }

    /// Finds the packet's connection and next hop, and updates the connection. No other part of the main function holds pointers
    /// into hash maps.
    fn track(self, a: &mut Asm, scheduling: Scheduling) -> &mut Asm {
        let emitter = self.emitter;
        let pass = self.exits.pass;
        let entry = MAIN_CONTEXT.flow().entry();
        emitter.find(a, self.exits, scheduling);
        self.lookup_next_hop(a).set(R1, LARGEST_PACKET_BYTES).jump_if(R1.gt(MTU), pass).set(ADDED_BYTES, 0);

        a.block(|a, ready| {
            a.jump_if(MAIN_CONTEXT.is_outbound().not(0), ready);
            a.when(entry.method().gt(method::ROUTE), |a| self.grow_for_tunnel(a).goto(ready));
            a.set(R1, MAIN_CONTEXT.flow().key().kind()).and(R1, kind::PROTOCOL);
            a.all(&[entry.method().is(method::FULL_NAT), R1.is(TCP)], |a| self.grow_for_client_option(a))
        });

        emitter.advance(a, true)
    }

    fn forward(self, a: &mut Asm, scheduling: Scheduling) -> &mut Asm {
        const READER_ENTER: u64 = 1;
        const READER_EXIT: u64 = (1 << 32) - 1;

        let global_state: MemOperand<GlobalState> = R1.to();
        let tracking = ExitLabels::new(a);
        self.parse(a).call(BpfHelper::CoarseNow).set(R2, R0);

        self.emitter
            .global_state(a, R1, GLOBAL_STATE)
            .div(R2, global_state.clock_divisor())
            .add(R2, global_state.clock_offset_ms());

        self.increment_run_counter(a.set(MAIN_CONTEXT.flow().now(), R2), READER_ENTER);
        FrameEmitter { exits: tracking, ..self }.track(a, scheduling);
        self.increment_run_counter(a, READER_EXIT);

        self.rewrite(a).only(self.hook == ProgramType::Xdp, |a| {
            const XDP_TX: u32 = 3;
            a.set(R1, OUT_LINK.index()).when(R1.is(self.ingress_ifindex()), |a| a.exit(XDP_TX))
        });

        a.set(R1, OUT_LINK.index()).set(R2, 0).call(BpfHelper::Redirect).exit(R0);
        a.bind_label(tracking.pass)
            .bind_label(tracking.reject)
            .bind_label(tracking.expired)
            .bind_label(tracking.replaced);

        self.increment_run_counter(a, READER_EXIT).goto(self.exits.pass);
        self.increment_run_counter(a.bind_label(tracking.drop), READER_EXIT).goto(self.exits.drop)
    }
}
