//! Tests what the nodes of a cluster share: users, sessions and the CA.

use std::net::SocketAddr;

use rustls::pki_types::CertificateDer;
use serde_json::json;
use testkit::ports::reserve_port;
use testkit::wait::{wait_for, wait_for_value};

use crate::browser::{Browser, PASSWORD};
use crate::mock_state::Mode;
use crate::rig::TestHost;
use crate::tls_client::handshake;

const NODES: [&str; 2] = ["127.0.20.1", "127.0.20.2"];
const FLOATING: [&str; 2] = ["127.0.20.50", "127.0.20.51"];
const COOKIE_HOST: &str = "localhost:8443";

pub struct Cluster {
    pub hosts: [TestHost; 2],
    peers_port: u16,
}

impl Cluster {
    /// Two hosts with one replicated state, and no users.
    pub fn new() -> Cluster {
        let first = TestHost::without_users();
        let second = first.peer();
        Cluster { hosts: [first, second], peers_port: reserve_port() }
    }

    pub fn configure(&self, index: usize, floating: &[&str], key: u8) {
        let service = |address| format!("<service name='s{address}'><ip address='{address}/8'/></service>");
        let services: String = floating.iter().map(service).collect();
        let [one, two] = NODES;
        let conf = format!(
            "<cluster name='c' config_version='1'><clusternodes><clusternode name='{one}' nodeid='1'/>\
             <clusternode name='{two}' nodeid='2'/></clusternodes><rm>{services}</rm></cluster>"
        );

        let directory = &self.hosts[index].directory;
        directory.write_file("/etc/cluster/nodename", NODES[index]);
        directory.write_file("/etc/cluster/key", [key; 32]);
        directory.write_file("/etc/cluster/cluster.conf", conf);
    }

    /// Starts or restarts a node, and waits until it listens for its peer if it has one.
    pub fn start(&mut self, index: usize, address: &str) -> Browser {
        let peers = SocketAddr::new(NODES[index].parse().unwrap(), self.peers_port);
        self.stop(index);

        let browser = self.hosts[index].try_serve(address, Some(peers)).unwrap();
        if self.hosts[index].directory.path("/etc/cluster/key").exists() {
            wait_for("the peer port", || std::net::TcpStream::connect(peers).is_ok());
        }
        browser.with("Host", COOKIE_HOST)
    }

    fn stop(&mut self, index: usize) {
        self.hosts[index].server = None;
        let peers = (NODES[index], self.peers_port);
        wait_for("the peer port to close", || std::net::TcpStream::connect(peers).is_err());
    }

    pub fn set_mode(&self, index: usize, mode: Mode) {
        self.hosts[index].node.state.set_mode(mode);
    }

    fn authority(&self, index: usize) -> String {
        self.hosts[index].server.as_ref().unwrap().handle().authority().unwrap().pem
    }

    /// Starts two nodes with plain HTTP. They have the users root, ann and bob.
    fn with_users() -> (Cluster, [Browser; 2]) {
        let mut cluster = Cluster::new();
        for line in ["passwd root --superuser --stdin", "passwd ann --stdin", "passwd bob --stdin"] {
            assert_eq!(cluster.hosts[0].web(line, PASSWORD).0, 0);
        }

        let browsers = [0, 1].map(|index| {
            cluster.configure(index, &[], 1);
            cluster.start(index, "0")
        });
        (cluster, browsers)
    }
}

/// The same browser, after its address has moved to the server of `node`.
pub fn moved(browser: &Browser, node: &Browser) -> Browser {
    let mut moved = browser.clone();
    moved.address = node.address;
    moved
}

pub fn login_status(node: &Browser, user: &str) -> u16 {
    node.post("session", &json!({ "user": user, "password": PASSWORD })).status
}

#[test]
fn login_survives_restart_and_failover_and_logout_reaches_the_peer() {
    let (mut cluster, [one, two]) = Cluster::with_users();
    let [kept, ended] = [(); 2].map(|()| one.login("bob"));
    assert_eq!(moved(&ended, &two).send("DELETE /api/v1/session", "").json(), json!({ "pending_nodes": [] }));
    assert_eq!(ended.get("session").status, 401);

    let two = cluster.start(1, "0");
    let on_two = moved(&kept, &two);
    assert_eq!([on_two.get("session").status, moved(&ended, &two).get("session").status], [200, 401]);

    cluster.stop(0);
    assert_eq!(on_two.get("session").json()["user"], "bob");

    assert_eq!(on_two.send("DELETE /api/v1/session", "").status, 200);

    let one = cluster.start(0, "0");
    assert_eq!(moved(&kept, &one).get("session").status, 401);
}

