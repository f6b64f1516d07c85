//! A test cluster with instant broadcasts, and fence devices whose replies the test controls.

use std::collections::{BTreeMap, VecDeque};

use base::{Epoch, Incarnation, Mono, NodeId, ViewId};
use ha_cluster::fence::{Cx, DeviceAction, Fence, FenceOutput, Member, MemberStanding, View};
use ha_conf::{ClusterConf, ClusterNode, Method, MethodDevice, Parameters};

pub fn parameters(text: &str) -> Parameters {
    let pairs = text.split_whitespace().map(|p| p.split_once('=').unwrap());
    pairs.map(|(k, v)| (k.to_owned(), v.to_owned())).collect()
}

/// Parses a device in the form `DEVICE key=value ...`.
pub fn device(text: &str) -> MethodDevice {
    let (name, rest) = text.split_once(' ').unwrap_or((text, ""));
    MethodDevice { name: name.into(), parameters: parameters(rest) }
}

/// Builds a configuration in which every node has these methods, each a list of devices.
pub fn conf(n: u32, methods: &[&[&str]]) -> ClusterConf {
    let method = |(at, devices): (usize, &&[&str])| Method {
        name: format!("m{at}"),
        devices: devices.iter().map(|d| device(d)).collect(),
    };

    let node = |id| ClusterNode {
        id: NodeId(id),
        name: format!("web{id}"),
        votes: 1,
        alternatives: Vec::new(),
        is_name_a_label: false,
        methods: methods.iter().enumerate().map(method).collect(),
        unfence: Vec::new(),
    };

    let devices = [
        ("san", "agent=fence_plinth"),
        ("scsi", "agent=fence_scsi"),
        ("ipmi", "agent=fence_ipmilan login=root"),
        ("apc1", "agent=fence_apc"),
        ("apc2", "agent=fence_apc"),
        ("nothing", "login=root"),
    ];

    ClusterConf {
        name: "mycluster".into(),
        version: 1,
        nodes: (1..=n).map(node).collect(),
        devices: devices.iter().map(|(name, p)| ((*name).to_owned(), parameters(p))).collect(),
        ..ClusterConf::default()
    }
}

#[derive(Clone, Debug, PartialEq)]
pub struct DeviceRun {
    pub by: u32,
    pub id: u64,
    pub device: String,
    pub parameters: Parameters,
    pub verb: DeviceAction,
    pub node: u32,
    pub epoch: u64,
    pub power: bool,
}

pub struct Cluster {
    pub conf: ClusterConf,
    pub nodes: BTreeMap<NodeId, Fence>,
    pub incarnations: BTreeMap<NodeId, u64>,
    pub now: u64,
    pub epoch: u64,
    pub broadcasts: VecDeque<(NodeId, Vec<u8>)>,
    /// Whether a lone node delivers its broadcasts to itself.
    pub delivers_to_self: bool,
    /// Whether broadcasts are held back.
    pub holds_broadcasts: bool,
    pub runs: Vec<DeviceRun>,
    pub outputs: Vec<(u32, FenceOutput)>,
    pub logs: Vec<(u32, String)>,
}

pub const FRESH: MemberStanding = MemberStanding::Fresh;
pub const CONTINUING: MemberStanding = MemberStanding::Continuing;

impl Cluster {
    /// Starts these nodes together.
    pub fn new(conf: ClusterConf, ids: &[u32]) -> Cluster {
        let mut cluster = Cluster {
            conf,
            nodes: BTreeMap::new(),
            incarnations: BTreeMap::new(),
            now: 1_000_000_000,
            epoch: 0,
            broadcasts: VecDeque::new(),
            delivers_to_self: false,
            holds_broadcasts: false,
            runs: Vec::new(),
            outputs: Vec::new(),
            logs: Vec::new(),
        };

        for &id in ids {
            cluster.start(id);
        }

        cluster.view(true, &ids.iter().map(|&id| (id, FRESH)).collect::<Vec<_>>());
        cluster
    }

    /// Creates a cluster in which all nodes are admitted members.
    pub fn fully_joined(conf: ClusterConf) -> Cluster {
        let ids: Vec<u32> = conf.nodes.iter().map(|n| n.id.0).collect();
        let mut cluster = Cluster::new(conf, &ids);
        cluster.advance(1);

        for id in &ids {
            assert!(cluster.at(*id).is_settled() && cluster.at(*id).is_usable(NodeId(*id)));
        }

        cluster.outputs.clear();
        cluster.logs.clear();
        cluster
    }

    pub fn cx(&self) -> Cx {
        Cx { now: Mono::from_nanos(self.now), unix: 1_700_000_000 }
    }

