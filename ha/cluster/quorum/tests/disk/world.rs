//! Simulated hosts that share a disk. The disk is slow, hangs, and tears, loses and delays writes. Nodes are paused, disconnected
//! from the disk and restarted, and their clocks drift.

use std::collections::BTreeMap;
use std::time::Duration;

use base::random::SeededRandom;
use base::{Entropy, Incarnation, Mono, NodeId};
use ha_conf::Quorumd;
use ha_conf::qdisk::{Header, Layout, StatusBlock};
use plinth_ha_quorum::disk::{Cx, DiskConfig, LocalPartition, Qdisk, QdiskOutput};
use world::{RandomExt, SkewedClock, Timeline, TimelineStep};

const MS: Duration = Duration::from_millis(1);
const HANDOVER: Duration = Duration::from_secs(2);

/// A host's request to the disk.
enum Io {
    Read { offset: u64, bytes: usize },
    Write { offset: u64, data: Vec<u8> },
}

/// A completed disk request, with the host and the incarnation that submitted it.
struct IoCompletion(u32, u64, Io);

#[derive(Default)]
pub struct SimHost {
    pub disk: Option<Qdisk>,
    incarnation: u64,
    clock: SkewedClock,
    has_io_in_flight: bool,
    pub paused: Mono,
    /// The host cannot reach the disk.
    pub is_disk_unreachable: bool,
    /// When the host's lease on the disk expires, by its own clock.
    lease_expiry: Option<Mono>,
    pub partition: LocalPartition,
    log: Vec<String>,
    pub killed: Vec<NodeId>,
    pub release_reasons: Vec<String>,
    pub ended: bool,
}

pub struct World {
    time: Timeline<IoCompletion>,
    pub random: SeededRandom,
    pub bytes: Vec<u8>,
    pub all: BTreeMap<u32, SimHost>,
    /// Whether writes are torn, lost and delayed.
    pub faults: bool,
    /// The latest number that the disk confirmed as persisted.
    last_persisted: u64,
    /// The latest number that the disk was asked to persist.
    pub number: u64,
}

impl World {
    pub fn new(nodes: u32, seed: u64) -> World {
        let layout = Layout::new(512).unwrap();
        let mut bytes = vec![0; layout.bytes() as usize];
        let mut put = |offset: u64, block: &[u8]| {
            bytes[offset as usize..offset as usize + block.len()].copy_from_slice(block);
        };
        let header = Header { label: "q".into(), host: "h".into(), created_s: 5, sector: Some(512) };
        put(layout.header(), &header.encode(layout));
        for node in (1..=16).map(NodeId) {
            put(layout.slot(node).unwrap(), &StatusBlock::unused(node, 5).encode(layout));
        }
        let mut random = SeededRandom::new(seed);
        let mut host = |id| {
            let members = (1..=nodes).map(|n| (NodeId(n), Incarnation(1))).collect();
            let host = SimHost {
                clock: SkewedClock { origin: 0, rate: 990 + random.below(21) },
                partition: LocalPartition { members, enough: true, handover: HANDOVER },
                ..SimHost::default()
            };
            (id, host)
        };
        let all = (1..=nodes).map(&mut host).collect();
        let time = Timeline::starting(Mono::ZERO + 1000 * MS);
        World { time, random, bytes, all, faults: false, last_persisted: 0, number: 0 }
    }

    pub fn at(&mut self, id: u32) -> &mut SimHost {
        self.all.get_mut(&id).unwrap()
    }

    pub fn now(&self) -> Mono {
        self.time.now()
    }

    pub fn cx(&self, id: u32) -> Cx {
        let unix = 1_000_000 + self.now().as_nanos() / 1_000_000_000;
        Cx { now: self.all[&id].clock.local(self.now()), unix }
    }

    pub fn start(&mut self, id: u32) {
        self.stop(id);
        let cx = self.cx(id);
        let m = self.at(id);
        m.incarnation += 1;
        let config = DiskConfig {
            me: NodeId(id),
            incarnation: Incarnation(m.incarnation),
            layout: Layout::new(512).unwrap(),
            disk_created_s: 5,
            settings: Quorumd::timed(1, 4),
            handover: HANDOVER,
        };
        m.disk = Some(Qdisk::new(cx, config));
        let side = m.partition.clone();
        self.with_qdisk(id, |d, cx| d.set_heuristic_score(cx, 1));
        self.with_qdisk(id, |d, cx| d.set_partition(cx, side));
    }

    /// Crashes a node, and returns the incarnation that ended. Its write in flight may still reach the disk.
    pub fn stop(&mut self, id: u32) -> u64 {
        let m = self.at(id);
        (m.disk, m.lease_expiry, m.ended, m.has_io_in_flight) = (None, None, false, false);
        m.incarnation
    }

    pub fn with_qdisk(&mut self, id: u32, f: impl FnOnce(&mut Qdisk, Cx)) {
        let cx = self.cx(id);
        let Some(disk) = self.at(id).disk.as_mut() else { return };
        f(disk, cx);
        while let Some(output) = self.at(id).disk.as_mut().and_then(Qdisk::poll_output) {
            self.execute(id, output);
        }
    }

