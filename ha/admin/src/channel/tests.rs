//! Tests who gets what from a listener on the loopback address. A script stands in for the helper.

use std::io::Read;
use std::net::{Ipv4Addr, TcpStream};
use std::os::unix::fs::PermissionsExt;

use base::Root;
use ha_cluster::link::ClusterKey;
use ha_engine::cluster::key_file::KeyRequest;
use ha_engine::state::NotCurrent;

use super::client::{ExchangeError, exchange};
use super::credentials::{self, Accepted, Credential, accepted_by_daemon, accepted_by_pcsd};
use super::server::{HANDSHAKES_MAX, RESTRICTED_BYTES_MAX, Server, Service};
use crate::dedication::witness_secret;
use crate::invitations::{self, Role};
use crate::node::NodeRequest;
use crate::protocol::HostRequest;
use crate::{files, known_hosts};

const KEY: [u8; 32] = [1; 32];
const ADMIN_KEY: [u8; 32] = [2; 32];
const CLIENT_KEY: [u8; 32] = [3; 32];
const CONF: &str = r#"<cluster name="san" config_version="1"><quorumd witness="san3"/><clusternodes>
    <clusternode name="san1" nodeid="1"/><clusternode name="san2" nodeid="2"/></clusternodes></cluster>"#;
/// Prints its options, and the size of the request.
const HELPER: &str = "#!/bin/sh\nshift; echo \"$*:$(wc -c)\"\n";

/// A node of the cluster `san`, which also serves the cluster `client`.
struct Node {
    dir: world::TestDir,
    server: Server,
}

impl Node {
    fn start(accepted: fn(&Root) -> Accepted) -> Node {
        let dir = world::TestDir::new();
        dir.write_file("/etc/cluster/cluster.conf", CONF);
        dir.write_file("/etc/cluster/key", KEY);
        dir.write_file("/etc/cluster/keys/client", CLIENT_KEY);
        dir.write_file(files::ADMIN_KEY_PATH, ADMIN_KEY);

        let program = dir.write_file("/helper", HELPER);
        std::fs::set_permissions(&program, PermissionsExt::from_mode(0o755)).unwrap();

        let marker = dir.path("/isolated");
        let check_client_keys =
            Box::new(move || if marker.exists() { Err(NotCurrent::NoQuorum) } else { Ok(()) });
        let service = Service { root: dir.root().clone(), accepted, check_client_keys, program };
        Node { server: Server::start(Some(Ipv4Addr::LOCALHOST.into()), 0, service).unwrap(), dir }
    }

    fn send(&self, credential: Credential, request: &str) -> Result<String, ExchangeError> {
        let port = self.server.address().unwrap().port();
        exchange("127.0.0.1", &Credential { port, ..credential }, request)
    }

    fn refuses(&self, credential: Credential) -> bool {
        matches!(self.send(credential, "x"), Err(ExchangeError::Unauthorized))
    }
}

fn node_credential() -> Credential {
    Credential::node(&ClusterKey::new(KEY), &ADMIN_KEY)
}

fn client_credential() -> Credential {
    Credential::served_cluster("client", &ClusterKey::new(CLIENT_KEY))
}

#[test]
fn helper_is_restricted_for_every_caller_but_a_node() {
    let node = Node::start(accepted_by_daemon);
    let token = invitations::tests::invite(node.dir.root(), "san4", Role::Node, 3600);
    let invited = || Credential::invitation(&token.id(), token.key());

    assert_eq!(node.send(node_credential(), &"x".repeat(1 << 20)).unwrap(), ":1048576");
    assert_eq!(node.send(client_credential(), "x").unwrap(), "--served-cluster client:1");
    assert_eq!(node.send(invited(), "x").unwrap(), format!("--invitation {}:1", token.id()));
    assert!(node.send(client_credential(), &"x".repeat(RESTRICTED_BYTES_MAX + 1)).is_err());

    invitations::revoke(node.dir.root(), "san4").unwrap();
    assert!(node.refuses(invited()));
}

#[test]
fn cluster_key_alone_gives_no_access_to_a_node() {
    let node = Node::start(accepted_by_daemon);
    let key = ClusterKey::new(KEY);

    assert!(node.refuses(Credential::node(&key, &[])));
    assert!(node.refuses(Credential { key: key.clone(), ..node_credential() }));
    assert!(node.refuses(Credential::served_cluster("san", &key)));
    assert!(node.refuses(Credential::anonymous()));
}

#[test]
fn rotation_locks_out_a_former_node_only_at_its_end() {
    let node = Node::start(accepted_by_daemon);
    let new = [9; 32];

    node.dir.write_file("/etc/cluster/key", [&b"PLINTH KEY ROTATION 1\n\x01"[..], &KEY, &new].concat());
    assert!(node.send(node_credential(), "x").is_ok());

    node.dir.write_file("/etc/cluster/key", new);
    assert!(node.refuses(node_credential()));
    assert!(node.send(Credential::node(&ClusterKey::new(new), &ADMIN_KEY), "x").is_ok());
}

