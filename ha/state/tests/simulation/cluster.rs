//! A model of a cluster below the state: views with a quorum device or a majority, a totally ordered group, and each node's disk.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use base::{Epoch, Incarnation, NodeId, NodeIncarnation};
use ha_cluster::membership::{PastView, ViewHistory};
use ha_cluster::node::group::{GroupEvent, GroupMembers};
use ha_state::{ClusterInfo, Standing, StateMachine, StoredState, Write};

/// A deliberate bug in what the state machine relies on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutation {
    /// Appends to the journal are confirmed but lost.
    LoseAppends,
    /// Only a node's first header with a claim is stored.
    LoseHeaders,
    /// The witness's record does not reach the state machine.
    IgnoreWitness,
    /// A node that has a state continues with it.
    AlwaysAccept,
    /// Commits do not wait for a lost node to be fenced.
    SkipFencing,
    /// Commits do not wait for view members that have not joined the group.
    IgnoreViewMembers,
}

/// A node's system disk.
#[derive(Clone, Default)]
pub struct Disk {
    pub stored: StoredState,
    pub incarnation: u64,
    pub promised: Epoch,
    pub last_view: Option<PastView>,
}

pub struct Process {
    pub machine: StateMachine,
    pub info: ClusterInfo,
    pub events: VecDeque<GroupEvent>,
    /// What logins see, which follows the state machine only after its writes.
    pub published: Option<std::sync::Arc<ha_state::State>>,
}

#[derive(Default)]
pub struct Host {
    pub disk: Disk,
    pub is_disk_full: bool,
    pub process: Option<Process>,
}

pub struct Cluster {
    pub hosts: BTreeMap<NodeId, Host>,
    pub mutation: Option<Mutation>,
    /// The last quorate view. With two nodes, the witness has stored it.
    pub last_view: Option<PastView>,
    /// The members of the current quorate view, and those of them that are in the group.
    pub view: BTreeSet<NodeId>,
    pub group: BTreeSet<NodeId>,
    /// The nodes that were cut off. Their leases may be valid until they are fenced.
    pub unfenced: BTreeSet<NodeId>,
    pub epoch: u64,
    position: u64,
}

fn incarnation(node: NodeId) -> NodeIncarnation {
    NodeIncarnation { cluster: "c".into(), node, incarnation: Incarnation(0), epoch: Epoch(0) }
}

impl Cluster {
    pub fn new(nodes: u32, mutation: Option<Mutation>) -> Cluster {
        let hosts = (1..=nodes).map(|id| (NodeId(id), Host::default())).collect();
        let (view, group, unfenced) = Default::default();
        Cluster { hosts, mutation, last_view: None, view, group, unfenced, epoch: 0, position: 0 }
    }

    pub fn host(&mut self, node: NodeId) -> &mut Host {
        self.hosts.get_mut(&node).unwrap()
    }

    pub fn process(&mut self, node: NodeId) -> Option<&mut Process> {
        self.host(node).process.as_mut()
    }

    pub fn running(&self) -> BTreeSet<NodeId> {
        self.hosts.iter().filter(|(_, host)| host.process.is_some()).map(|(node, _)| *node).collect()
    }

    pub fn standing(&self, node: NodeId) -> Option<Standing> {
        self.hosts[&node].process.as_ref().map(|process| process.machine.standing())
    }

    pub fn boot(&mut self, me: NodeId) {
        let nodes = self.hosts.keys().map(|node| (*node, format!("n{}", node.0))).collect();
        let origin = self.epoch * 16 + u64::from(me.0);
        let host = self.host(me);
        if host.process.is_some() {
            return;
        }

        // Like the real membership, a new node starts at the time of day.
        host.disk.incarnation =
            if host.disk.incarnation == 0 { origin * 1000 } else { host.disk.incarnation + 1 };
        let inherited = host.disk.last_view.iter().cloned().collect();
        let info = ClusterInfo {
            cluster: "c".into(),
            me,
            incarnation: Incarnation(host.disk.incarnation),
            nodes,
            view_epoch: Epoch(0),
            view_members: Vec::new(),
            has_old_member: false,
            holds_device: false,
            history: ViewHistory {
                promised_at_start: host.disk.promised,
                inherited,
                ..ViewHistory::default()
            },
        };

        let machine = StateMachine::new(host.disk.stored.clone(), info.clone(), origin);
        host.process = Some(Process { machine, info, events: VecDeque::new(), published: None });
    }

    pub fn crash(&mut self, node: NodeId) {
        self.host(node).process = None;
    }

    /// Leaves the group and stops. The node stays in the view until the next one.
    pub fn shut_down(&mut self, node: NodeId) {
        self.push(node, GroupEvent::Ended { reason: String::new() });
        while self.step(node) {}
        self.crash(node);

        if self.group.remove(&node) {
            self.announce_members();
        }
    }

    fn push(&mut self, node: NodeId, event: GroupEvent) {
        if let Some(process) = self.process(node) {
            process.events.push_back(event);
        }
    }

    fn broadcast(&mut self, event: &GroupEvent) {
        self.position += 1;
        self.group.clone().into_iter().for_each(|node| self.push(node, event.clone()));
    }

    fn announce_members(&mut self) {
        let unfenced = self.unfenced.iter().filter(|_| self.mutation != Some(Mutation::SkipFencing));
        self.broadcast(&GroupEvent::Members(GroupMembers {
            position: self.position,
            all: self.group.iter().copied().collect(),
            awaiting_fence: unfenced.map(|node| incarnation(*node)).collect(),
            ..GroupMembers::default()
        }));
    }

