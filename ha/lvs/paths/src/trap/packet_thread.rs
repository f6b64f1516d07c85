//! The thread that reads packets from the device, passes them through the forwarder, and sends them out.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use base::Mono;
use lvs_core::model::{Family, FlowMatch, Flows, PacketInfo, PacketVerdict, ServiceKey, SharedPlane, Tuple};
use lvs_core::packet::{
    Forwarder, ForwarderContext, ForwarderCounters, Ip, OutputPackets, PacketEgress, PacketOrigin,
};
use reactor::clock;
use runtime::health;
use runtime::task::{self, Task};
use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec, eventfd, poll};
use rustix::io::Errno;

use crate::trap::raw_output::{RawSockets, RouteCache};
use crate::trap::reinject::Reinjector;
use crate::trap::stamp::{self, ETHERNET_BYTES, PacketStamp};
use crate::trap::sys::OutgoingPacket;
use crate::trap::tap_device::TapDevice;

/// Maximum number of packets per acquisition of the plane's lock.
const BATCH_MAX: usize = 64;
const FRAME_BYTES_MAX: usize = ETHERNET_BYTES + 0xffff;
const BUFFER_BYTES: usize = 4 * FRAME_BYTES_MAX;
/// How often the route cache is cleared.
const ROUTE_CACHE_EXPIRY: Duration = Duration::from_secs(1);

/// The services that take no new connections; see [`crate::trap::PacketTrap::set_closing_services`].
pub type ClosedServices = Arc<Mutex<BTreeSet<ServiceKey>>>;

/// Wraps a plane's connection table. If a closed service would reject a packet, the packet is passed to the host instead.
struct FlowsWithClosed<'a>(&'a mut dyn Flows, &'a BTreeSet<ServiceKey>);

impl Flows for FlowsWithClosed<'_> {
    fn packet(&mut self, packet: &PacketInfo, now: Mono) -> PacketVerdict {
        let Tuple { protocol, destination, .. } = packet.tuple;
        let by_port = |port| ServiceKey::Port { protocol, address: SocketAddr::new(destination.ip(), port) };
        let by_mark = ServiceKey::Mark { mark: packet.mark, family: Family::of(destination.ip()) };
        let is_closed =
            || [by_mark, by_port(destination.port()), by_port(0)].iter().any(|key| self.1.contains(key));

        match self.0.packet(packet, now) {
            PacketVerdict::Reject if is_closed() => PacketVerdict::Pass,
            verdict => verdict,
        }
    }

    fn find(&mut self, tuple: &Tuple, now: Mono) -> Option<FlowMatch> {
        self.0.find(tuple, now)
    }
}

#[derive(Debug, Default)]
pub struct PacketThreadCounters {
    pub received: u64,
    pub unsent: u64,
    /// The most recent send error, and its time.
    pub failure: Option<(io::Error, Mono)>,
    pub counts: ForwarderCounters,
}

struct PacketThreadShared {
    thread_counters: Mutex<PacketThreadCounters>,
    should_stop: AtomicBool,
    wakeup_fd: OwnedFd,
}

impl PacketThreadShared {
    fn thread_counters(&self) -> MutexGuard<'_, PacketThreadCounters> {
        base::lock(&self.thread_counters)
    }
}

/// The packet thread. It stops when this value is dropped.
pub struct PacketThread {
    shared: Arc<PacketThreadShared>,
    thread: Option<Task>,
}

impl PacketThread {
    pub fn start(device: &TapDevice, plane: SharedPlane, closed: ClosedServices) -> io::Result<PacketThread> {
        let wakeup_fd = eventfd(0, EventfdFlags::CLOEXEC)?;
        let shared = Arc::new(PacketThreadShared {
            thread_counters: Mutex::default(),
            should_stop: AtomicBool::new(false),
            wakeup_fd,
        });

        let mut seed = [0; 4];
        rustix::rand::getrandom(&mut seed, rustix::rand::GetRandomFlags::empty())?;

        let worker = PacketWorker {
            shared: Arc::clone(&shared),
            tap: Arc::clone(&device.tap),
            plane,
            closed,
            forwarder: Forwarder::new(u32::from_ne_bytes(seed)),
            routes: RouteCache::open()?,
            raw_sockets: RawSockets::open()?,
            reinjector: Reinjector::open(device)?,
            buffer: vec![0; BUFFER_BYTES],
            frames: Vec::new(),
            output: OutputPackets::default(),
            stamps: Vec::new(),
        };

        let thread = task::spawn("lvs-packets", move || worker.run())?;
        Ok(PacketThread { shared, thread: Some(thread) })
    }

    pub fn thread_counters(&self) -> MutexGuard<'_, PacketThreadCounters> {
        self.shared.thread_counters()
    }

    pub fn is_running(&self) -> bool {
        self.thread.as_ref().is_some_and(|thread| !thread.is_finished())
    }
}

impl Drop for PacketThread {
    fn drop(&mut self) {
        self.shared.should_stop.store(true, Ordering::Relaxed);
        // If the wakeup fails, the thread notices within a second. The panic hook has already reported any panic.
        let _ = rustix::io::write(&self.shared.wakeup_fd, &1_u64.to_ne_bytes());
        self.thread.take().and_then(Task::join);
    }
}

