//! A UDP load of 64-byte frames. The kernel generates the frames, and the benchmark only sets the pace.

use std::net::UdpSocket;
use std::os::fd::AsRawFd;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use lvs_paths::bpf::sys::{Map, MapDefinition, MappedMemory};

use super::directors::ForwardingMethod;
use super::net::{BenchNetwork, CLIENT, Host, SERVICE, VethEnd};
use super::xdp_programs::{self, FRAME_BYTES, PAYLOAD_BYTES, SharedMapField, XDP_REDIRECT};
use super::{TrafficCounts, sys};

/// The number of frames generated from one trigger datagram. The director's thread wakes once for all of them.
const FRAMES_PER_TRIGGER: u32 = 112;
/// The maximum number of frames in flight. This many always fit in a veth ring. With more, a slow director would drop frames, and the
/// CPU time spent on dropped frames would inflate the cost per delivered frame.
const IN_FLIGHT_MAX: u64 = 224;
/// Frames in flight count as lost if none has arrived for this long.
const LOSS_TIMEOUT: Duration = Duration::from_millis(200);
/// The limit on consecutive timeouts, and on attempts to open flows.
const ATTEMPTS_MAX: u32 = 10;
/// A prime stride, so that consecutive flows are not adjacent in a connection table's memory.
const FLOW_STRIDE: u64 = 2_654_435_761;
const SHARED_MAP_BYTES: usize = 4096;
const MAP_TYPE_PROG_ARRAY: u32 = 3;
const MAP_TYPE_DEVMAP: u32 = 14;

/// A range of flow numbers.
#[derive(Clone, Copy, Debug)]
pub struct FlowRange {
    pub first: u32,
    pub count: u32,
}

/// The client and server ends of the UDP load.
pub struct UdpLoad {
    trigger: UdpSocket,
    shared_map: Map,
    memory: MappedMemory,
}

fn array(kind: u32, value_bytes: u32, entries: u32, flags: u32) -> Result<Map> {
    Ok(Map::create(MapDefinition {
        name: "bench".to_owned(),
        kind,
        key_bytes: 4,
        value_bytes,
        entries,
        flags,
    })?)
}

impl UdpLoad {
    /// Loads the XDP programs. Only packets forwarded with `method` count as delivered.
    pub fn start(net: &BenchNetwork, method: ForwardingMethod) -> Result<UdpLoad> {
        let shared_map = array(MapDefinition::ARRAY, SHARED_MAP_BYTES as u32, 1, MapDefinition::MMAPABLE)?;
        xdp_programs::sink(net, &shared_map, method)?;

        let flow_rewriter = sys::load_devmap_program(&xdp_programs::flow_rewriter(&shared_map)?.insns)
            .context("cannot load the load generator's XDP program")?;
        let trigger = net.run_in_namespace(Host::Client, || {
            let devices = array(MAP_TYPE_DEVMAP, 8, FRAMES_PER_TRIGGER, 0)?;
            for copy in 0..FRAMES_PER_TRIGGER {
                sys::set_map_entry(
                    &devices,
                    copy,
                    &[VethEnd::Out.index(), flow_rewriter.as_raw_fd() as u32],
                )?;
            }

            xdp_programs::relays(net, &devices)?;
            Ok(UdpSocket::bind((CLIENT, 0))?)
        })?;

        trigger.connect(SERVICE)?;
        Ok(UdpLoad { trigger, memory: shared_map.mmap(0, SHARED_MAP_BYTES, true)?, shared_map })
    }

    fn read_field(&self, field: SharedMapField) -> u64 {
        self.memory.words()[field as usize].load(Ordering::Relaxed)
    }

    fn select_flows(&self, flows: FlowRange, stride: u64) {
        let range_fields = [
            (SharedMapField::First, flows.first.into()),
            (SharedMapField::Count, flows.count.into()),
            (SharedMapField::Stride, stride),
        ];
        for (field, value) in
            [(SharedMapField::Generated, 0), (SharedMapField::Delivered, 0)].into_iter().chain(range_fields)
        {
            self.memory.words()[field as usize].store(value, Ordering::Relaxed);
        }
    }

