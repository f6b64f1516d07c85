//! Frame rewriting. The result is byte for byte the same as with `lvs_packet`.

use lvs_core::model::TcpFlags;

use super::frames::{
    ADDED_BYTES, ETHER_TYPES, ETHERNET_BYTES, FrameEmitter, HEADER_BYTES, HOP, LARGEST_PACKET_BYTES, MTU,
    OUT_LINK, fold, sum_header,
};
use super::track::SERVER;
use super::{CONTEXT, HANDSHAKE_STATES, MAIN_CONTEXT, UDP, be, run};
use crate::bpf::asm::{
    Asm, BpfHelper, Label, MemOperand, Operand, R0, R1, R2, R3, R4, R5, R6, R7, R8, R9, Reg,
};
use crate::bpf::layout::{Work, kind, method, word};
use crate::bpf::sys::ProgramType;

/// The TCP option that carries the client's port and address.
const CLIENT_OPTION: u8 = 254;
const TCP_BYTES: i16 = 20;
const OPTION_WORDS: i16 = 10;
/// The tunnel types that the program supports, each with the number of bytes between the two IP headers and its
/// BPF_F_ADJ_ROOM_ENCAP_L4_* flag.
const TUNNELS: [(u8, i16, i32); 3] = [(method::IPIP, 0, 0), (method::GRE, 4, 8), (method::GUE, 12, 16)];
/// For each address family: its header size and its BPF_F_ADJ_ROOM_ENCAP_L3_* flag.
const OUTER_HEADERS: [(i16, i32); 2] = [(20, 2), (40, 4)];
const FIXED_GSO: i32 = 1;
const ROOM_AT_MAC: i32 = 1;
const PSEUDO_HEADER: i32 = 0x10;
const KEEP_ZERO: i32 = 0x20;

/// During NAT, this register accumulates the checksum delta of the pseudo header.
const PSEUDO_HEADER_DELTA: Reg = R7;
/// During NAT, this register accumulates the checksum delta of the TCP or UDP header.
const REMAINDER_DELTA: Reg = R9;

/// Sets `field = new` and adds the checksum delta to `sum`. Clobbers R4.
fn replace<T>(a: &mut Asm, sum: Reg, field: MemOperand<T>, new: impl Operand) -> &mut Asm
where
    MemOperand<T>: Operand,
{
    a.set(R4, field).xor32(R4, if size_of::<T>() == 2 { 0xffff } else { -1 }).add(sum, R4);
    a.set(R4, new).set(field, R4).add(sum, R4)
}

/// R4 = `checksum`, updated for the delta `sum` (RFC 1624 section 3).
fn adjusted(a: &mut Asm, checksum: MemOperand<u16>, sum: Reg) -> &mut Asm {
    fold(a.set(R4, checksum).xor(R4, 0xffff).add(R4, sum)).xor(R4, 0xffff)
}

fn is_udp(a: &mut Asm) -> crate::bpf::asm::JumpCondition {
    a.set(R1, MAIN_CONTEXT.flow().key().kind()).and(R1, kind::PROTOCOL);
    R1.is(UDP)
}

/// Emits a function that returns 1 if the TCP options are malformed or contain [`CLIENT_OPTION`]. The options are stored in
/// [`Work::scan`], followed by their length.
pub(super) fn emit_tcp_option_check(a: &mut Asm, label: Label) {
    const BYTES: usize = 4 * OPTION_WORDS as usize;

    let length: MemOperand<u32> = CONTEXT.scan().field_at(BYTES);
    let at: MemOperand<u32> = CONTEXT.scan().field_at(BYTES + 4);
    a.function("options", label, &[size_of::<Work>()], |a| {
        let valid = a.label();
        let invalid = a.label();
        a.set(at, 0).times(R9, BYTES, |a, _| {
            a.set(R2, at)
                .jump_if(R2.ge(length), valid)
                .jump_if(R2.ge(BYTES), valid)
                .point(R1, CONTEXT.scan())
                .add(R1, R2);

            a.set(R3, R1.u8(0)).jump_if(R3.is(0), valid).jump_if(R3.is(CLIENT_OPTION), invalid);
            a.when(R3.not(1), |a| a.set(R3, R1.u8(1)).jump_if(R3.lt(2), invalid));
            a.add(R2, R3).jump_if(R2.gt(length), invalid).set(at, R2)
        });

        a.bind_label(valid).exit(0).bind_label(invalid).exit(1)
    });
}

