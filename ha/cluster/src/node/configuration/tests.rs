use std::collections::VecDeque;
use std::time::Duration;

use super::*;

/// Simulated nodes with a reliable total order, and disks whose speed the test controls.
struct World {
    nodes: BTreeMap<NodeId, (Configuration, StoredConf)>,
    broadcasts: VecDeque<(NodeId, Vec<u8>)>,
    links: VecDeque<(NodeId, NodeId, Vec<u8>)>,
    jobs: VecDeque<(NodeId, ConfigurationJob)>,
    results: Vec<Result<ConfChange, ConfRejection>>,
    log_lines: Vec<String>,
    /// Each node's objection to the next configuration.
    objections: BTreeMap<NodeId, String>,
    /// If set, disk jobs never complete.
    are_jobs_stalled: bool,
    epoch: u64,
    now: base::Mono,
}

fn text(version: u64, extra: &str) -> String {
    let nodes: String = (1..=3).map(|n| format!("<clusternode name=\"web{n}\" nodeid=\"{n}\"/>")).collect();
    format!(
        "<cluster name=\"mycluster\" config_version=\"{version}\"><clusternodes>{nodes}</clusternodes></cluster><!--{extra}-->"
    )
}

fn ids(all: &[u32]) -> Vec<NodeId> {
    all.iter().map(|&n| NodeId(n)).collect()
}

impl World {
    fn new(texts: [String; 3]) -> World {
        let file = |text| StoredConf { text, record: ConfRecord::default() };
        let mut world = World {
            nodes: BTreeMap::new(),
            broadcasts: VecDeque::new(),
            links: VecDeque::new(),
            jobs: VecDeque::new(),
            results: Vec::new(),
            log_lines: Vec::new(),
            objections: BTreeMap::new(),
            are_jobs_stalled: false,
            epoch: 0,
            now: base::Mono::default() + Duration::from_secs(1),
        };

        for (id, text) in (1..).map(NodeId).zip(texts) {
            world.boot(id, file(text));
        }
        world
    }

    fn boot(&mut self, id: NodeId, file: StoredConf) {
        let conf = ha_conf::parse(&file.text).unwrap();
        self.jobs.retain(|j| j.0 != id);
        self.nodes.insert(id, (Configuration::new(id, &conf, file.clone()), file));
    }

    /// Simulates a power failure on all nodes.
    fn blackout(&mut self) {
        self.broadcasts.clear();
        for (id, (_, file)) in std::mem::take(&mut self.nodes) {
            self.boot(id, file);
        }
    }

    fn node(&mut self, id: u32) -> &mut Configuration {
        &mut self.nodes.get_mut(&NodeId(id)).unwrap().0
    }

    /// Installs a quorate view of `members`, of which `continuing` were in the previous view. All other nodes have no view.
    fn install_view(&mut self, members: &[u32], continuing: &[u32]) {
        self.epoch += 1;
        let epoch = base::Epoch(self.epoch);
        let now = self.now;

        for (id, (node, _)) in &mut self.nodes {
            let view = QuorateView { epoch, members: ids(members), continuing: ids(continuing) };
            node.handle_view(now, members.contains(&id.0).then_some(view));

            if members.contains(&id.0) {
                node.set_group_members(&ids(members));
                for &m in members.iter().filter(|m| **m != id.0) {
                    node.handle_link_up(NodeId(m));
                }
            }
        }

        self.run();
    }

    fn run(&mut self) {
        loop {
            self.execute_outputs();
            if let Some((from, bytes)) = self.broadcasts.pop_front() {
                for (node, _) in self.nodes.values_mut() {
                    node.delivered(self.now, from, &bytes);
                }
            } else if let Some((from, to, bytes)) = self.links.pop_front() {
                self.nodes.get_mut(&to).unwrap().0.handle_peer_message(self.now, from, &bytes);
            } else if let Some((id, job)) = self.jobs.pop_front().filter(|_| !self.are_jobs_stalled) {
                let (node, file) = self.nodes.get_mut(&id).unwrap();
                match job.kind {
                    ConfJobKind::Prepare { record, .. } => {
                        file.record = record.unwrap_or(file.record.clone());
                    }
                    ConfJobKind::Install { text, record } => *file = StoredConf { text, record },
                    ConfJobKind::PersistRecord(record) => file.record = record,
                }

                node.job_done(self.now, job.number, Ok(Addresses::new()));
            } else {
                return;
            }
        }
    }

    fn execute_outputs(&mut self) {
        for (&id, (node, _)) in &mut self.nodes {
            while let Some(output) = node.poll_output() {
                match output {
                    ConfOutput::Broadcast(bytes) => self.broadcasts.push_back((id, bytes)),
                    ConfOutput::Send { to, bytes } => self.links.push_back((id, to, bytes)),
                    ConfOutput::CheckOffer(_) => node.conf_offer_checked(self.objections.get(&id).cloned()),
                    ConfOutput::Job(job) => self.jobs.push_back((id, job)),
                    ConfOutput::Apply { .. } => {}
                    ConfOutput::Reply { result, .. } => self.results.push(result),
                    ConfOutput::Log(line) => self.log_lines.push(format!("{id}: {line}")),
                }
            }
        }
    }