    /// Sends packets until the director knows all `flows`. The first packets may be lost while it resolves its neighbours.
    pub fn open(&self, flows: FlowRange) -> Result<()> {
        let mut traffic = self.send_once(flows)?;
        for _ in 0..ATTEMPTS_MAX {
            if traffic.delivered >= traffic.offered {
                return Ok(());
            }
            traffic = self.send_once(flows)?;
        }

        anyhow::bail!("packets were lost in every attempt: {traffic:?}")
    }

    /// Sends one packet of each flow. The number of flows is rounded up to a multiple of [`FRAMES_PER_TRIGGER`].
    pub fn send_once(&self, flows: FlowRange) -> Result<TrafficCounts> {
        self.select_flows(FlowRange { count: flows.count.next_multiple_of(FRAMES_PER_TRIGGER), ..flows }, 1);
        self.send(|sent| sent < flows.count.into())
    }

    /// Cycles through all `flows` for `time`.
    pub fn send_for(&self, flows: FlowRange, time: Duration) -> Result<TrafficCounts> {
        self.select_flows(flows, FLOW_STRIDE);
        let began = Instant::now();
        self.send(|sent| sent == 0 || began.elapsed() < time)
    }

    /// Sends while `should_continue` returns true, then waits for the packets in flight.
    fn send(&self, should_continue: impl Fn(u64) -> bool) -> Result<TrafficCounts> {
        let mut sent = 0;
        let mut lost = 0;
        let mut timeouts = 0;
        let mut last_progress = (0, Instant::now());

        loop {
            let delivered = self.read_field(SharedMapField::Delivered);
            if delivered != last_progress.0 {
                last_progress = (delivered, Instant::now());
                timeouts = 0;
            }

            let in_flight = u64::saturating_sub(sent, delivered + lost);
            let has_more = should_continue(sent);
            if has_more && in_flight + u64::from(FRAMES_PER_TRIGGER) <= IN_FLIGHT_MAX {
                self.trigger.send(&[0; PAYLOAD_BYTES])?;
                sent += u64::from(FRAMES_PER_TRIGGER);
            } else if !has_more && in_flight == 0 {
                return Ok(TrafficCounts { offered: sent, delivered });
            } else if last_progress.1.elapsed() > LOSS_TIMEOUT {
                lost += in_flight;
                timeouts += 1;
                last_progress.1 = Instant::now();
                ensure!(
                    timeouts < ATTEMPTS_MAX,
                    "packets stopped reaching the servers after {delivered} packets"
                );
                ensure!(!testkit::interrupt::is_requested(), "interrupted");
            } else {
                std::thread::sleep(Duration::from_micros(1));
            }
        }
    }

    /// Test-runs the director's XDP program alone on `packets` packets, which are not transmitted. Returns the time per packet in
    /// ns, including the time to generate it.
    pub fn measure_xdp_test_runs(&self, net: &BenchNetwork, flows: FlowRange, packets: u32) -> Result<u32> {
        let program = array(MAP_TYPE_PROG_ARRAY, 4, 1, 0)?;
        let feeder = xdp_programs::feeder(&self.shared_map, &program)?;
        let director = xdp_programs::attached(net, VethEnd::Front)?;
        sys::set_map_entry(&program, 0, &[director.fd() as u32])?;
        self.select_flows(flows, FLOW_STRIDE);

        let run = || Ok(sys::test_run(&feeder, VethEnd::Front.index(), &[0; FRAME_BYTES], packets)?);
        let [verdict, ns] = net.run_in_namespace(Host::Director, run)?;
        ensure!(verdict == XDP_REDIRECT, "the XDP program did not forward the packet: verdict {verdict}");
        Ok(ns)
    }
}