impl FrameEmitter<'_> {
    /// The size of [`CLIENT_OPTION`].
    fn option_bytes(self) -> i16 {
        4 + 4 * self.emitter.address_word_indexes().len() as i16
    }

    /// For full NAT: grows a handshake segment to fit [`CLIENT_OPTION`]. A segment that already contains that option is passed to
    /// the kernel. Leaves the segment's options in [`Work::scan`]. R9 holds the connection's word.
    pub fn grow_for_client_option(self, a: &mut Asm) -> &mut Asm {
        let pass = self.exits.pass;
        let options = self.transport() + TCP_BYTES;
        let added_bytes = i32::from(self.option_bytes());
        self.load_and_check_bounds(a, options, pass).set(R1, HEADER_BYTES).sub(R1, i32::from(TCP_BYTES));

        a.set(MAIN_CONTEXT.scan().field_at::<u32>(4 * OPTION_WORDS as usize), R1).block(|a, copied| {
            a.each(0..OPTION_WORDS, |a, n| {
                Self::require_bytes(a.jump_if(R1.le(i32::from(4 * n)), copied), options + 4 * n + 4, pass);
                a.set(MAIN_CONTEXT.scan().field_at::<u32>(4 * n as usize), R2.u32(options + 4 * n))
            })
        });

        run(a, self.emitter.shared.options, MAIN_CONTEXT).jump_if(R0.not(0), pass).block(|a, no_option| {
            let handshake_mask = HANDSHAKE_STATES.iter().fold(0u32, |all, state| all | 1 << *state as u32);
            a.set(R1, R9)
                .and(R1, word::STATE)
                .set(R2, handshake_mask)
                .shr(R2, R1)
                .jump_if(R2.has_no_bits(1), no_option);

            a.jump_if(MAIN_CONTEXT.flags().has(TcpFlags::RST | TcpFlags::FIN), no_option);
            a.set(R1, HEADER_BYTES).jump_if(R1.gt(60 - added_bytes), no_option);

            // Pass a segment that has a payload, because the payload would have to be moved.
            a.add(R1, i32::from(self.ip_bytes())).jump_if(R1.not(MAIN_CONTEXT.bytes()), pass);
            a.add(R1, added_bytes).jump_if(R1.gt(MTU), no_option).add(R1, i32::from(ETHERNET_BYTES));

            if self.hook == ProgramType::Xdp {
                self.length(self.load_and_check_bounds(a, ETHERNET_BYTES, pass), R4).set(R2, R1).sub(R2, R4);
                a.set(R1, R6).call(BpfHelper::XdpAdjustTail)
            } else {
                a.set(R2, R1).set(R1, R6).set(R3, 0).call(BpfHelper::SkbChangeTail)
            };

            a.set32(R0, R0).jump_if(R0.not(0), pass).set(ADDED_BYTES, added_bytes)
        })
    }

    /// Grows the frame to fit the tunnel headers.
    pub fn grow_for_tunnel(self, a: &mut Asm) -> &mut Asm {
        let pass = self.exits.pass;
        let method = MAIN_CONTEXT.flow().entry().method();
        a.jump_if(method.gt(method::GUE), pass).jump_if(SERVER.source().is(0), pass);

        let [four, six] = OUTER_HEADERS.map(|(bytes, flag)| (i32::from(bytes), flag | FIXED_GSO));
        a.set(R2, four.0).set(R4, four.1).when(SERVER.is_inet6().not(0), |a| a.set(R2, six.0).set(R4, six.1));
        a.each(&TUNNELS[1..], |a, (tunnel, bytes, flag)| {
            a.when(method.is(*tunnel), |a| a.add(R2, i32::from(*bytes)).or(R4, *flag))
        });
        a.set(ADDED_BYTES, R2).set(R1, LARGEST_PACKET_BYTES).add(R1, R2).jump_if(R1.gt(MTU), pass);
        a.set(R1, MAIN_CONTEXT.bytes()).add(R1, R2).jump_if(R1.gt(0xffff), pass).set(R1, R6);

        if self.hook == ProgramType::Xdp {
            a.mul(R2, -1).call(BpfHelper::XdpAdjustHead)
        } else {
            a.set(R3, ROOM_AT_MAC).call(BpfHelper::SkbAdjustRoom)
        };

        a.set32(R0, R0).jump_if(R0.not(0), pass)
    }

    /// Rewrites the frame for transmission. R8 points to the server.
    pub fn rewrite(self, a: &mut Asm) -> &mut Asm {
        let drop = self.exits.drop;
        let method = MAIN_CONTEXT.flow().entry().method();
        self.load_and_check_bounds(a, self.transport() + 8, drop)
            .copy(R2.to(), HOP.mac())
            .copy(R2.at(6), OUT_LINK.mac());

        a.block(|a, done| {
            a.when(method.le(method::FULL_NAT), |a| self.translate(a).goto(done)).set(PSEUDO_HEADER_DELTA, 0);
            a.when(method.is(method::ROUTE), |a| self.decrement_ttl(a, ETHERNET_BYTES).goto(done));
            a.each([false, true], |a, is_inet6| {
                a.each(TUNNELS, |a, (tunnel, encap_bytes, _)| {
                    let conditions = [method.is(tunnel), SERVER.is_inet6().is(u8::from(is_inet6))];
                    a.all(&conditions, |a| self.wrap(a, is_inet6, tunnel, encap_bytes).goto(done))
                })
            })
            .goto(drop)
        })
    }

    /// Decrements the TTL of the header at `at`. The header checksum is also adjusted by [`PSEUDO_HEADER_DELTA`].
    fn decrement_ttl(self, a: &mut Asm, at: i16) -> &mut Asm {
        if self.emitter.is_inet6() {
            return a.sub(R2.u8(at + 7), 1);
        }

        a.sub(R2.u8(at + 8), 1).set(R1, PSEUDO_HEADER_DELTA).add(R1, !be(0x100));
        adjusted(a, R2.u16(at + 10), R1).set(R2.u16(at + 10), R4)
    }

    /// Replaces the address and port of the source (`end` = 0) or the destination (`end` = 1).
    fn rewrite_endpoint(
        self,
        a: &mut Asm,
        end: usize,
        address: MemOperand<[u32; 4]>,
        port: impl Operand,
    ) -> &mut Asm {
        let words = self.emitter.address_word_indexes();
        a.each(words.clone(), |a, n| {
            replace(a, PSEUDO_HEADER_DELTA, self.addresses().nth(end * words.len() + n), address.nth(n))
        });

        replace(a, REMAINDER_DELTA, R2.u16(self.transport() + 2 * end as i16), port)
    }

    fn translate(self, a: &mut Asm) -> &mut Asm {
        let emitter = self.emitter;
        let key = MAIN_CONTEXT.flow().key();
        let entry = MAIN_CONTEXT.flow().entry();
        let is_full = entry.method().is(method::FULL_NAT);

        a.set(PSEUDO_HEADER_DELTA, 0).set(REMAINDER_DELTA, 0).either(
            MAIN_CONTEXT.is_outbound().is(0),
            |a| {
                a.set(R1, SERVER.port()).when(R1.is(0), |a| a.set(R1, key.ports().nth(1)));
                self.rewrite_endpoint(a, 1, SERVER.address(), R1).when(is_full, |a| {
                    self.rewrite_endpoint(a, 0, entry.local(), entry.port())
                        .when(ADDED_BYTES.not(0), |a| self.write_client_option(a))
                })
            },
            |a| {
                self.rewrite_endpoint(a, 0, emitter.destination(key), key.ports().nth(1));
                a.when(is_full, |a| self.rewrite_endpoint(a, 1, emitter.source(key), key.ports().nth(0)))
            },
        );

        self.decrement_ttl(a, ETHERNET_BYTES);
        let test = is_udp(a);
        let udp = self.transport() + 6;
        let tcp = self.transport() + 16;

        if self.hook == ProgramType::Tc {
            // Only the kernel knows whether the checksum is complete.
            a.set(R8, i32::from(tcp)).when(test, |a| a.set(R8, i32::from(udp)));
            return a.each(
                [(PSEUDO_HEADER_DELTA, PSEUDO_HEADER), (REMAINDER_DELTA, 0)],
                |a, (sum, flags)| {
                    fold(a.set(R4, sum)).set(R5, flags).when(R8.is(i32::from(udp)), |a| a.or(R5, KEEP_ZERO));
                    a.set(R1, R6).set(R2, R8).set(R3, 0).call(BpfHelper::L4CsumReplace)
                },
            );
        }

        a.add(REMAINDER_DELTA, PSEUDO_HEADER_DELTA).either(
            test,
            |a| {
                a.when(R2.u16(udp).not(0), |a| {
                    adjusted(a, R2.u16(udp), REMAINDER_DELTA)
                        .when(R4.is(0), |a| a.set(R4, 0xffff))
                        .set(R2.u16(udp), R4)
                })
            },
            |a| {
                adjusted(Self::require_bytes(a, tcp + 2, self.exits.drop), R2.u16(tcp), REMAINDER_DELTA)
                    .set(R2.u16(tcp), R4)
            },
        )
    }

    /// Writes [`CLIENT_OPTION`], followed by the segment's own options.
    fn write_client_option(self, a: &mut Asm) -> &mut Asm {
        let key = MAIN_CONTEXT.flow().key();
        let drop = self.exits.drop;
        let bytes = self.option_bytes();
        let at = self.transport() + TCP_BYTES;
        let length = R2.u16(ETHERNET_BYTES + if self.emitter.is_inet6() { 4 } else { 2 });
        let head = u16::from_ne_bytes([CLIENT_OPTION, bytes as u8]);

        Self::require_bytes(a, at + bytes, drop)
            .set(R2.u16(at), head)
            .set(R2.u16(at + 2), key.ports().nth(0));
        self.emitter.copy_address(a, R2.at(at + 4), self.emitter.source(key));
        a.each(0..bytes / 4, |a, n| a.add(REMAINDER_DELTA, R2.u32(at + 4 * n)));

        let offset = R2.u16(self.transport() + 12);
        replace(a.set(R1, offset).add(R1, be((bytes as u16) << 10)), REMAINDER_DELTA, offset, R1);
        replace(
            a.set(R1, length).swap(R1, 16).add(R1, i32::from(bytes)).swap(R1, 16),
            PSEUDO_HEADER_DELTA,
            length,
            R1,
        );

        a.block(|a, copied| {
            a.each(0..OPTION_WORDS - bytes / 4, |a, n| {
                a.jump_if(HEADER_BYTES.le(i32::from(TCP_BYTES + 4 * n)), copied);
                Self::require_bytes(a, at + bytes + 4 * n + 4, drop);
                a.set(R2.u32(at + bytes + 4 * n), MAIN_CONTEXT.scan().field_at::<u32>(4 * n as usize))
            })
        })
    }

    /// Writes the tunnel headers into the space before the packet.
    fn wrap(self, a: &mut Asm, is_inet6: bool, method: u8, encap_bytes: i16) -> &mut Asm {
        let at = ETHERNET_BYTES;
        let is_inner6 = self.emitter.is_inet6();
        let encap_offset = at + OUTER_HEADERS[usize::from(is_inet6)].0;
        let inner = encap_offset + encap_bytes;
        let inner_protocol: u8 = if is_inner6 { 41 } else { 4 };
        let protocol = [inner_protocol, 47, UDP as u8][usize::from(method - method::IPIP)];

        a.only(!is_inet6, |a| a.call(BpfHelper::Random).set(R9, R0));
        self.decrement_ttl(self.load_and_check_bounds(a, inner + self.ip_bytes(), self.exits.drop), inner);
        a.set(R2.u16(12), be(ETHER_TYPES[usize::from(is_inet6)]));

        // R1: the traffic class. Per RFC 3168 9.1.1, an earlier congestion mark is not copied to the outer header.
        if is_inner6 {
            a.set(R1, R2.u16(inner)).swap(R1, 16).shr(R1, 4).and(R1, 0xff)
        } else {
            a.set(R1, R2.u8(inner + 1))
        };

        a.set(R4, R1).shr(R4, 1).and(R4, R1).and(R4, 1).xor(R1, R4);
        let ttl = R2.u8(inner + if is_inner6 { 7 } else { 8 });
        let length = |a: &mut Asm, to: MemOperand<u16>, more: i16| {
            a.set(R4, MAIN_CONTEXT.bytes()).add(R4, i32::from(more)).swap(R4, 16).set(to, R4);
        };

        let (addresses, bytes) = if is_inet6 {
            a.or(R1, 0x600).shl(R1, 20).swap(R1, 32).set(R2.u32(at), R1);
            length(a.set(R2.u8(at + 6), protocol).set(R2.u8(at + 7), ttl), R2.u16(at + 4), encap_bytes);
            (at + 8, 16)
        } else {
            a.set(R2.u8(at), 0x45).set(R2.u8(at + 1), R1).set(R2.u16(at + 4), R9).set(R2.u16(at + 10), 0);
            a.set(R2.u16(at + 6), if is_inner6 { 0.value() } else { R2.u16(inner + 6).value() });
            length(a.set(R2.u8(at + 8), ttl).set(R2.u8(at + 9), protocol), R2.u16(at + 2), inner - at);
            (at + 12, 4)
        };

        a.set(R4, SERVER.source()).sub(R4, 1).and(R4, 1).shl(R4, 4).point(R1, SERVER.sources()).add(R1, R4);
        a.copy_first(R2.at::<[u32; 4]>(addresses), R1.to(), bytes as usize);
        a.copy_first(R2.at(addresses + bytes), SERVER.address(), bytes as usize);
        a.only(!is_inet6, |a| {
            sum_header(a.and(R2.u16(at + 6), be(0x4000)), at).xor(R4, 0xffff).set(R2.u16(at + 10), R4)
        });

        a.only(method == method::GRE, |a| {
            a.set(R2.u16(encap_offset), 0)
                .set(R2.u16(encap_offset + 2), be(ETHER_TYPES[usize::from(is_inner6)]))
        });

        a.only(method == method::GUE, |a| {
            // Hash the client's tuple, so that all packets of a connection get the same source port.
            let key = MAIN_CONTEXT.flow().key();
            a.set(R4, key.ports().field_at::<u32>(0))
                .each(self.emitter.address_word_indexes(), |a, n| a.add(R4, self.emitter.source(key).nth(n)));
            fold(a).swap(R4, 16).mul(R4, 40503).and(R4, 0xffff).shr(R4, 2).or(R4, 0xc000).swap(R4, 16);
            a.set(R2.u16(encap_offset), R4).set(R2.u16(encap_offset + 2), MAIN_CONTEXT.flow().entry().port());
            length(a, R2.u16(encap_offset + 4), encap_bytes);

            a.set(R2.u16(encap_offset + 6), 0)
                .set(R2.u32(encap_offset + 8), 0)
                .set(R2.u8(encap_offset + 9), inner_protocol)
        })
    }
}
