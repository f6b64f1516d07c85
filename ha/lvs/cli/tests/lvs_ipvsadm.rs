//! Tests of ipvsadm against a mock daemon. `interop::lvs` compares its output, call by call, with that of the stock ipvsadm.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, clippy::unwrap_used)]

use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};

use base::Root;
use lvs_cli::ipvsadm::{self, CommandLineError, IpvsadmAction, NameResolver, read, rules};
use lvs_core::model::api::{CHANGES_MAX, ServerView, ServiceView, TableChange, TableChangeError, TableView};
use lvs_core::model::*;
use lvs_engine::api::op;
use proptest::prelude::*;
use runtime::control::{self, ControlHandler, Failure, Operation, PeerCredentials};
use serde_json::{Value, json};
use tool::Terminal;

/// A mock daemon with a fixed table and fixed connections. It has no service with firewall mark 9.
#[derive(Default)]
struct MockDaemon {
    table: TableView,
    connections: Vec<Connection>,
    received: Mutex<Vec<Vec<TableChange>>>,
}

impl ControlHandler for MockDaemon {
    fn handle(
        &self,
        _: PeerCredentials,
        op: &str,
        body: Value,
        progress: &mut dyn FnMut(Value),
    ) -> Result<Value, Failure> {
        if op == op::Connections::NAME {
            for c in self.connections.iter() {
                progress(json!([c]));
            }
            return Ok(Value::Null);
        } else if op == op::Table::NAME {
            return Ok(json!(self.table));
        }

        let changes: Vec<TableChange> = serde_json::from_value(body).unwrap();
        let result_of = |change: &TableChange| {
            (*change == TableChange::DeleteService(mark(9))).then_some(TableChangeError::NoService)
        };
        let results: Vec<_> = changes.iter().map(result_of).collect();

        self.received.lock().unwrap().push(changes);
        Ok(json!(results))
    }
}