    /// Forms a view of the running nodes among `members`, if they have quorum. Two nodes have a witness.
    pub fn form_view(&mut self, members: &BTreeSet<NodeId>) {
        let members = &(members & &self.running()) - &self.unfenced;
        let has_witness = self.hosts.len() == 2;
        if members.len() < if has_witness { 1 } else { self.hosts.len() / 2 + 1 } {
            return;
        }

        // A node that has restarted is no longer in the group.
        let is_continuing = |host: &Host| {
            host.process.as_ref().is_some_and(|process| process.info.view_epoch == Epoch(self.epoch))
        };
        let continuing: BTreeSet<NodeId> =
            self.view.iter().copied().filter(|node| is_continuing(&self.hosts[node])).collect();
        self.unfenced.extend(&continuing - &members);
        let group = &(&self.group & &continuing) & &members;
        self.epoch += 1;

        let incarnations = members.iter().map(|node| (*node, Incarnation(self.hosts[node].disk.incarnation)));
        let view = PastView { epoch: Epoch(self.epoch), members: incarnations.collect() };
        let record =
            self.last_view.replace(view.clone()).filter(|_| self.mutation != Some(Mutation::IgnoreWitness));
        let knows_members = self.mutation != Some(Mutation::IgnoreViewMembers);

        for &node in &members {
            let host = self.host(node);
            (host.disk.promised, host.disk.last_view) = (view.epoch, Some(view.clone()));

            let info = &mut host.process.as_mut().unwrap().info;
            let held_device =
                std::mem::replace(&mut info.holds_device, has_witness && members.first() == Some(&node));
            if info.holds_device && !(held_device && continuing.contains(&node)) {
                info.history.has_device_record = true;
                info.history.inherited.extend(record.clone());
            }

            info.view_epoch = view.epoch;
            info.view_members = members.iter().copied().filter(|_| knows_members).collect();
            info.history.first_accepted.get_or_insert(view.epoch);
            info.history.accepted.push(view.clone());
        }

        self.view = members;
        self.group = group;
        self.announce_members();
        self.broadcast(&GroupEvent::Active { incarnation: incarnation(NodeId(0)), epoch: view.epoch });
    }

    /// Whether the view has lost a member, so that it delivers nothing.
    pub fn is_interrupted(&self) -> bool {
        let is_up = |node| {
            self.hosts[node]
                .process
                .as_ref()
                .is_some_and(|process| process.info.view_epoch == Epoch(self.epoch))
        };
        !self.group.iter().all(is_up)
    }

    pub fn join(&mut self, node: NodeId) {
        let epoch = Epoch(self.epoch);
        let is_in_view = self.process(node).is_some_and(|process| process.info.view_epoch == epoch)
            && self.view.contains(&node);
        if is_in_view && !self.is_interrupted() && self.group.insert(node) {
            self.announce_members();
            self.push(node, GroupEvent::Active { incarnation: incarnation(node), epoch });
        }
    }

    /// Ends the lease of a node that was cut off, and lets it rejoin without a restart.
    pub fn fence(&mut self, node: NodeId) {
        if self.unfenced.remove(&node) {
            self.broadcast(&GroupEvent::Fenced(incarnation(node)));
            self.push(node, GroupEvent::Evicted { reason: String::new() });
            while self.step(node) {}
        }
    }

    /// Lets a node do one thing, in the driver's order. Returns false if it had nothing to do.
    pub fn step(&mut self, node: NodeId) -> bool {
        let can_send = self.group.contains(&node) && !self.is_interrupted();
        let mutation = self.mutation;
        let Host { disk, is_disk_full, process: Some(process) } = self.host(node) else { return false };
        process.machine.set_info(process.info.clone());
        if mutation == Some(Mutation::AlwaysAccept) {
            process.machine.accept(ha_state::Consent::Stale);
        }

        if let Some(write) = process.machine.next_write() {
            let result = store(&mut disk.stored, &write, *is_disk_full, mutation);
            process.machine.finish_write(write, result);
            return true;
        }

        let is_holder = process.machine.standing() == Standing::Holder;
        process.published = is_holder.then(|| process.machine.state().clone());
        process.machine.advance();

        if let Some(frame) = can_send.then(|| process.machine.frames().pop_front()).flatten() {
            self.broadcast(&GroupEvent::Message { from: node, bytes: frame.into() });
            return true;
        }
        process.events.pop_front().map(|event| process.machine.handle(event)).is_some()
    }

    /// Runs all nodes until nothing happens.
    pub fn settle(&mut self) {
        self.view.clone().into_iter().for_each(|node| self.join(node));
        while self.running().into_iter().filter(|node| self.step(*node)).count() > 0 {}
    }
}

fn store(
    stored: &mut StoredState,
    write: &Write,
    is_full: bool,
    mutation: Option<Mutation>,
) -> Result<(), String> {
    match write.clone() {
        Write::Header(_) if mutation == Some(Mutation::LoseHeaders) && stored.header.is_from_cluster() => {}
        Write::Header(header) => stored.header = header,
        _ if is_full => return Err("no space left".into()),
        Write::Append(..) if mutation == Some(Mutation::LoseAppends) => {}
        Write::Append(_, state) | Write::Replace(state) => stored.state = (*state).clone(),
        Write::Unmerged(state) => stored.unmerged = state.as_deref().cloned(),
    }
    Ok(())
}