    fn propose(&mut self, id: u32, text: &str) -> Result<ConfChange, ConfRejection> {
        let now = self.now;
        self.node(id).propose(now, text.to_owned());
        self.run();
        self.results.pop().unwrap()
    }

    fn texts(&self) -> Vec<&str> {
        self.nodes.values().map(|(node, _)| node.text()).collect()
    }
}

#[test]
fn config_change_applies_to_all_nodes_or_none() {
    let one = text(1, "");
    let mut world = World::new([one.clone(), one.clone(), one.clone()]);
    world.install_view(&[1, 2, 3], &[]);
    // Longer than the maximum message size.
    let two = text(2, &"x".repeat(600_000));
    assert_eq!(world.propose(2, &two), Ok(ConfChange { from: 1, to: 2, deferred: vec![] }));
    assert_eq!(world.texts(), [&two; 3]);
    assert!(matches!(
        world.propose(3, &two),
        Err(ConfRejection::Text(ha_conf::UpdateError::NotNewer { .. }))
    ));

    world.objections.insert(NodeId(3), "no".into());
    assert_eq!(world.propose(1, &text(3, "")), Err(ConfRejection::Refused("web3: no".into())));
    assert!(world.nodes.values().all(|(_, file)| file.text == two && file.record.prepared.is_none()));
    world.objections.clear();
    assert_eq!(world.propose(1, &text(3, "")).unwrap().to, 3);
}

#[test]
fn only_one_concurrent_config_change_succeeds() {
    let one = text(1, "");
    let mut world = World::new([one.clone(), one.clone(), one]);
    world.install_view(&[1, 2, 3], &[]);

    let now = world.now;
    world.node(2).propose(now, text(2, "from web2"));
    world.node(1).propose(now, text(2, "from web1"));
    world.node(1).propose(now, text(3, "concurrent"));
    world.run();

    let kind = |result: &Result<_, ConfRejection>| match result {
        Ok(_) => "ok",
        Err(ConfRejection::Busy(_)) => "busy",
        Err(_) => "other",
    };

    let mut kinds: Vec<&str> = world.results.iter().map(kind).collect();
    kinds.sort_unstable();
    assert_eq!(kinds, ["busy", "busy", "ok"]);

    let texts = world.texts();
    assert!(texts[0].contains("from web") && texts.iter().all(|t| *t == texts[0]), "{texts:?}");
}

#[test]
fn change_is_aborted_if_a_member_fails_before_voting() {
    let one = text(1, "");
    let mut world = World::new([one.clone(), one.clone(), one.clone()]);
    world.install_view(&[1, 2, 3], &[]);
    world.are_jobs_stalled = true;

    let now = world.now;
    world.node(1).propose(now, text(2, ""));
    world.run();
    world.are_jobs_stalled = false;

    // Node 3's disk stored the proposal in time, but no other node learned of that.
    let prepared = world.nodes[&NodeId(1)].0.record.clone();
    assert!(prepared.prepared.is_some());

    world.install_view(&[1, 2], &[1, 2]);
    let message = world.results.pop().unwrap().unwrap_err().to_string();
    assert_eq!(message, "web3 left before all members had agreed; nothing was changed");

    world.boot(NodeId(3), StoredConf { text: one.clone(), record: prepared });
    world.install_view(&[1, 2, 3], &[1, 2]);
    assert_eq!(world.texts(), [&one; 3]);
    assert!(world.nodes.values().all(|(_, file)| file.record.prepared.is_none()));

    // The aborted version number can be used again, even by node 3.
    assert_eq!(world.propose(3, &text(2, "again")).unwrap().to, 2);
}

#[test]
fn prepared_change_is_committed_after_power_failure() {
    let one = text(1, "");
    let two = text(2, "");
    let mut world = World::new([one.clone(), one.clone(), one.clone()]);
    world.install_view(&[1, 2, 3], &[]);

    let ballot = Ballot { epoch: base::Epoch(world.epoch), number: 1 };
    let prepared = Some(PreparedConf { ballot, version: ConfVersion::of(2, &two), text: two.clone() });

    // Node 1 had installed the new file. While it is still down, the other nodes conclude that it may have committed the change.
    for (id, file) in [(1, &two), (2, &one), (3, &one)] {
        let record =
            ConfRecord { prepared: prepared.clone().filter(|_| id > 1), last_used_epoch: ballot.epoch };
        world.boot(NodeId(id), StoredConf { text: file.clone(), record });
    }

    world.blackout();
    world.install_view(&[2, 3], &[]);
    assert_eq!(world.texts()[1..], [&two; 2]);

    world.install_view(&[1, 2, 3], &[2, 3]);
    assert_eq!(world.texts(), [&two; 3]);
    assert_eq!(world.propose(1, &text(3, "")).unwrap().from, 2);
}