type CommandFn = fn(&[String], &mut Terminal<'_>) -> i32;

fn run_command(
    daemon: &Arc<MockDaemon>,
    command: CommandFn,
    line: &str,
    input: &str,
) -> (i32, String, String) {
    let directory = tempfile::tempdir().unwrap();
    let root = Root::new(directory.path());
    let socket = root.join(control::SOCKET);
    std::fs::create_dir_all(socket.parent().unwrap()).unwrap();

    let _daemon = control::ControlServer::bind(&socket, daemon.clone()).unwrap();
    let args: Vec<String> =
        ["ipvsadm"].into_iter().chain(line.split_whitespace()).map(str::to_owned).collect();
    Terminal::capture(&root, input, |t| command(&args, t))
}

fn mark(mark: u32) -> ServiceKey {
    ServiceKey::Mark { mark, family: Family::Inet }
}

fn parse_line(line: &str) -> Result<IpvsadmAction, CommandLineError> {
    read(&line.split(' ').collect::<Vec<_>>(), &NameResolver::numeric())
}

fn take_batch_sizes(daemon: &MockDaemon) -> Vec<usize> {
    daemon.received.lock().unwrap().drain(..).map(|batch| batch.len()).collect()
}

#[test]
fn restore_is_batched_and_continues_after_a_rejected_rule() {
    let daemon = Arc::new(MockDaemon::default());
    let many: String = (10..CHANGES_MAX + 15).map(|n| format!("ipvsadm -A -f {n} # one more\n\n")).collect();
    assert_eq!(run_command(&daemon, ipvsadm::run, "-R", &many), (0, String::new(), String::new()));
    assert_eq!(take_batch_sizes(&daemon), [CHANGES_MAX, 5]);

    let output = run_command(&daemon, ipvsadm::run, "-R", "-D -f 9\n-A -f 1 --no\n-A -f 2");
    assert_eq!(output, (0, String::new(), "No such service\n--no: unknown option\n".into()));
    assert_eq!(run_command(&daemon, ipvsadm::run, "-R", "-A -f 1\n-D -f 9\n").0, 255);
    assert_eq!(take_batch_sizes(&daemon), [1, 1, 2]);
}

#[test]
fn invalid_line_aborts_restore_after_applying_earlier_lines() {
    let daemon = Arc::new(MockDaemon::default());
    let output = run_command(&daemon, ipvsadm::run_restore, "", "# saved\n-A -f 1\n-A -f 0\n-A -f 2\n");
    assert_eq!(output, (2, String::new(), "invalid fwmark value `0' specified\n".into()));

    let applied = [TableChange::Clear, TableChange::AddService(Service::new(mark(1), Scheduler::Wlc))];
    assert_eq!(*daemon.received.lock().unwrap(), [applied]);
    assert_eq!(
        run_command(&daemon, ipvsadm::run, "-R", &"x".repeat(5000)).2,
        "input line exceeds 4096 bytes\n"
    );
    assert_eq!(run_command(&daemon, ipvsadm::run_restore, "rules.txt", "").0, 1);
    assert_eq!(take_batch_sizes(&daemon), [2]);
}

#[test]
fn only_help_works_without_a_daemon() {
    let run_without_daemon = |line: &str| {
        Terminal::capture(&Root::new("/nonexistent"), "", |t| {
            ipvsadm::run(&["ipvsadm".into(), line.into()], t)
        })
    };

    for line in ["-L", "-C", "-Lc"] {
        let (code, out, err) = run_without_daemon(line);
        assert_eq!((code, out.as_str()), (2, ""));
        assert!(err.starts_with("Can't initialize ipvs: cannot connect to the node daemon"), "{err}");
    }

    assert!(run_without_daemon("--help").1.starts_with("Usage:"));
}

fn daemon_with_traffic() -> Arc<MockDaemon> {
    let address: SocketAddr = "10.0.0.1:80".parse().unwrap();
    let local: SocketAddr = "10.1.0.9:2000".parse().unwrap();
    let key = ServiceKey::Port { protocol: Protocol::Tcp, address };
    let server = Server::new("10.1.0.1:81".parse().unwrap(), ForwardMethod::FullNat, 1);

    let counters = Counters {
        connections: 99_999_999,
        in_packets: 100_000_000,
        out_packets: 99_999_999_999,
        in_bytes: 100_000_000_000,
        out_bytes: 100_000_000_000_000,
    };

    let servers =
        vec![ServerView { server, active: 1, inactive: 0, templates: 0, counters, rates: counters }];
    let service = Service { local_addresses: vec![local.ip()], ..Service::new(key, Scheduler::Rr) };

    let connection = Connection {
        service: key,
        tuple: Tuple {
            protocol: Protocol::Tcp,
            source: "10.2.0.1:1000".parse().unwrap(),
            destination: address,
        },
        server: server.address,
        forward: server.forward,
        local: Some(local),
        state: FlowState::Established,
        expires_ms: 899_999,
        is_template: false,
        is_adopted: false,
    };

    let services = vec![ServiceView { service, counters, rates: counters, servers }];
    let table = TableView { services, ..TableView::default() };
    Arc::new(MockDaemon { table, connections: vec![connection; 2], ..MockDaemon::default() })
}

#[test]
fn large_numbers_use_unit_suffixes_unless_exact() {
    let daemon = daemon_with_traffic();
    let last = |line| run_command(&daemon, ipvsadm::run, line, "").1.lines().last().unwrap().to_owned();
    assert_eq!(
        last("-Ln --stats"),
        "  -> 10.1.0.1:81                  99999999  100000K   99999M     100G     100T"
    );
    assert_eq!(
        last("-Ln --rate"),
        "  -> 10.1.0.1:81                  99999999 100000000 99999999999     100G     100T"
    );
    assert!(
        last("-Ln --stats --exact").ends_with(" 99999999 100000000 99999999999 100000000000 100000000000000")
    );
    assert_eq!(last("-Lnc"), "TCP 14:59  ESTABLISHED 10.2.0.1:1000      10.0.0.1:80        10.1.0.1:81");
    assert_eq!(last("-G").split_whitespace().collect::<Vec<_>>(), ["10.1.0.9", "-", "2"]);
}

#[test]
fn listings_support_json_output() {
    let daemon = daemon_with_traffic();
    let json =
        |daemon, line| serde_json::from_str::<Value>(&run_command(daemon, ipvsadm::run, line, "").1).unwrap();
    assert_eq!(json(&daemon, "-L --json"), json!(daemon.table.services));
    assert_eq!(json(&daemon, "-Lc --json"), json!(daemon.connections));
    assert_eq!(json(&daemon, "-L --timeout --json")["udp"], 300);
    assert_eq!(json(&daemon, "-G --json")[0]["connections"], 2);
    assert_eq!(json(&Arc::default(), "-Lc --json"), json!([]));
}

#[test]
fn unsupported_features_are_rejected_by_name() {
    for (line, word) in
        [("-A --sctp-service 10.0.0.1:80", "SCTP"), ("-A -u 10.0.0.1:5060 -p --pe sip", "sip")]
    {
        assert!(
            matches!(parse_line(line), Err(CommandLineError::Refused(text)) if text.contains(word)),
            "{line}"
        );
    }

    let expected = "You need to supply the 'laddr' option for the 'add-laddr' command";
    assert_eq!(parse_line("-P -f 1"), Err(CommandLineError::InvalidUsage(expected.into())));
}

fn ip(family: Family, bits: u128) -> IpAddr {
    if family == Family::Inet { (bits as u32).to_be_bytes().into() } else { bits.to_be_bytes().into() }
}

fn family() -> impl Strategy<Value = Family> {
    proptest::sample::select(&[Family::Inet, Family::Inet6])
}

fn service() -> impl Strategy<Value = Service> {
    let key = (family(), any::<u128>(), prop_oneof![Just(0), any::<u16>()], 1..=u32::MAX, 0..3);
    let persistence = proptest::option::of((1..=2_678_400_u32, 1..=128_u8));
    (key, 0..13_usize, any::<[bool; 4]>(), persistence, proptest::collection::vec(any::<u128>(), 0..3))
        .prop_map(
            |(
                (family, bits, port, mark, kind),
                scheduler,
                [fallback, hashes_port, third, ops],
                persistence,
                locals,
            )| {
                let address = SocketAddr::new(ip(family, bits), port);
                let by_port = |protocol| ServiceKey::Port { protocol, address };
                let key = [by_port(Protocol::Tcp), by_port(Protocol::Udp), ServiceKey::Mark { mark, family }]
                    [kind as usize];
                let persistence = persistence.or((port == 0).then_some((1, 24)));

                Service {
                    key,
                    scheduler: Scheduler::ALL[scheduler].0,
                    flags: SchedulerFlags { fallback, port: hashes_port, third },
                    persistence: persistence
                        .map(|(timeout_s, bits)| Persistence { timeout_s, mask: family.mask(bits) }),
                    one_packet: ops && kind > 0,
                    local_addresses: locals.into_iter().map(|bits| ip(family, bits)).collect(),
                }
            },
        )
}

fn server(key: ServiceKey) -> impl Strategy<Value = Server> {
    let checksums =
        proptest::sample::select(&[TunnelChecksum::None, TunnelChecksum::Outer, TunnelChecksum::Remote]);
    let forward = prop_oneof![
        proptest::sample::select(&[
            ForwardMethod::Nat,
            ForwardMethod::Route,
            ForwardMethod::FullNat,
            ForwardMethod::Tunnel(Tunnel::Ipip)
        ]),
        any::<bool>().prop_map(|checksum| ForwardMethod::Tunnel(Tunnel::Gre { checksum })),
        (1..=u16::MAX, checksums)
            .prop_map(|(port, checksum)| ForwardMethod::Tunnel(Tunnel::Gue { port, checksum })),
    ];

    let count = || prop_oneof![Just(0), 0..=WEIGHT_MAX];
    (forward, family(), any::<(u128, u16)>(), count(), count(), count()).prop_map(
        move |(forward, other, (bits, port), weight, upper, lower)| {
            let family = if matches!(forward, ForwardMethod::Tunnel(_)) { other } else { key.family() };
            let has_own_port = forward.translates() || matches!(key, ServiceKey::Mark { .. });
            let address = SocketAddr::new(ip(family, bits), if has_own_port { port } else { key.port() });
            Server { address, forward, weight, upper, lower }
        },
    )
}

proptest! {
    #[test]
    fn any_service_round_trips_through_save_and_restore(
        (service, servers) in service().prop_flat_map(|s| (Just(s.clone()), proptest::collection::vec(server(s.key), 0..6)))
    ) {
        let mut changes = vec![TableChange::AddService(Service { local_addresses: Vec::new(), ..service.clone() })];
        changes.extend(service.local_addresses.iter().map(|ip| TableChange::AddLocalAddress(service.key, *ip)));
        changes.extend(servers.iter().map(|server| TableChange::AddServer(service.key, *server)));
        let restored: Vec<_> = rules(&service, &servers, &NameResolver::numeric()).lines().map(parse_line).collect();
        prop_assert_eq!(restored, changes.into_iter().map(|change| Ok(IpvsadmAction::Change(change))).collect::<Vec<_>>());
    }
}
