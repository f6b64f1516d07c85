//! Who continues after which failure.

use base::NodeId;
use ha_state::{CommitError, Consent, Header, Key, NotCurrent, Standing, State, Transaction, Version};
use serde_json::json;

use crate::cluster::{Cluster, Disk};

const N1: NodeId = NodeId(1);
const N2: NodeId = NodeId(2);
const N3: NodeId = NodeId(3);

fn put(name: &str) -> Transaction {
    Transaction::default().put(Key::new("s", name), json!(name))
}

fn waiting_for(names: &str) -> Option<Standing> {
    Some(Standing::Waiting(NotCurrent::MayBeStale(names.into())))
}

impl Cluster {
    fn started(nodes: u32) -> Cluster {
        let mut cluster = Cluster::new(nodes, None);
        cluster.run_only(&[N1, N2, N3][..nodes as usize]);
        cluster
    }

    /// Crashes all other nodes, and boots these.
    fn run_only(&mut self, nodes: &[NodeId]) {
        self.running().into_iter().filter(|node| !nodes.contains(node)).for_each(|node| self.crash(node));
        nodes.iter().for_each(|node| self.boot(*node));
        self.form_view(&self.running());
        self.settle();
    }

    fn commit(&mut self, node: NodeId, transaction: Transaction) -> Result<Version, CommitError> {
        let id = self.process(node).unwrap().machine.submit(transaction);
        self.settle();

        let machine = &mut self.process(node).unwrap().machine;
        machine.take_results().pop().map_or_else(|| Err(machine.cancel(id)), |(_, result)| result)
    }

    fn serves(&mut self, node: NodeId, name: &str) -> bool {
        self.process(node).unwrap().published.as_ref().is_some_and(|state| state.get("s", name).is_some())
    }
}

#[test]
fn node_that_missed_a_change_waits_for_its_peer_or_an_operator() {
    let mut cluster = Cluster::started(2);
    cluster.run_only(&[N1]);
    let lost = cluster.commit(N1, put("a")).unwrap();
    cluster.run_only(&[N2]);
    assert_eq!(cluster.standing(N2), waiting_for("n1"));

    cluster.process(N2).unwrap().machine.accept(Consent::Stale);
    cluster.settle();
    assert!(cluster.commit(N2, put("b")).unwrap() > lost);

    cluster.run_only(&[]);
    cluster.run_only(&[N1, N2]);
    assert!(cluster.serves(N1, "b") && !cluster.serves(N1, "a"), "the accepted state wins");
}

#[test]
fn last_member_continues_alone_and_so_does_either_node_after_a_power_failure() {
    for (last, first) in [(&[N1][..], N1), (&[N1, N2], N1), (&[N1, N2], N2)] {
        let mut cluster = Cluster::started(2);
        cluster.run_only(last);
        cluster.commit(N1, put("a")).unwrap();

        for _ in 0..2 {
            cluster.run_only(&[]);
            cluster.run_only(&[first]);
            assert!(cluster.serves(first, "a"), "{last:?} {first:?}");
        }
    }
}

#[test]
fn any_two_of_three_nodes_continue() {
    for pair in [[N1, N2], [N1, N3], [N2, N3]] {
        let mut cluster = Cluster::started(3);
        cluster.run_only(&[N1, N2]);
        cluster.commit(N1, put("a")).unwrap();
        [N2, N1].into_iter().for_each(|node| cluster.shut_down(node));

        cluster.run_only(&pair);
        assert!(pair.iter().all(|node| cluster.serves(*node, "a")), "{pair:?}");
    }
}

#[test]
fn restored_or_reinstalled_node_waits_although_its_files_name_no_other_node() {
    for is_reinstalled in [false, true] {
        let mut cluster = Cluster::started(2);
        cluster.run_only(&[N2]);
        let backup = if is_reinstalled { Disk::default() } else { cluster.host(N2).disk.clone() };
        cluster.run_only(&[N1, N2]);
        cluster.run_only(&[N1]);
        cluster.commit(N1, put("a")).unwrap();
        cluster.host(N2).disk = backup;

        for _ in 0..2 {
            cluster.run_only(&[]);
            cluster.run_only(&[N2]);
            assert!(matches!(cluster.standing(N2), Some(Standing::Waiting(NotCurrent::MayBeStale(_)))));
        }

        cluster.run_only(&[N1, N2]);

        // Nothing shows that the views of a node without a state were all on its new disk.
        if is_reinstalled {
            assert_eq!(cluster.standing(N1), waiting_for("n2"));
            cluster.process(N2).unwrap().machine.accept(Consent::Stale);
            cluster.settle();
        }
        assert!(cluster.serves(N2, "a"), "{is_reinstalled}: {:?}", cluster.standing(N2));
    }
}

#[test]
fn joining_host_adds_only_entries_that_the_cluster_never_had() {
    let own =
        |names: &[&str]| names.iter().fold(State::default(), |state, name| state.with(&put(name)).unwrap());
    let mut cluster = Cluster::new(2, None);
    cluster.host(N1).disk.stored.state = own(&["founder", "revoked"]);
    cluster.run_only(&[N1]);
    cluster.commit(N1, Transaction::default().delete(Key::new("s", "revoked"))).unwrap();

    cluster.host(N2).disk.stored.state = own(&["new", "revoked", "other"]);
    cluster.run_only(&[N1, N2]);
    for node in [N1, N2] {
        assert!(
            cluster.serves(node, "founder")
                && cluster.serves(node, "new")
                && !cluster.serves(node, "revoked")
        );
    }
}

#[test]
fn upgraded_cluster_activates_the_state_once_all_nodes_have_met() {
    let mut cluster = Cluster::new(2, None);
    cluster.hosts.values_mut().for_each(|host| host.disk.stored.header = Header::upgraded());
    cluster.run_only(&[N1]);
    assert_eq!(cluster.standing(N1), Some(Standing::Inactive));
    assert_eq!(cluster.commit(N1, put("a")), Err(CommitError::NodesTooOld));

    cluster.run_only(&[N1, N2]);
    cluster.commit(N2, put("a")).unwrap();
    assert!(cluster.serves(N1, "a"));
}

#[test]
fn full_disk_refuses_changes_but_not_logins_or_joins() {
    let mut cluster = Cluster::started(2);
    cluster.host(N2).is_disk_full = true;
    assert!(matches!(cluster.commit(N1, put("a")), Err(CommitError::UnknownOutcome(_))));
    assert_eq!(cluster.commit(N1, put("b")), Err(CommitError::Storage("n2: no space left".into())));

    cluster.run_only(&[N2]);
    cluster.run_only(&[N1, N2]);
    assert!(cluster.serves(N1, "a") && cluster.serves(N2, "a") && !cluster.serves(N1, "b"));
}

#[test]
fn ten_thousand_entries_reach_a_returning_node() {
    let mut cluster = Cluster::started(2);
    cluster.run_only(&[N1]);
    let puts = (0..10_000).map(|number| (Key::new("s", number.to_string()), json!(number))).collect();
    cluster.commit(N1, Transaction { puts, ..Transaction::default() }).unwrap();

    cluster.run_only(&[N1, N2]);
    assert!(cluster.serves(N2, "9999"));
}