    pub fn start(&mut self, id: u32) {
        let cx = self.cx();
        *self.incarnations.entry(NodeId(id)).or_default() += 1;
        self.nodes.insert(NodeId(id), Fence::new(cx, NodeId(id), &self.conf));
    }

    pub fn at(&mut self, id: u32) -> &mut Fence {
        self.nodes.get_mut(&NodeId(id)).unwrap()
    }

    pub fn view(&mut self, quorate: bool, members: &[(u32, MemberStanding)]) {
        self.view_with_clean_leaves(quorate, members, &[]);
    }

    pub fn view_with_clean_leaves(
        &mut self,
        quorate: bool,
        members: &[(u32, MemberStanding)],
        left_cleanly: &[u32],
    ) {
        self.epoch += 1;
        let member = |&(id, standing): &(u32, MemberStanding)| Member {
            id: NodeId(id),
            incarnation: Incarnation(self.incarnations[&NodeId(id)]),
            standing,
        };

        let view = View {
            id: ViewId { epoch: Epoch(self.epoch), proposer: 1 },
            quorate,
            members: members.iter().map(member).collect(),
            left: Vec::new(),
            left_cleanly: left_cleanly.iter().map(|&id| NodeId(id)).collect(),
        };

        let cx = self.cx();
        let all = members.iter().map(|m| NodeId(m.0)).collect::<Vec<_>>();
        self.nodes.retain(|id, _| all.contains(id));

        for node in self.nodes.values_mut() {
            node.interrupted(cx);
            node.view(cx, view.clone());
        }

        if quorate {
            for node in self.nodes.values_mut() {
                node.group(cx, &all);
            }
        }

        self.run_until_idle();
    }

    pub fn run_until_idle(&mut self) {
        loop {
            for (&id, node) in &mut self.nodes {
                while let Some(output) = node.poll_output() {
                    match output {
                        FenceOutput::Broadcast(bytes) => self.broadcasts.push_back((id, bytes)),
                        FenceOutput::Run {
                            id: run, device, parameters, verb, node, epoch, power, ..
                        } => {
                            let by = id.0;
                            let node = node.0;
                            let epoch = epoch.0;
                            self.runs.push(DeviceRun {
                                by,
                                id: run,
                                device,
                                parameters,
                                verb,
                                node,
                                epoch,
                                power,
                            });
                        }
                        FenceOutput::Log(text) => self.logs.push((id.0, text)),
                        other => self.outputs.push((id.0, other)),
                    }
                }
            }

            let Some((from, bytes)) = self.broadcasts.front().cloned().filter(|_| !self.holds_broadcasts)
            else {
                return;
            };

            self.broadcasts.pop_front();
            let cx = self.cx();

            for node in self.nodes.values_mut() {
                if self.delivers_to_self {
                    node.deliver_own_broadcast(cx, &bytes);
                } else {
                    node.delivered(cx, from, &bytes);
                }
            }
        }
    }

    /// Advances time by `seconds`.
    pub fn advance(&mut self, seconds: u64) {
        let end = self.now + seconds * 1_000_000_000;
        loop {
            let due = self.nodes.values().map(|n| n.next_deadline().as_nanos()).min().unwrap();
            self.now = self.now.max(due.min(end));

            let cx = self.cx();
            for n in self.nodes.values_mut() {
                n.tick(cx);
            }

            self.run_until_idle();
            if due > end {
                return;
            }
        }
    }

    /// Takes the pending device request, and asserts that there is exactly one.
    pub fn take_run(&mut self) -> DeviceRun {
        assert_eq!(self.runs.len(), 1, "{:?}", self.runs);
        self.runs.remove(0)
    }

    pub fn complete(&mut self, run: &DeviceRun, result: Result<(), &str>) {
        let cx = self.cx();
        self.at(run.by).device_done(cx, run.id, result.map_err(str::to_owned));
        self.run_until_idle();
    }

    /// Takes the fencing notifications as pairs of notified node and fenced node.
    pub fn take_fenced(&mut self) -> Vec<(u32, u32)> {
        let outputs = std::mem::take(&mut self.outputs);
        let fenced = |(at, output)| match output {
            FenceOutput::Fenced { node, .. } => Some((at, node.0)),
            _ => None,
        };

        outputs.into_iter().filter_map(fenced).collect()
    }

    pub fn victim_states(&mut self, at: u32) -> String {
        let cx = self.cx();
        self.at(at).victims(cx).into_iter().map(|v| format!("{}: {}", v.node, v.state)).collect()
    }
}
