//! Simulated hosts that share a disk. The disk can be slow or hang, and its writes can be torn, lost or delayed. Nodes are paused,
//! disconnected from the disk and restarted, and their clocks drift.

use std::collections::BTreeMap;
use std::time::Duration;

use base::random::SeededRandom;
use base::{Entropy, Incarnation, Mono, NodeId};
use ha_cluster::quorum::disk::{Cx, DiskConfig, LocalPartition, Qdisk, QdiskOutput};
use ha_conf::Quorumd;
use ha_conf::qdisk::{Header, Layout, StatusBlock};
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
    pub paused_until: Mono,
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
    pub hosts: BTreeMap<u32, SimHost>,
    /// Whether writes are torn, lost and delayed.
    pub faults: bool,
    /// The number of the latest record that the disk has confirmed as persisted.
    last_persisted: u64,
    /// The number of the latest record that was passed to `store_record`.
    pub last_submitted: u64,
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

        let hosts = (1..=nodes).map(&mut host).collect();
        let time = Timeline::starting(Mono::ZERO + 1000 * MS);
        World { time, random, bytes, hosts, faults: false, last_persisted: 0, last_submitted: 0 }
    }

    pub fn host(&mut self, id: u32) -> &mut SimHost {
        self.hosts.get_mut(&id).unwrap()
    }

    pub fn now(&self) -> Mono {
        self.time.now()
    }

    pub fn cx(&self, id: u32) -> Cx {
        let unix = 1_000_000 + self.now().as_nanos() / 1_000_000_000;
        Cx { now: self.hosts[&id].clock.local(self.now()), unix }
    }

    pub fn start(&mut self, id: u32) {
        self.crash(id);
        let cx = self.cx(id);
        let host = self.host(id);
        host.incarnation += 1;

        let config = DiskConfig {
            me: NodeId(id),
            incarnation: Incarnation(host.incarnation),
            layout: Layout::new(512).unwrap(),
            disk_created_s: 5,
            settings: Quorumd::timed(1, 4),
            handover: HANDOVER,
        };

        host.disk = Some(Qdisk::new(cx, config));
        let partition = host.partition.clone();
        self.with_qdisk(id, |d, cx| d.set_heuristic_score(cx, 1));
        self.with_qdisk(id, |d, cx| d.set_partition(cx, partition));
    }

    /// Crashes a node, and returns the incarnation that ended. Its write in flight may still reach the disk.
    pub fn crash(&mut self, id: u32) -> u64 {
        let host = self.host(id);
        host.disk = None;
        host.lease_expiry = None;
        host.ended = false;
        host.has_io_in_flight = false;

        host.incarnation
    }

    pub fn with_qdisk(&mut self, id: u32, f: impl FnOnce(&mut Qdisk, Cx)) {
        let cx = self.cx(id);
        let Some(disk) = self.host(id).disk.as_mut() else { return };
        f(disk, cx);

        while let Some(output) = self.host(id).disk.as_mut().and_then(Qdisk::poll_output) {
            self.execute(id, output);
        }
    }

    fn execute(&mut self, id: u32, output: QdiskOutput) {
        let last_persisted = self.last_persisted;
        let host = self.host(id);

        match output {
            QdiskOutput::Read { offset, bytes } => self.start_io(id, Io::Read { offset, bytes }),
            QdiskOutput::Write { offset, data } => self.start_io(id, Io::Write { offset, data }),
            QdiskOutput::VoteHeld { until, memory } => {
                if host.lease_expiry.is_none() {
                    // A new holder must know everything that earlier holders persisted.
                    let last = memory.try_into().map_or(0, u64::from_le_bytes);
                    assert!(last >= last_persisted, "node {id} starts from {last}, not {last_persisted}");
                }
                host.lease_expiry = Some(until);
            }
            QdiskOutput::ReleaseVote { reason } => {
                host.release_reasons.push(reason);
                host.lease_expiry = None;
                self.with_qdisk(id, Qdisk::confirm_release);
            }
            QdiskOutput::RecordStored(number) => {
                assert!(host.lease_expiry.is_some());
                self.last_persisted = number;
            }
            QdiskOutput::Kill(node) => host.killed.push(node),
            QdiskOutput::Log(text) => host.log.push(text),
            QdiskOutput::Ended => host.ended = true,
        }
    }

    fn start_io(&mut self, id: u32, io: Io) {
        let hangs = self.faults && self.random.one_in(60);
        let time = self.random.time(MS, if hangs { 12_000 * MS } else { 20 * MS });
        let host = self.host(id);
        assert!(!std::mem::replace(&mut host.has_io_in_flight, true), "only one request may be in flight");

        let done = IoCompletion(id, host.incarnation, io);
        self.time.after(time, done);
    }

    /// Applies a write to the disk: all of it if `is_complete` is set, otherwise a random subset of its sectors.
    fn apply_write(&mut self, offset: u64, data: &[u8], is_complete: bool) {
        for (n, sector) in data.chunks(512).enumerate() {
            if is_complete || self.random.one_in(2) {
                let at = offset as usize + n * 512;
                self.bytes[at..at + sector.len()].copy_from_slice(sector);
            }
        }
    }

    fn complete_io(&mut self, IoCompletion(id, incarnation, io): IoCompletion) {
        let now = self.now();
        let host = self.host(id);
        if host.disk.is_none() || host.incarnation != incarnation {
            // The write of a crashed node may still reach the disk.
            if let Io::Write { offset, data } = io {
                let is_complete = !self.random.one_in(3);
                self.apply_write(offset, &data, is_complete);
            }
            return;
        }

        if host.paused_until > now {
            let paused_until = host.paused_until;
            self.time.at(paused_until, IoCompletion(id, incarnation, io));
            return;
        }

        host.has_io_in_flight = false;
        let is_unreachable = host.is_disk_unreachable;
        let fails = is_unreachable || self.faults && self.random.one_in(40);
        let error = || "I/O error".to_owned();

        match io {
            Io::Read { offset, bytes } => {
                let data = self.bytes[offset as usize..offset as usize + bytes].to_vec();
                self.with_qdisk(id, |d, cx| d.read_done(cx, if fails { Err(error()) } else { Ok(data) }));
            }
            Io::Write { offset, data } => {
                // After a write error, the data on the disk is undefined.
                if !is_unreachable {
                    self.apply_write(offset, &data, !fails);
                }
                self.with_qdisk(id, |d, cx| d.write_done(cx, if fails { Err(error()) } else { Ok(()) }));
            }
        }
    }

    pub fn run(&mut self, time: Duration) {
        let end = self.now() + time;
        loop {
            let due = |host: &SimHost| {
                Some(host.clock.global(host.disk.as_ref()?.next_deadline()).max(host.paused_until))
            };
            let due = self.hosts.values().filter_map(due).min().unwrap_or(Mono::NEVER);
            match self.time.next(due, end) {
                TimelineStep::Event(done) => self.complete_io(done),
                TimelineStep::Deadline => self.tick(),
                TimelineStep::Finished => return,
            }

            let holders = self.holders();
            assert!(holders.len() <= 1, "more than one node holds the disk: {holders:?}: {:#?}", self.logs());
        }
    }

    fn tick(&mut self) {
        for id in 1..=self.hosts.len() as u32 {
            let cx = self.cx(id);
            let host = &self.hosts[&id];
            if host.paused_until <= self.now()
                && host.disk.as_ref().is_some_and(|d| d.next_deadline() <= cx.now)
            {
                self.with_qdisk(id, Qdisk::tick);
            }
        }
    }

    pub fn holders(&self) -> Vec<u32> {
        let holds =
            |host: &SimHost, id: &u32| host.lease_expiry.is_some_and(|until| until > self.cx(*id).now);
        self.hosts.iter().filter(|(id, host)| holds(host, id)).map(|(id, _)| *id).collect()
    }

    /// Returns the last log lines of each node.
    pub fn logs(&self) -> BTreeMap<u32, &[String]> {
        self.hosts.iter().map(|(id, host)| (*id, &host.log[host.log.len().saturating_sub(12)..])).collect()
    }

    /// Waits until node `id` is the master, and returns the elapsed milliseconds.
    pub fn wait_for_master(&mut self, id: u32) -> u64 {
        let began = self.now();
        while self.holders() != [id] {
            self.run(Duration::from_millis(10));
            assert!(self.now() < began + 30_000 * MS, "{:?}: {:#?}", self.holders(), self.logs());
        }

        self.now().since(began).as_millis() as u64
    }

    pub fn has_logged(&self, id: u32, text: &str) -> bool {
        self.hosts[&id].log.iter().any(|line| line == text)
    }
}
