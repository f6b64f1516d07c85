//! The benchmark's XDP programs: the load generators, the counting sink and the bare forwarder.

use std::net::Ipv4Addr;

use anyhow::{Context, Result};
use lvs_paths::bpf::asm::{Asm, BpfHelper, Bytecode, Operand, R0, R1, R2, R3, R4, R5, R6, R7, R8, Reg};
use lvs_paths::bpf::hooks::Hooks;
use lvs_paths::bpf::sys::{Map, Program, ProgramType};

use super::directors::ForwardingMethod;
use super::net::{BenchNetwork, DIRECTOR_BACK_IP, SERVERS_NET, SERVICE, VethEnd};

/// The frame size. With the frame check sequence it is 64 bytes, the Ethernet minimum.
pub const FRAME_BYTES: usize = 60;
/// The size of a frame's UDP payload.
pub const PAYLOAD_BYTES: usize = FRAME_BYTES - 42;
/// The source address of flow 0. Each further flow uses the next address.
const FIRST_SOURCE: Ipv4Addr = Ipv4Addr::new(10, 128, 0, 0);
const FIRST_PORT: u16 = 1024;

const XDP_DROP: i32 = 1;
const XDP_PASS: i32 = 2;
pub const XDP_REDIRECT: u32 = 4;
const BROADCAST: i32 = 8;
const IPV4: u16 = 0x0800;
const IPIP: u8 = 4;
const UDP: u8 = 17;

/// The values that the benchmark shares with its XDP programs, in the only entry of an array map.
#[derive(Clone, Copy, Debug)]
pub enum SharedMapField {
    /// The number of frames generated.
    Generated,
    /// Frame n belongs to flow `First` + n * `Stride` mod `Count`.
    First,
    Stride,
    Count,
    /// The number of frames that reached a server correctly. It has its own cache line because another core writes it.
    Delivered = 16,
}

impl SharedMapField {
    fn of(self, shared_map: Reg) -> impl Operand + Copy {
        shared_map.u64(self as i16 * 8)
    }
}

fn native(address: Ipv4Addr) -> u32 {
    u32::from_ne_bytes(address.octets())
}

/// Emits code that sets R6 to the context and R7 to the frame, and exits with `verdict` unless the frame is IPv4 and has at least
/// `bytes` bytes.
fn ipv4(a: &mut Asm, bytes: usize, verdict: i32) -> &mut Asm {
    bounds(a.set(R6, R1), bytes, verdict).when(R7.u16(12).not(IPV4.to_be()), |a| a.exit(verdict))
}

fn bounds(a: &mut Asm, bytes: usize, verdict: i32) -> &mut Asm {
    a.set(R7, R6.u32(0)).set(R2, R6.u32(4)).set(R3, R7).add(R3, bytes).when(R3.gt(R2), |a| a.exit(verdict))
}

/// Emits code that writes `bytes` at the start of the frame.
fn write<'a>(a: &'a mut Asm, bytes: &[u8]) -> &'a mut Asm {
    let words = (0..).step_by(4).zip(bytes.as_chunks::<4>().0);
    words.fold(a, |a, (at, word)| a.set(R7.u32(at), u32::from_ne_bytes(*word)))
}

fn ethernet(from: VethEnd, to: VethEnd) -> Vec<u8> {
    [to.mac(), from.mac()].concat()
}

/// Returns the frame of flow 0, without checksums.
fn first_frame() -> Vec<u8> {
    let ip_bytes = FRAME_BYTES as u8 - 14;
    let udp_bytes = FRAME_BYTES as u8 - 34;
    let mut frame = ethernet(VethEnd::Out, VethEnd::Front);
    frame.extend(IPV4.to_be_bytes());
    frame.extend([0x45, 0, 0, ip_bytes, 0, 0, 0x40, 0, 64, UDP, 0, 0]);
    frame.extend([FIRST_SOURCE, *SERVICE.ip()].iter().flat_map(Ipv4Addr::octets));
    frame.extend([FIRST_PORT, SERVICE.port(), udp_bytes.into(), 0].into_iter().flat_map(u16::to_be_bytes));
    frame.resize(FRAME_BYTES, b'u');
    frame
}

fn sum_be16(bytes: &[u8]) -> u32 {
    bytes.as_chunks::<2>().0.iter().map(|word| u32::from(u16::from_be_bytes(*word))).sum()
}

/// Emits code that folds the sum in R2 into an RFC 1071 checksum and stores it at offset `at`.
fn checksum(a: &mut Asm, at: i16) -> &mut Asm {
    for _ in 0..2 {
        a.set(R3, R2).shr(R3, 16).and(R2, 0xffff).add(R2, R3);
    }
    a.xor(R2, 0xffff).swap(R2, 16).set(R7.u16(at), R2)
}

/// Emits code that overwrites the frame with the next flow's frame.
fn next_frame<'a>(a: &'a mut Asm, shared_map: &Map) -> &'a mut Asm {
    let frame = first_frame();
    bounds(a.set(R6, R1), FRAME_BYTES, XDP_DROP)
        .map_value_pointer(R8, shared_map, 0)
        .set(R4, SharedMapField::Generated.of(R8));
    a.add(SharedMapField::Generated.of(R8), 1);
    a.mul(R4, SharedMapField::Stride.of(R8))
        .rem(R4, SharedMapField::Count.of(R8))
        .add(R4, SharedMapField::First.of(R8));
    write(a, &frame).set(R5, R4).and(R5, 0x7fff);
    a.set(R2, R4).add(R2, FIRST_SOURCE.to_bits()).swap(R2, 32).set(R7.u32(26), R2);
    a.set(R2, R5).add(R2, FIRST_PORT).swap(R2, 16).set(R7.u16(34), R2);
    checksum(a.set(R2, R4).add(R2, sum_be16(&frame[14..34])), 24);

    let pseudo_header = u32::from(UDP) + sum_be16(&frame[38..40]);
    checksum(a.set(R2, R4).add(R2, R5).add(R2, pseudo_header + sum_be16(&frame[26..])), 40)
}