struct PacketWorker {
    shared: Arc<PacketThreadShared>,
    tap: Arc<OwnedFd>,
    plane: SharedPlane,
    closed: ClosedServices,
    forwarder: Forwarder,
    routes: RouteCache,
    raw_sockets: RawSockets,
    reinjector: Reinjector,
    buffer: Vec<u8>,
    frames: Vec<Range<usize>>,
    output: OutputPackets,
    /// For each output packet, the stamp of the packet that caused it.
    stamps: Vec<PacketStamp>,
}

impl PacketWorker {
    fn run(mut self) {
        let mut last_expiry = clock::now();
        let probe = health::Probe::new(health::ProbeSubject {
            name: "the load balancer's packet thread".into(),
            scope: health::FailureScope::Device(lvs_core::model::HEALTH_SCOPE.into()),
            stall_timeout: lvs_core::model::STALL_TIMEOUT,
            remedy: "new connections are dropped; run `systemctl restart plinthd`".into(),
        });

        probe.set_oldest(Some(Instant::now()));
        while !self.shared.should_stop.load(Ordering::Relaxed) {
            if let Err(e) = self.read() {
                tracing::warn!(
                    device = %crate::trap::DEVICE,
                    error = %e,
                    "lvs: cannot read from the TAP device; stopping the packet thread"
                );
                return;
            }

            let now = clock::now();
            if now.since(last_expiry) >= ROUTE_CACHE_EXPIRY {
                last_expiry = now;
                probe.set_oldest(Some(Instant::now()));
                self.routes.clear();
                self.forwarder.expire(now);
            }

            let received = if self.frames.is_empty() { 0 } else { self.forward(now) };

            // Count before sending, so that the counters already include a packet when it reaches its destination.
            let mut counters = self.shared.thread_counters();
            counters.received += received;
            counters.counts = self.forwarder.counts();
            drop(counters);
            self.send(now);
        }
    }

    /// Reads the available frames. If there are none, waits and returns with no frames.
    fn read(&mut self) -> io::Result<()> {
        self.frames.clear();
        let mut at = 0;
        while self.frames.len() < BATCH_MAX && at + FRAME_BYTES_MAX <= self.buffer.len() {
            match rustix::io::read(&self.tap, &mut self.buffer[at..]) {
                Ok(bytes) => {
                    self.frames.push(at..at + bytes);
                    at += bytes;
                }
                Err(Errno::AGAIN | Errno::INTR) => break,
                Err(e) => return Err(e.into()),
            }
        }

        if self.frames.is_empty() {
            let mut poll_fds =
                [PollFd::new(&self.tap, PollFlags::IN), PollFd::new(&self.shared.wakeup_fd, PollFlags::IN)];
            match poll(
                &mut poll_fds,
                Some(&Timespec { tv_sec: ROUTE_CACHE_EXPIRY.as_secs() as _, tv_nsec: 0 }),
            ) {
                Ok(_) | Err(Errno::INTR) => {}
                Err(e) => return Err(e.into()),
            }

            // A device that is down reports an error continuously.
            if poll_fds[0].revents().contains(PollFlags::ERR) {
                std::thread::sleep(ROUTE_CACHE_EXPIRY / 20);
            }
        }

        Ok(())
    }

    /// Passes the frames through the forwarder, and returns how many of them the nftables rules captured.
    fn forward(&mut self, now: Mono) -> u64 {
        let mut plane = base::lock(&self.plane);
        let Some(flows) = plane.flows() else { return 0 };
        let closed = base::lock(&self.closed);
        let mut received = 0;
        let flows = &mut FlowsWithClosed(flows, &closed);
        let mut cx = ForwarderContext { now, flows, routes: &mut self.routes, output: &mut self.output };

        for frame in &self.frames {
            let Some((stamp, packet)) = stamp::open(&mut self.buffer[frame.clone()]) else { continue };
            let mark = if stamp.is_reply { 0 } else { stamp.mark };
            cx.routes.set_mark(stamp.mark);
            self.forwarder.forward(&mut cx, packet, PacketOrigin { mark, is_local: stamp.link.is_none() });
            self.stamps.resize(cx.output.iter().len(), stamp);
            received += 1;
        }

        received
    }

    fn send(&mut self, now: Mono) {
        let on_error = &mut |e: io::Error| {
            let mut counters = self.shared.thread_counters();
            counters.unsent += 1;
            counters.failure = Some((e, now));
        };

        let mut outgoing: Vec<OutgoingPacket<'_>> = Vec::with_capacity(self.stamps.len());
        for (((egress, packet), from), stamp) in
            self.output.iter().zip(self.output.sources()).zip(&self.stamps)
        {
            match (egress, stamp.link) {
                (PacketEgress::Pass, _) if stamp.is_copy => {}
                (PacketEgress::To(to), _) => outgoing.push(OutgoingPacket {
                    from,
                    to,
                    packet,
                    mark: if from.is_some() { stamp.mark } else { 0 },
                }),
                (_, Some(link)) => {
                    let may_open_connection = egress == PacketEgress::Pass && stamp.is_reply;
                    self.reinjector
                        .reinject(link, packet, may_open_connection, now)
                        .unwrap_or_else(&mut *on_error);
                }
                (_, None) => outgoing.extend(Ip::quoted(packet).map(|ip| OutgoingPacket {
                    from: Some(ip.source),
                    to: ip.destination,
                    packet,
                    mark: 0,
                })),
            }
        }

        self.raw_sockets.send(&outgoing, on_error);
        self.output.clear();
        self.stamps.clear();
    }
}