#[test]
fn requests_commit_nothing() {
    let (cluster, [one, _]) = Cluster::with_users();
    let bob = one.login("bob");
    let sessions = || cluster.hosts[0].node.state.section("web-sessions");

    let before = sessions();
    assert!((0..20).all(|_| bob.get("session").status == 200));
    assert_eq!((before.len(), sessions()), (1, before));
}

#[test]
fn isolated_node_admits_nobody_and_says_why() {
    let (cluster, [one, two]) = Cluster::with_users();
    let [bob, root] = ["bob", "root"].map(|user| moved(&one.login(user), &two));
    cluster.set_mode(1, Mode::Isolated);
    assert_eq!(cluster.hosts[0].web("remove bob", "").0, 0);
    assert_eq!(cluster.hosts[0].web("passwd ann --stdin", "another password").0, 0);

    // Refused attempts do not count as guesses.
    assert!((0..10).all(|_| login_status(&two, "bob") == 503));
    assert_eq!([bob.get("overview").status, root.get("overview").status], [503, 503]);
    let login_page = two.get("session");
    assert!(login_page.status == 503 && login_page.body.contains("quorate"), "{login_page:?}");

    // The logout cannot reach the other node, so it must not succeed.
    assert_eq!(root.send("DELETE /api/v1/session", "").status, 503);
    for line in ["passwd bob --stdin", "passwd new --stdin --cluster", "remove ann"] {
        let (code, _, stderr) = cluster.hosts[1].web(line, PASSWORD);
        assert!(code == 1 && stderr.contains("quorate"), "{line}: {stderr}");
    }

    cluster.set_mode(1, Mode::Current);
    assert_eq!(["root", "bob", "ann"].map(|user| login_status(&two, user)), [200, 401, 401]);
    assert_eq!([bob.get("session").status, root.get("session").status], [401, 200]);
}

#[test]
fn login_works_on_a_full_disk_and_is_shared_later() {
    let (cluster, [one, two]) = Cluster::with_users();
    cluster.set_mode(0, Mode::DiskFull);
    let bob = one.login("bob");
    assert_eq!([bob.get("session").status, moved(&bob, &two).get("session").status], [200, 401]);

    let (code, _, stderr) = cluster.hosts[0].web("remove bob", "");
    assert!(code == 1 && stderr.contains("No space left"), "{stderr}");

    cluster.set_mode(0, Mode::Current);
    wait_for("the login on the other node", || moved(&bob, &two).get("session").status == 200);
}

#[test]
fn root_can_create_a_user_to_look_at_an_isolated_node() {
    let (cluster, [one, two]) = Cluster::with_users();
    cluster.set_mode(1, Mode::Isolated);
    for (index, line) in
        [(1, "passwd rescue --stdin"), (1, "passwd eve --stdin"), (0, "passwd eve --stdin --view-only")]
    {
        assert_eq!(cluster.hosts[index].web(line, PASSWORD).0, 0);
    }

    let rescue = two.login("rescue");
    assert_eq!(rescue.get("overview").status, 200);
    assert!(rescue.post("plan", &json!({ "kind": "drill" })).body.contains("accepts no changes"));
    assert_eq!(login_status(&one, "rescue"), 401);

    cluster.set_mode(1, Mode::Current);
    wait_for("the login on the other node", || moved(&rescue, &one).get("session").status == 200);
    assert_eq!(two.login("eve").get("session").json()["view_only"], true, "the cluster's user must remain");
}