/// Returns the program that turns each outgoing copy of a trigger datagram into the next flow's frame. See [`relays`].
pub fn flow_rewriter(shared_map: &Map) -> Result<Bytecode> {
    let mut a = Asm::new();
    next_frame(&mut a, shared_map).exit(XDP_PASS);
    Ok(a.finish()?)
}

/// Loads a program that generates the next flow's frame and passes it to entry 0 of `programs`. The feeder is needed because the
/// kernel does not restore the frame between the repetitions of a test run.
pub fn feeder(shared_map: &Map, programs: &Map) -> Result<Program> {
    let mut a = Asm::new();
    next_frame(&mut a, shared_map)
        .set(R1, R6)
        .map(R2, programs)
        .set(R3, 0)
        .call(BpfHelper::TailCall)
        .exit(XDP_DROP);

    Ok(Program::load(ProgramType::Xdp, "bench_feeder", &a.finish()?)?)
}

/// Attaches both relays. The client's relay turns any UDP packet into one load frame for each entry of `devices`.
pub fn relays(net: &BenchNetwork, devices: &Map) -> Result<()> {
    for (relay, exit) in [(VethEnd::ClientRelay, VethEnd::Out), (VethEnd::ServersRelay, VethEnd::In)] {
        let mut a = Asm::new();
        ipv4(&mut a, 34, XDP_DROP).only(exit == VethEnd::Out, |a| {
            a.when(R7.u8(23).is(UDP), |a| {
                a.map(R1, devices).set(R2, 0).set(R3, BROADCAST).call(BpfHelper::RedirectMap).exit(R0)
            })
        });

        a.set(R1, exit.index()).set(R2, 0).call(BpfHelper::Redirect).exit(R0);
        attach(net, relay, a)?;
    }
    Ok(())
}

/// Attaches the servers' program, which counts and drops UDP packets that were forwarded with `method`. It also terminates
/// tunnels.
pub fn sink(net: &BenchNetwork, shared_map: &Map, method: ForwardingMethod) -> Result<()> {
    let mut a = Asm::new();
    let to_server = |a: &mut Asm| {
        a.set(R2, R7.u32(30)).and(R2, native(Ipv4Addr::new(255, 255, 255, 0)));
        a.when(R2.not(native(SERVERS_NET)), |a| a.exit(XDP_PASS));
    };

    ipv4(&mut a, 34, XDP_PASS);
    if method != ForwardingMethod::Dr {
        to_server(&mut a);
    }

    if method == ForwardingMethod::Tun {
        a.when(R7.u8(23).not(IPIP), |a| a.exit(XDP_PASS));
        a.set(R1, R6).set(R2, 20).call(BpfHelper::XdpAdjustHead);
        write(bounds(&mut a, 34, XDP_DROP), &ethernet(VethEnd::Back, VethEnd::In))
            .set(R7.u16(12), IPV4.to_be());
    }

    a.when(R7.u8(23).not(UDP), |a| a.exit(XDP_PASS));
    if method.replies_bypass_director() {
        a.when(R7.u32(30).not(native(*SERVICE.ip())), |a| a.exit(XDP_DROP));
    }

    if method == ForwardingMethod::FullNat {
        a.when(R7.u32(26).not(native(DIRECTOR_BACK_IP)), |a| a.exit(XDP_DROP));
    }

    a.map_value_pointer(R8, shared_map, 0).add(SharedMapField::Delivered.of(R8), 1).exit(XDP_DROP);
    attach(net, VethEnd::In, a)
}

/// Attaches the minimal director, which forwards all IPv4 frames to the servers' link-layer address.
pub fn attach_bare_director(net: &BenchNetwork) -> Result<()> {
    let mut a = Asm::new();
    write(ipv4(&mut a, 14, XDP_PASS), &ethernet(VethEnd::Back, VethEnd::In));
    a.set(R1, VethEnd::Back.index()).set(R2, 0).call(BpfHelper::Redirect).exit(R0);
    attach(net, VethEnd::Front, a)
}

/// Attaches a program for the lifetime of the network.
fn attach(net: &BenchNetwork, port: VethEnd, code: Asm) -> Result<()> {
    let program = Program::load(ProgramType::Xdp, "bench", &code.finish()?)?;
    let attached = net
        .run_in_namespace(port.host(), || Ok(Hooks::open()?.set_xdp(port.index(), None, Some(&program))?));
    attached.with_context(|| format!("cannot attach an XDP program to {port:?}"))
}

/// Returns the XDP program that is attached to `port`.
pub fn attached(net: &BenchNetwork, port: VethEnd) -> Result<Program> {
    let devices = net.run_in_namespace(port.host(), || Ok(Hooks::open()?.devices()?))?;
    let id = devices.iter().find(|device| device.index == port.index()).and_then(|device| device.xdp);
    Ok(Program::by_id(id.with_context(|| format!("{port:?} has no XDP program"))?)?)
}
