//! A fuzz target for tests/fuzz: a member that has the cluster key and sends arbitrary configuration messages.

use std::collections::VecDeque;
use std::time::Duration;

use base::{Epoch, Mono, NodeId};
use ha_conf::ClusterConf;

use super::wire::{ConfBroadcast, DirectMessage, TextChunk};
use super::{
    Addresses, ConfJobKind, ConfOutput, ConfRecord, ConfVersion, Configuration, ConfigurationJob,
    QuorateView, StoredConf,
};

const FAULTY_NODE: NodeId = NodeId(3);
/// The maximum number of outputs from one input. More indicates an endless loop.
const OUTPUTS_MAX: usize = 20_000;

fn text(version: u64) -> String {
    let conf = ClusterConf {
        name: "fuzz".into(),
        version,
        nodes: (1..=3).map(|id| ha_conf::ClusterNode::new(id, &format!("web{id}"))).collect(),
        ..ClusterConf::default()
    };
    ha_conf::write(&conf)
}

/// A correct member and its files.
struct CorrectNode {
    id: NodeId,
    state_machine: Configuration,
    file: StoredConf,
    version: u64,
}

impl CorrectNode {
    fn new(id: u32) -> CorrectNode {
        let file = StoredConf { text: text(7), record: ConfRecord::default() };
        let conf = ha_conf::parse(&file.text).unwrap_or_default();
        CorrectNode {
            id: NodeId(id),
            state_machine: Configuration::new(NodeId(id), &conf, file.clone()),
            file,
            version: 7,
        }
    }

    fn run_job(&mut self, now: Mono, ConfigurationJob { number, kind }: ConfigurationJob) {
        match kind {
            ConfJobKind::Prepare { record, .. } => {
                self.file.record = record.unwrap_or(self.file.record.clone());
            }
            ConfJobKind::Install { text, record } => self.file = StoredConf { text, record },
            ConfJobKind::PersistRecord(record) => self.file.record = record,
        }

        let conf = ha_conf::parse(&self.file.text);
        let version = conf.as_ref().map_or(0, |c| c.version);
        assert!(version >= self.version, "version {version} after {}", self.version);
        assert!(
            conf.is_ok_and(|c| c.name == "fuzz"),
            "not a valid cluster.conf of this cluster: {}",
            self.file.text
        );

        self.version = version;
        self.state_machine.job_done(now, number, Ok(Addresses::new()));
    }
}

struct World {
    now: Mono,
    correct_nodes: [CorrectNode; 2],
    broadcasts: VecDeque<(NodeId, Vec<u8>)>,
    links: VecDeque<(NodeId, NodeId, Vec<u8>)>,
}

impl World {
    fn new() -> World {
        let now = Mono::from_nanos(1_000_000_000);
        World {
            now,
            correct_nodes: [CorrectNode::new(1), CorrectNode::new(2)],
            broadcasts: VecDeque::new(),
            links: VecDeque::new(),
        }
    }

    /// Installs a quorate view of three nodes, in which the faulty member claims to have the same file as the others.
    fn install_view(&mut self, epoch: u64, continuing: bool) {
        let members: Vec<NodeId> = (1..=3).map(NodeId).collect();
        let continuing = if continuing { members.clone() } else { Vec::new() };

        for node in &mut self.correct_nodes {
            let view =
                QuorateView { epoch: Epoch(epoch), members: members.clone(), continuing: continuing.clone() };
            node.state_machine.handle_view(self.now, Some(view));
            node.state_machine.set_group_members(&members);

            for &m in members.iter().filter(|m| **m != node.id) {
                node.state_machine.handle_link_up(m);
            }
        }

        let version = ConfVersion::of(7, &text(7));
        let have = super::wire::VersionReport { file: version, ..Default::default() };
        self.broadcasts.push_back((FAULTY_NODE, ConfBroadcast::Have { epoch: Epoch(epoch), have }.encode()));
        self.run_until_idle();
    }

    fn run_until_idle(&mut self) -> usize {
        let mut count = 0;
        loop {
            let before = count;
            for node in &mut self.correct_nodes {
                while let Some(output) = node.state_machine.poll_output() {
                    count += 1;
                    assert!(count < OUTPUTS_MAX, "endless output loop: {output:?}");

                    match output {
                        ConfOutput::Broadcast(bytes) => self.broadcasts.push_back((node.id, bytes)),
                        ConfOutput::Send { to, bytes } if to != FAULTY_NODE => {
                            self.links.push_back((node.id, to, bytes));
                        }
                        ConfOutput::CheckOffer(_) => node.state_machine.conf_offer_checked(None),
                        ConfOutput::Job(job) => node.run_job(self.now, job),
                        _ => {}
                    }
                }
            }

            while let Some((from, bytes)) = self.broadcasts.pop_front() {
                for node in self.correct_nodes.iter_mut() {
                    node.state_machine.delivered(self.now, from, &bytes);
                }
            }

            while let Some((from, to, bytes)) = self.links.pop_front() {
                let to = self.correct_nodes.iter_mut().filter(|node| node.id == to);
                for node in to {
                    node.state_machine.handle_peer_message(self.now, from, &bytes);
                }
            }

            if count == before {
                return count;
            }
        }
    }