#[test]
fn superuser_manages_users_on_all_nodes() {
    let (_cluster, [one, two]) = Cluster::with_users();
    let root = one.login("root");
    let eve = json!({ "name": "eve", "password": PASSWORD, "role": "view-only" });
    assert_eq!(root.post("users", &eve).json(), json!({ "pending_nodes": [] }));

    let viewer = two.login("eve");
    for (browser, request, body, status) in [
        (&root, "POST /api/v1/users", eve.clone(), 409),
        (&root, "POST /api/v1/users", json!({ "name": "a b", "password": PASSWORD, "role": "admin" }), 400),
        (&root, "PATCH /api/v1/users/eve", json!({ "password": "short" }), 400),
        (&root, "PATCH /api/v1/users/eve", json!({}), 400),
        (&root, "PATCH /api/v1/users/nobody", json!({ "role": "admin" }), 404),
        (&root, "PATCH /api/v1/users/root", json!({ "role": "admin" }), 409),
        (&root, "DELETE /api/v1/users/root", json!({}), 409),
        (&viewer, "GET /api/v1/users", json!({}), 403),
        (&viewer, "POST /api/v1/users", eve, 403),
        (&viewer, "PATCH /api/v1/users/bob", json!({ "role": "superuser" }), 403),
        (&viewer, "DELETE /api/v1/users/bob", json!({}), 403),
        (
            &viewer,
            "POST /api/v1/session/password",
            json!({ "current_password": "wrong", "password": PASSWORD }),
            403,
        ),
    ] {
        assert_eq!(browser.send(request, &body.to_string()).status, status, "{request} {body}");
    }

    let changed =
        viewer.post("session/password", &json!({ "current_password": PASSWORD, "password": "a new one" }));
    let renewed = viewer.with("Cookie", changed.header("set-cookie").split(';').next().unwrap());
    assert_eq!([&viewer, &renewed].map(|browser| moved(browser, &one).get("session").status), [401, 200]);

    assert_eq!(root.send("PATCH /api/v1/users/eve", r#"{"role":"admin"}"#).status, 200);
    assert_eq!(renewed.get("session").status, 401);
    assert_eq!(root.send("DELETE /api/v1/users/ann", "").status, 200);

    let users = moved(&root, &two).get("users").json()["users"].take();
    let users =
        Vec::from_iter(users.as_array().unwrap().iter().map(|user| json!([user["name"], user["role"]])));
    assert_eq!(json!(users), json!([["bob", "admin"], ["eve", "admin"], ["root", "superuser"]]));
}

fn chain_at(node: &Browser, address: &str, trusted: &str) -> Option<Vec<CertificateDer<'static>>> {
    handshake(SocketAddr::new(address.parse().unwrap(), node.address.port()), address, trusted)
}

#[test]
fn one_authority_covers_later_floating_addresses_a_new_key_and_a_reinstalled_node() {
    let mut cluster = Cluster::new();
    cluster.hosts[1] = TestHost::without_users();
    let mut nodes = [0, 1].map(|index| cluster.start(index, "0.0.0.0:0"));
    let standalone = [0, 1].map(|index| cluster.authority(index));
    let wait_for_equal_chains = |nodes: &[Browser; 2], address, trusted: &str| {
        wait_for_value("equal chains", || {
            chain_at(&nodes[0], address, trusted)
                .filter(|one| Some(one) == chain_at(&nodes[1], address, trusted).as_ref())
        })
    };

    for index in [0, 1] {
        cluster.configure(index, &FLOATING[..1], 1);
    }
    cluster.hosts[1].node.state.join(&cluster.hosts[0].node.state);
    wait_for_equal_chains(&nodes, FLOATING[0], &standalone[0]);
    wait_for_value("the other node's address", || chain_at(&nodes[1], NODES[1], &standalone[0]));
    let first = wait_for_equal_chains(&nodes, FLOATING[0], &standalone[1]);

    for index in [0, 1] {
        cluster.configure(index, &FLOATING, 2);
    }
    wait_for_equal_chains(&nodes, FLOATING[1], &standalone[0]);
    nodes[0] = cluster.start(0, "0.0.0.0:0");
    assert_eq!(wait_for_equal_chains(&nodes, FLOATING[0], &standalone[0]), first);

    cluster.stop(0);
    cluster.hosts[0] = cluster.hosts[1].peer();
    cluster.configure(0, &FLOATING, 2);
    nodes[0] = cluster.start(0, "0.0.0.0:0");
    wait_for_equal_chains(&nodes, FLOATING[0], &standalone[0]);
    wait_for_value("the node's own certificate", || chain_at(&nodes[0], NODES[0], &standalone[0]));

    let replace =
        |index: usize| cluster.hosts[index].server.as_ref().unwrap().handle().replace_authority("root");
    let before = cluster.authority(1);
    cluster.set_mode(1, Mode::Isolated);
    assert!(replace(1).is_err());
    assert_eq!(cluster.authority(1), before);

    cluster.set_mode(1, Mode::Current);
    replace(0).unwrap();
    wait_for_equal_chains(&nodes, FLOATING[0], &cluster.authority(1));
    assert!(standalone.iter().all(|old| chain_at(&nodes[1], FLOATING[0], old).is_none()));
}

#[test]
fn upgraded_node_keeps_its_pinned_certificate_except_at_floating_addresses() {
    let mut cluster = Cluster::new();
    let pinned = rcgen::generate_simple_self_signed([NODES[0].to_owned()]).unwrap();
    let file = pinned.cert.pem() + &pinned.signing_key.serialize_pem();
    let path = cluster.hosts[0].directory.write_file("/var/lib/plinth/web/certificate.pem", file);
    let [one, _] = [0, 1].map(|index| {
        cluster.configure(index, &FLOATING[..1], 1);
        cluster.start(index, "0.0.0.0:0")
    });
    assert_eq!(chain_at(&one, NODES[0], &pinned.cert.pem()).unwrap(), [pinned.cert.der().clone()]);

    let pinned_pem = pinned.cert.pem();
    let trusted = wait_for_value("the pinned certificate", || {
        Some(cluster.authority(1)).filter(|pem| pem.contains(&pinned_pem))
    });
    assert!(!trusted.contains("PRIVATE"));
    assert!(chain_at(&one, NODES[0], &trusted).is_some());
    wait_for_value("the floating address's certificate", || chain_at(&one, FLOATING[0], &trusted));

    std::fs::remove_file(path).unwrap();
    cluster.hosts[0].server.as_mut().unwrap().reload_certificate().unwrap();
    wait_for("the CA's certificate", || {
        chain_at(&one, NODES[0], &trusted).is_some_and(|chain| chain.len() > 1)
    });
}

#[test]
fn unrestricted_root_loses_its_key_once_all_nodes_run() {
    let mut parameters = rcgen::CertificateParams::default();
    parameters.distinguished_name = rcgen::DistinguishedName::new();
    parameters.distinguished_name.push(rcgen::DnType::CommonName, "Plinth CA 0.4");
    parameters.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let key = rcgen::KeyPair::generate().unwrap();
    let trusted = parameters.self_signed(&key).unwrap().pem();

    let pem = json!({ "certificates": trusted, "key": key.serialize_pem() });
    let roots = json!([{ "created_s": 1, "name": "Plinth CA 0.4", "pem": pem }]);
    let authority = json!({ "roots": roots, "retired": [], "floating": {} });
    let stored = json!({ "version": 1, "cluster": "c", "authority": authority, "node": null, "self_signed_by_node": {} });

    let mut cluster = Cluster::new();
    for index in [0, 1] {
        cluster.hosts[index].directory.write_file("/var/lib/plinth/web/authority", stored.to_string());
        cluster.configure(index, &FLOATING[..1], 1);
    }

    let secret_line = key.serialize_pem().lines().nth(2).unwrap().to_owned();
    let has_key = |host: &TestHost| {
        let files = std::fs::read_dir(host.directory.path("/var/lib/plinth/web")).unwrap();
        files
            .flatten()
            .any(|file| std::fs::read_to_string(file.path()).is_ok_and(|text| text.contains(&secret_line)))
    };

    let one = cluster.start(0, "0.0.0.0:0");
    let shared = || json!(cluster.hosts[0].node.state.section("web-authority")).to_string();
    wait_for("the shared CA", || shared().contains(&secret_line));
    assert!(has_key(&cluster.hosts[0]), "the other node has not added its names");

    let nodes = [one, cluster.start(1, "0.0.0.0:0")];
    wait_for("the key's removal", || !cluster.hosts.iter().any(has_key));
    assert!(!json!(cluster.hosts[0].node.state.section("web-authority")).to_string().contains(&secret_line));

    for (node, name) in nodes.iter().zip(NODES) {
        wait_for_value("the floating address's certificate", || chain_at(node, FLOATING[0], &trusted));
        wait_for_value("the node's own certificate", || chain_at(node, name, &trusted));
    }
}
