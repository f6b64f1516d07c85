//! A UDP load of 64-byte frames. The kernel generates the frames, and the benchmark only sets the pace.

use std::net::UdpSocket;
use std::os::fd::AsRawFd;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use lvs_bpf::sys::{Map, Memory, Shape};

use super::net::{CLIENT, Host, Net, Port, SERVICE};
use super::programs::{self, FRAME_BYTES, PAYLOAD_BYTES, Word, XDP_REDIRECT};
use super::subjects::Way;
use super::{Moved, sys};

/// The number of frames generated from one trigger datagram. The director's thread wakes once for all of them.
const COPIES: u32 = 112;
/// The number of frames that always fit in a veth ring. With more in flight, a slow director would drop some and be charged for
/// their cost too.
const UNDER_WAY_MAX: u64 = 224;
/// Frames in flight count as lost if none has arrived for this long.
const SILENCE: Duration = Duration::from_millis(200);
/// The limit on consecutive timeouts, and on attempts to open flows.
const TRIES_MAX: u32 = 10;
/// A prime stride, so that consecutive flows are not adjacent in a connection table's memory.
const SCATTERED: u64 = 2_654_435_761;
const WORDS_BYTES: usize = 4096;
const MAP_OF_PROGRAMS: u32 = 3;
const MAP_OF_DEVICES: u32 = 14;

/// A range of flow numbers.
#[derive(Clone, Copy, Debug)]
pub struct Flows {
    pub first: u32,
    pub count: u32,
}

/// The client and server ends of the UDP load.
pub struct Datagrams {
    trigger: UdpSocket,
    words: Map,
    memory: Memory,
}

fn array(kind: u32, value_bytes: u32, entries: u32, flags: u32) -> Result<Map> {
    Ok(Map::create(Shape { name: "bench".to_owned(), kind, key_bytes: 4, value_bytes, entries, flags })?)
}

impl Datagrams {
    /// Loads the XDP programs. Only packets forwarded by the method `way` count as delivered.
    pub fn start(net: &Net, way: Way) -> Result<Datagrams> {
        let words = array(Shape::ARRAY, WORDS_BYTES as u32, 1, Shape::MMAPABLE)?;
        programs::sink(net, &words, way)?;
        let numberer =
            sys::load_for_devices(&programs::numberer(&words)?.insns).context("the load's program")?;
        let trigger = net.inside(Host::Client, || {
            let devices = array(MAP_OF_DEVICES, 8, COPIES, 0)?;
            for copy in 0..COPIES {
                sys::put(&devices, copy, &[Port::Out.index(), numberer.as_raw_fd() as u32])?;
            }
            programs::relays(net, &devices)?;
            Ok(UdpSocket::bind((CLIENT, 0))?)
        })?;
        trigger.connect(SERVICE)?;
        Ok(Datagrams { trigger, memory: words.share(0, WORDS_BYTES, true)?, words })
    }

    fn get(&self, word: Word) -> u64 {
        self.memory.words()[word as usize].load(Ordering::Relaxed)
    }

    fn aim(&self, flows: Flows, stride: u64) {
        let place =
            [(Word::First, flows.first.into()), (Word::Count, flows.count.into()), (Word::Stride, stride)];
        for (word, value) in [(Word::Made, 0), (Word::Delivered, 0)].into_iter().chain(place) {
            self.memory.words()[word as usize].store(value, Ordering::Relaxed);
        }
    }

    /// Sends packets until the director knows all `flows`. The first packets may be lost while it resolves its neighbours.
    pub fn open(&self, flows: Flows) -> Result<()> {
        let mut moved = self.once(flows)?;
        for _ in 0..TRIES_MAX {
            if moved.delivered >= moved.offered {
                return Ok(());
            }
            moved = self.once(flows)?;
        }
        anyhow::bail!("packets are lost again and again: {moved:?}")
    }

    /// Sends one packet of each flow. The number of flows is rounded up to a multiple of [`COPIES`].
    pub fn once(&self, flows: Flows) -> Result<Moved> {
        self.aim(Flows { count: flows.count.next_multiple_of(COPIES), ..flows }, 1);
        self.send(|made| made < flows.count.into())
    }

    /// Cycles through all `flows` for `time`.
    pub fn repeat(&self, flows: Flows, time: Duration) -> Result<Moved> {
        self.aim(flows, SCATTERED);
        let began = Instant::now();
        self.send(|made| made == 0 || began.elapsed() < time)
    }

    /// Sends while `goes_on` returns true, then waits for the packets in flight.
    fn send(&self, goes_on: impl Fn(u64) -> bool) -> Result<Moved> {
        let (mut sent, mut lost, mut silences) = (0, 0, 0);
        let mut heard = (0, Instant::now());
        loop {
            let delivered = self.get(Word::Delivered);
            if delivered != heard.0 {
                (heard, silences) = ((delivered, Instant::now()), 0);
            }
            let under_way = u64::saturating_sub(sent, delivered + lost);
            let has_more = goes_on(sent);
            if has_more && under_way + u64::from(COPIES) <= UNDER_WAY_MAX {
                self.trigger.send(&[0; PAYLOAD_BYTES])?;
                sent += u64::from(COPIES);
            } else if !has_more && under_way == 0 {
                return Ok(Moved { offered: sent, delivered });
            } else if heard.1.elapsed() > SILENCE {
                (lost, silences, heard.1) = (lost + under_way, silences + 1, Instant::now());
                ensure!(
                    silences < TRIES_MAX,
                    "nothing comes to the servers any more, after {delivered} packets"
                );
                ensure!(!testkit::interrupt::asked(), "asked to end");
            } else {
                std::thread::sleep(Duration::from_micros(1));
            }
        }
    }

    /// Test-runs the director's XDP program alone on `packets` packets, which are not transmitted. Returns the time per packet in
    /// ns, including the time to generate it.
    pub fn test_runs(&self, net: &Net, flows: Flows, packets: u32) -> Result<u32> {
        let program = array(MAP_OF_PROGRAMS, 4, 1, 0)?;
        let feeder = programs::feeder(&self.words, &program)?;
        let director = programs::attached(net, Port::Front)?;
        sys::put(&program, 0, &[director.fd() as u32])?;
        self.aim(flows, SCATTERED);
        let run = || Ok(sys::run_at(&feeder, Port::Front.index(), &[0; FRAME_BYTES], packets)?);
        let [verdict, ns] = net.inside(Host::Director, run)?;
        ensure!(verdict == XDP_REDIRECT, "the program does not forward: its verdict is {verdict}");
        Ok(ns)
    }
}