    fn files(&self) -> Vec<StoredConf> {
        self.correct_nodes.iter().map(|node| node.file.clone()).collect()
    }
}

/// Interprets `input` as events, each with a type byte and a two-byte length. Nothing may panic or grow without bound, and an
/// invalid message must change no file. Each file must always be a valid cluster.conf of this cluster, whose version never
/// decreases.
///
/// | byte | event |
/// |---|---|
/// | 0 | the faulty member broadcasts the next `length` bytes |
/// | 1, 2 | it sends them only to that node |
/// | 3 | `length` milliseconds pass |
/// | 4 | it offers the following text in well-formed messages |
/// | 5 | a new view is installed |
pub fn fuzz_configuration(input: &[u8]) {
    let mut world = World::new();
    world.install_view(1, false);

    let mut rest = input;
    let mut epoch = 1;

    while let Some(([kind, low, high], after)) = rest.split_first_chunk::<3>() {
        let length = usize::from(u16::from_le_bytes([*low, *high]));
        rest = after;

        let kind = kind % 6;
        if kind == 3 {
            world.now = world.now + Duration::from_millis(length as u64);
            let now = world.now;

            for node in world.correct_nodes.iter_mut() {
                node.state_machine.tick(now);
            }
        } else if kind == 5 {
            epoch += 1;
            world.install_view(epoch, low % 2 == 0);
        } else {
            let (bytes, after) = after.split_at(length.min(after.len()));
            rest = after;
            inject(&mut world, kind, epoch, bytes);
        }

        world.run_until_idle();
    }
}

fn inject(world: &mut World, kind: u8, epoch: u64, bytes: &[u8]) {
    if kind == 4 {
        let text = String::from_utf8_lossy(bytes).into_owned();
        let number = ha_conf::parse(&text).map_or(8, |c| c.version);
        let version = ConfVersion::of(number, &text);

        for chunk in TextChunk::split(&text) {
            world.broadcasts.push_back((
                FAULTY_NODE,
                ConfBroadcast::Offer { epoch: Epoch(epoch), version, chunk }.encode(),
            ));
        }

        return;
    }

    world.run_until_idle();
    let before = world.files();
    let now = world.now;
    let broadcast = ConfBroadcast::decode(bytes);
    let direct = DirectMessage::decode(bytes);

    assert!(broadcast.as_ref().is_none_or(|w| ConfBroadcast::decode(&w.encode()).as_ref() == Some(w)));
    assert!(direct.as_ref().is_none_or(|d| DirectMessage::decode(&d.encode()).as_ref() == Some(d)));

    if kind == 0 {
        world.broadcasts.push_back((FAULTY_NODE, bytes.to_vec()));
    } else {
        world.correct_nodes[usize::from(kind) - 1].state_machine.handle_peer_message(now, FAULTY_NODE, bytes);
    }

    world.run_until_idle();
    let is_invalid = if kind == 0 { broadcast.is_none() } else { direct.is_none() };
    assert!(!is_invalid || before == world.files(), "an invalid message changed a file");
}

#[cfg(test)]
mod tests {
    use base::{Entropy, random::SeededRandom};

    use super::super::Ballot;
    use super::super::wire::VersionReport;
    use super::*;

    #[test]
    fn corrupted_member_messages_do_not_panic() {
        let epoch = Epoch(1);
        let current = ConfVersion::of(7, &text(7));
        let ballot = Ballot { epoch, number: 1 };
        let chunk = |text: &str| TextChunk { first: true, last: true, text: text.into() };
        let next = text(8);
        let offer = ConfBroadcast::Offer { epoch, version: ConfVersion::of(8, &next), chunk: chunk(&next) };

        let have = VersionReport {
            file: ConfVersion::of(9, "x"),
            prepared: None,
            last_used_epoch: epoch,
            current: Some(current),
        };

        let broadcasts = [
            offer,
            ConfBroadcast::Have { epoch, have },
            ConfBroadcast::Yes(ballot),
            ConfBroadcast::No(ballot, "no".into()),
        ];

        let version = ConfVersion::of(9, "");
        let direct = [
            DirectMessage::Announce { version, valid: true },
            DirectMessage::Request(current),
            DirectMessage::Text { version, chunk: chunk("") },
        ];

        let samples: Vec<(u8, Vec<u8>)> = broadcasts
            .iter()
            .map(|w| (0, w.encode()))
            .chain(direct.iter().map(|d| (1, d.encode())))
            .collect();

        let mut random = SeededRandom::new(7);
        for round in 0..300_u64 {
            let mut input = Vec::new();
            for _ in 0..10 {
                let (mut kind, mut bytes) = samples[random.below(samples.len() as u64) as usize].clone();
                for _ in 0..random.below(3) {
                    let at = random.below(bytes.len() as u64) as usize;
                    bytes[at] = random.below(if round % 2 == 0 { 6 } else { 256 }) as u8;
                }

                match random.below(8) {
                    0 => (kind, bytes) = (4, text(8 + random.below(3)).into_bytes()),
                    1 => input.extend([3, random.below(256) as u8, random.below(256) as u8]),
                    2 => input.extend([5, random.below(2) as u8, 0]),
                    _ => {}
                }

                input.push(kind);
                input.extend((bytes.len() as u16).to_le_bytes());
                input.extend(bytes);
            }

            fuzz_configuration(&input);
        }
    }
}