#[test]
fn node_never_presents_the_credential_that_its_witness_could_answer_to_a_peer() {
    let node = Node::start(accepted_by_daemon);
    let names = |host| {
        let all = credentials::for_host(node.dir.root(), host).unwrap();
        Vec::from_iter(all.into_iter().map(|credential| credential.name))
    };

    assert_eq!(names("san2"), ["/node"]);
    assert_eq!(names("san3"), ["/dedicated", "san"]);
}

#[test]
fn served_cluster_reaches_only_its_own_key() {
    let dir = world::TestDir::new();
    let is_permitted = |request: NodeRequest| request.perform_for_served(dir.root(), "client").is_some();
    let rotation = |cluster: &str| NodeRequest::RotateKey(KeyRequest { cluster: cluster.into(), step: None });
    let removal = |cluster: &str| NodeRequest::RemoveWitnessKey { cluster: cluster.into(), key: KEY.into() };

    assert!(is_permitted(rotation("client")) && is_permitted(removal("client")));
    for request in [
        rotation("san"),
        removal("san"),
        NodeRequest::AddWitnessKey { cluster: "other".into(), key: KEY.into() },
        NodeRequest::Inspect { names_to_resolve: Vec::new() },
        NodeRequest::Destroy { cluster: None },
        NodeRequest::ListInvitations,
    ] {
        assert!(!is_permitted(request));
    }
}

#[test]
fn idle_connections_are_closed_and_lock_nobody_out() {
    let node = Node::start(accepted_by_daemon);
    let connect = |_| TcpStream::connect(node.server.address().unwrap()).unwrap();
    let mut idle = Vec::from_iter((0..HANDSHAKES_MAX).map(connect));

    assert!(node.send(node_credential(), "x").is_ok());
    assert_eq!(idle[0].read(&mut [0]).unwrap(), 0);
}

#[test]
fn pcsd_runs_requests_only_for_issued_keys() {
    let node = Node::start(accepted_by_pcsd);
    let root = node.dir.root();
    assert!(node.refuses(node_credential()));
    assert!(matches!(node.send(Credential::anonymous(), "x"), Err(ExchangeError::Failed(_))));

    known_hosts::add(root, [("san2".to_owned(), known_hosts::issue(root).unwrap())].into()).unwrap();
    let issued = credentials::for_host(root, "san2").unwrap().pop().unwrap();
    assert_eq!(node.send(issued.clone(), "x").unwrap(), ":1");

    node.dir.write_file("/etc/shadow", "root:$y$other:1::::::\n");
    assert!(node.send(issued.clone(), "x").is_ok());
    node.dir.write_file("/etc/shadow", "hacluster:$y$new:1::::::\n");
    assert!(node.refuses(issued.clone()));

    known_hosts::issue(root).unwrap();
    assert!(node.refuses(issued), "a login with the new password must not restore the old keys");
}

#[test]
fn dedicated_witness_obeys_its_cluster_only_while_it_has_no_other() {
    let node = Node::start(accepted_by_daemon);
    let root = node.dir.root();
    let secret = witness_secret(&ADMIN_KEY, "san3");
    let credential = |secret| Credential::dedicated_witness(&ClusterKey::new(CLIENT_KEY), secret);
    let is_obeyed = || node.send(credential(&secret), "x").is_ok_and(|reply| reply == ":1");

    crate::dedication::set(root, "client", Some(secret)).unwrap();
    assert!(!is_obeyed(), "the host is a node of another cluster");

    std::fs::remove_file(node.dir.path("/etc/cluster/cluster.conf")).unwrap();
    let other = node.dir.write_file("/etc/cluster/keys/other", [7; 32]);
    assert!(!is_obeyed(), "the host serves a second cluster");

    std::fs::remove_file(other).unwrap();
    std::fs::remove_file(node.dir.path("/etc/cluster/key")).unwrap();
    assert!(is_obeyed());

    let of_former_witness = witness_secret(&ADMIN_KEY, "san4");
    assert!(node.refuses(credential(&of_former_witness)));
    assert!(node.send(client_credential(), "x").unwrap().contains("client"), "a storage server has this key");

    crate::dedication::set(root, "client", None).unwrap();
    assert!(!is_obeyed());
}

#[test]
fn node_that_may_have_missed_a_revocation_refuses_only_served_clusters() {
    let node = Node::start(accepted_by_daemon);
    node.dir.write_file("/isolated", "");

    let refusal = node.send(client_credential(), "x").unwrap_err().to_string();
    assert!(refusal.contains("may have missed a change of keys"), "{refusal}");
    assert_eq!(node.send(node_credential(), "x").unwrap(), ":1");
}