#[test]
fn manually_edited_configs_are_reconciled() {
    let one = text(1, "");
    // While all nodes were stopped, one of them got the new file.
    let mut world = World::new([one.clone(), one.clone(), text(4, "")]);
    world.install_view(&[1, 2, 3], &[]);
    assert_eq!(world.texts(), [&text(4, ""); 3]);

    // If the version is the same but the text differs, the cluster's text wins.
    world.install_view(&[1, 2], &[1, 2]);
    world.boot(NodeId(3), StoredConf { text: text(4, "mine"), record: ConfRecord::default() });
    world.install_view(&[1, 2, 3], &[1, 2]);
    assert_eq!(world.texts(), [&text(4, ""); 3]);
    let has_logged = |world: &World, id: u32| {
        world.log_lines.iter().any(|l| l.starts_with(&format!("{id}: ERROR: cluster.conf on web3")))
    };
    assert!(has_logged(&world, 1) && has_logged(&world, 2) && has_logged(&world, 3), "{:?}", world.log_lines);

    // A newer file is proposed to all members. If any member rejects it, the node that has it is not used.
    world.install_view(&[1, 2], &[1, 2]);
    world.boot(NodeId(3), StoredConf { text: text(9, "mine"), record: ConfRecord::default() });
    world.objections.insert(NodeId(2), "no".into());
    world.install_view(&[1, 2, 3], &[1, 2]);
    assert!(world.node(1).has_conflicting_conf(NodeId(3)) && !world.node(1).has_conflicting_conf(NodeId(2)));
    assert!(world.log_lines.iter().any(|l| l.starts_with("3: this node has cluster.conf version 9")));
    world.objections.clear();
    assert_eq!(world.propose(1, &text(10, "")).unwrap().from, 4);
    assert_eq!(world.texts(), [&text(10, ""); 3]);
    assert!(!world.node(1).has_conflicting_conf(NodeId(3)));
}

#[test]
fn version_used_by_an_absent_node_is_not_reused() {
    let one = text(1, "");
    let three = text(3, "only on web3");
    let mut world = World::new([one.clone(), one.clone(), three.clone()]);

    // The other nodes continued, and know only the version of node 3's change.
    let highest = HighestVersion::from(ConfVersion::of(3, &three));
    world.node(1).highest_version = highest;
    world.node(2).highest_version = highest;
    world.install_view(&[1, 2], &[1, 2]);
    assert!(
        world.log_lines.iter().any(|l| l.contains("absent nodes may have versions up to 3")),
        "{:?}",
        world.log_lines
    );
    assert!(world.node(1).used_version_warning().is_some_and(|message| message.contains("up to 3")));

    let not_newer = |proposed| Err(UpdateError::NotNewer { current: 3, proposed }.into());
    assert_eq!(world.propose(1, &text(3, "another")), not_newer(3));
    assert_eq!(world.propose(1, &text(2, "")), not_newer(2));

    // A node that does not know that the version is taken learns it from a node that does.
    world.node(1).highest_version = HighestVersion::default();
    let message = world.propose(1, &text(3, "another")).unwrap_err();
    assert!(
        matches!(&message, ConfRejection::Refused(reason) if reason.starts_with("web2: Proposed")),
        "{message}"
    );
    assert_eq!(world.texts()[..2], [&one; 2]);

    // When node 3 rejoins, the other nodes adopt its configuration.
    world.node(1).highest_version = highest.merge(ConfVersion::of(4, "lost").into());
    world.node(2).highest_version = world.node(1).highest_version;
    world.install_view(&[1, 2, 3], &[1, 2]);
    assert_eq!(world.texts(), [&three; 3]);
    assert_eq!(world.propose(1, &text(5, "")).unwrap().from, 3);
}

#[test]
fn conflicting_configs_with_one_version_are_both_disallowed() {
    let (a, b, next) = (ConfVersion::of(3, "a"), ConfVersion::of(3, "b"), ConfVersion::of(4, "a"));
    let highest = HighestVersion::from(a);
    assert!(highest.allows(a) && !highest.allows(b) && highest.allows(next));

    let both = highest.merge(b.into());
    assert_eq!(both, HighestVersion::from(b).merge(highest));
    assert_eq!(both.merge(highest), both);
    assert!(!both.allows(a) && !both.allows(b) && both.allows(next));
    assert_eq!(both.merge(next.into()), HighestVersion::from(next));
}

#[test]
fn config_change_timeout_reports_its_cause() {
    let one = text(1, "");
    let mut world = World::new([one.clone(), one.clone(), one]);
    let now = world.now;
    world.node(1).propose(now, text(2, ""));
    world.now = world.node(1).next_deadline();
    let now = world.now;
    world.node(1).tick(now);
    world.run();
    assert_eq!(
        world.results.pop().unwrap().unwrap_err().to_string(),
        "there is no quorum; nothing was changed"
    );

    world.install_view(&[1, 2, 3], &[]);
    world.are_jobs_stalled = true;
    world.node(1).propose(now, text(2, ""));
    world.run();
    world.now = world.node(1).next_deadline();
    let now = world.now;
    world.node(1).tick(now);
    world.run();
    let message = world.results.pop().unwrap().unwrap_err().to_string();
    assert_eq!(message, "web1: web1, web2, web3 did not answer within 20 s");
}