    fn execute(&mut self, id: u32, output: QdiskOutput) {
        let remembered = self.last_persisted;
        let m = self.at(id);
        match output {
            QdiskOutput::Read { offset, bytes } => self.start_io(id, Io::Read { offset, bytes }),
            QdiskOutput::Write { offset, data } => self.start_io(id, Io::Write { offset, data }),
            QdiskOutput::VoteHeld { until, memory } => {
                if m.lease_expiry.is_none() {
                    // A new holder must know everything that earlier holders persisted.
                    let last = memory.try_into().map_or(0, u64::from_le_bytes);
                    assert!(last >= remembered, "node {id} starts from {last}, not {remembered}");
                }
                m.lease_expiry = Some(until);
            }
            QdiskOutput::ReleaseVote { reason } => {
                m.release_reasons.push(reason);
                m.lease_expiry = None;
                self.with_qdisk(id, Qdisk::confirm_release);
            }
            QdiskOutput::RecordStored(number) => {
                assert!(m.lease_expiry.is_some());
                self.last_persisted = number;
            }
            QdiskOutput::Kill(node) => m.killed.push(node),
            QdiskOutput::Log(text) => m.log.push(text),
            QdiskOutput::Ended => m.ended = true,
        }
    }

    fn start_io(&mut self, id: u32, io: Io) {
        let hangs = self.faults && self.random.one_in(60);
        let time = self.random.time(MS, if hangs { 12_000 * MS } else { 20 * MS });
        let m = self.at(id);
        assert!(!std::mem::replace(&mut m.has_io_in_flight, true), "only one request may be in flight");
        let done = IoCompletion(id, m.incarnation, io);
        self.time.after(time, done);
    }

    /// Applies a write to the disk: all of it if `whole` is set, otherwise a random subset of its sectors.
    fn apply_write(&mut self, offset: u64, data: &[u8], whole: bool) {
        for (n, sector) in data.chunks(512).enumerate() {
            if whole || self.random.one_in(2) {
                let at = offset as usize + n * 512;
                self.bytes[at..at + sector.len()].copy_from_slice(sector);
            }
        }
    }

    fn finish(&mut self, IoCompletion(id, incarnation, io): IoCompletion) {
        let now = self.now();
        let m = self.at(id);
        if m.disk.is_none() || m.incarnation != incarnation {
            // The write of a crashed node may still reach the disk.
            if let Io::Write { offset, data } = io {
                let whole = !self.random.one_in(3);
                self.apply_write(offset, &data, whole);
            }
            return;
        }
        if m.paused > now {
            let paused = m.paused;
            self.time.at(paused, IoCompletion(id, incarnation, io));
            return;
        }
        m.has_io_in_flight = false;
        let cut = m.is_disk_unreachable;
        let fails = cut || self.faults && self.random.one_in(40);
        let error = || "I/O error".to_owned();
        match io {
            Io::Read { offset, bytes } => {
                let data = self.bytes[offset as usize..offset as usize + bytes].to_vec();
                self.with_qdisk(id, |d, cx| d.read_done(cx, if fails { Err(error()) } else { Ok(data) }));
            }
            Io::Write { offset, data } => {
                // After a write error, the data on the disk is undefined.
                if !cut {
                    self.apply_write(offset, &data, !fails);
                }
                self.with_qdisk(id, |d, cx| d.write_done(cx, if fails { Err(error()) } else { Ok(()) }));
            }
        }
    }

    pub fn run(&mut self, time: Duration) {
        let end = self.now() + time;
        loop {
            let due = |m: &SimHost| Some(m.clock.global(m.disk.as_ref()?.next_deadline()).max(m.paused));
            let due = self.all.values().filter_map(due).min().unwrap_or(Mono::NEVER);
            match self.time.next(due, end) {
                TimelineStep::Event(done) => self.finish(done),
                TimelineStep::Deadline => self.tick(),
                TimelineStep::Finished => return,
            }
            let holders = self.holders();
            assert!(holders.len() <= 1, "more than one node holds the disk: {holders:?}: {:#?}", self.logs());
        }
    }

    fn tick(&mut self) {
        for id in 1..=self.all.len() as u32 {
            let (cx, m) = (self.cx(id), &self.all[&id]);
            if m.paused <= self.now() && m.disk.as_ref().is_some_and(|d| d.next_deadline() <= cx.now) {
                self.with_qdisk(id, Qdisk::tick);
            }
        }
    }

    pub fn holders(&self) -> Vec<u32> {
        let holds = |m: &SimHost, id: &u32| m.lease_expiry.is_some_and(|until| until > self.cx(*id).now);
        self.all.iter().filter(|(id, m)| holds(m, id)).map(|(id, _)| *id).collect()
    }

    /// Returns the last log lines of each node.
    pub fn logs(&self) -> BTreeMap<u32, &[String]> {
        self.all.iter().map(|(id, m)| (*id, &m.log[m.log.len().saturating_sub(12)..])).collect()
    }

    /// Waits until node `id` is the master, and returns the elapsed milliseconds.
    pub fn master(&mut self, id: u32) -> u64 {
        let began = self.now();
        while self.holders() != [id] {
            self.run(Duration::from_millis(10));
            assert!(self.now() < began + 30_000 * MS, "{:?}: {:#?}", self.holders(), self.logs());
        }
        self.now().since(began).as_millis() as u64
    }

    pub fn has_logged(&self, id: u32, text: &str) -> bool {
        self.all[&id].log.iter().any(|line| line == text)
    }
}
