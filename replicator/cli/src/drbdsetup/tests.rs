//! Runs the complete command against a mock plinthd.

use std::sync::{Arc, Mutex};

use replicator_engine::PersistedConfig;
use replicator_engine::api::{
    self, ConnectionStatus, EventBatch, EventLine, EventsRequest, LastPeerState, PendingCounts,
    ResourceStatus, VolumeCounters, VolumeStatus,
};
use replicator_formats::conf::options::{DiskOptions, NetOptions, ResourceOptions};
use replicator_formats::conf::request::{DeviceAction, OptionChanges, ReplicatorReply, ReplicatorRequest};
use replicator_formats::conf::{HostAddress, MetaDisk, TransportFamily};
use replicator_formats::wire::{ConnectionState, DiskState, ReplicaState, Role};
use runtime::control::{ControlHandler, ControlServer, Failure, Operation, PeerCredentials};
use serde_json::{Value, json};
use tool::Terminal;

use super::command::COMMANDS;

/// A mock daemon that records requests, and gives a fixed reply.
struct MockDaemon {
    requests: Mutex<Vec<ReplicatorRequest>>,
    reply: ReplicatorReply,
    all: Vec<ResourceStatus>,
}

impl ControlHandler for MockDaemon {
    fn handle(
        &self,
        _: PeerCredentials,
        op: &str,
        body: Value,
        _: &mut dyn FnMut(Value),
    ) -> Result<Value, Failure> {
        let event = |text: &str| EventLine {
            at_us: 0,
            resource: text.rsplit(':').next().unwrap_or_default().into(),
            text: text.into(),
            statistics: " more:1".into(),
        };
        Ok(match op {
            api::op::Request::NAME => {
                self.requests.lock().unwrap().push(serde_json::from_value(body).unwrap());
                json!(self.reply)
            }
            api::op::View::NAME => json!(self.all),
            api::op::Configuration::NAME => {
                let options = ResourceOptions::default();
                json!(PersistedConfig {
                    requests: vec![ReplicatorRequest::NewResource { resource: "r0".into(), options }],
                    ..PersistedConfig::default()
                })
            }
            _ => {
                assert_eq!(
                    serde_json::from_value::<EventsRequest>(body).unwrap().next,
                    None,
                    "the command must not wait for events"
                );
                json!(EventBatch {
                    next: 7,
                    is_reset: true,
                    events: ["a name:r0", "b name:r1"].map(event).into()
                })
            }
        })
    }
}

fn resource(state: ConnectionState) -> ResourceStatus {
    let state = ReplicaState {
        role: Role::Secondary,
        peer: Role::Unknown,
        connection: state,
        disk: DiskState::UpToDate,
        peer_disk: DiskState::DUnknown,
        ..replicator_formats::wire::ReplicaState::unpack(0).unwrap()
    };

    let volume = VolumeStatus {
        integrity: None,
        number: 0,
        minor: 3,
        device: "/dev/drbd3".into(),
        disk: Some("/dev/vg/r0".into()),
        size_bytes: 1 << 20,
        state,
        write_ordering: "flush".into(),
        last_peer_state: LastPeerState::Connected,
        out_of_sync_bytes: Some(0),
        done: VolumeCounters::default(),
        pending: PendingCounts::default(),
        progress: None,
        is_resuming_primary: false,
        suspensions: Vec::new(),
        is_unverified: false,
        lacks_disk_caches: false,
        disk_stalled_seconds: None,
        stopped_by: None,
    };

    let connection = ConnectionStatus {
        local: String::new(),
        peer: String::new(),
        protocol: "C".into(),
        state: state.connection,
        last_error: None,
        disconnect_kind: None,
        encryption: None,
        congested: false,
        epochs: 1,
        dual_primary_grant_status: None,
    };

    ResourceStatus {
        name: "r0".into(),
        volumes: vec![volume],
        connection: Some(connection),
        has_fenced: false,
        lacks_quorum: false,
    }
}

fn run_drbdsetup(
    line: &str,
    reply: ReplicatorReply,
    state: ConnectionState,
) -> ((i32, String, String), Vec<ReplicatorRequest>) {
    let dir = world::TestDir::new();
    let daemon = Arc::new(MockDaemon { requests: Mutex::default(), reply, all: vec![resource(state)] });
    let socket = dir.path("run/plinth/control");
    let server = ControlServer::bind(&socket, Arc::clone(&daemon) as Arc<dyn ControlHandler>).unwrap();
    let args: Vec<String> = std::iter::once("drbdsetup").chain(line.split(' ')).map(str::to_owned).collect();
    let output = Terminal::capture(dir.root(), "", |t| super::run(&args, t));

    drop(server);
    let requests = std::mem::take(&mut *daemon.requests.lock().unwrap());
    (output, requests)
}

fn make_reply(code: u8, stderr: &str, is_device_absent: bool) -> ReplicatorReply {
    ReplicatorReply { code, stdout: String::new(), stderr: stderr.into(), is_device_absent, cause: None }
}

fn sent_request(line: &str) -> ReplicatorRequest {
    let ((code, out, err), mut requests) =
        run_drbdsetup(line, make_reply(0, "", false), ConnectionState::WFConnection);
    assert_eq!((code, out.as_str(), err.as_str(), requests.len()), (0, "", "", 1), "{line}");
    requests.remove(0)
}

#[test]
fn each_command_maps_to_its_request() {
    let resource = "r0".to_owned();
    let address =
        |host: u8| HostAddress { family: TransportFamily::Ipv4, ip: format!("10.0.0.{host}"), port: 7789 };
    let local = address(1);
    let peer = address(2);
    let device = |action| ReplicatorRequest::Device { minor: 3, action };

    let changes = |set_defaults, settings: &[(&str, &str)]| OptionChanges {
        set_defaults,
        settings: settings.iter().map(|(name, value)| ((*name).into(), (*value).into())).collect(),
    };

    for (line, request) in [
        (
            "new-resource r0 --cpu-mask=3",
            ReplicatorRequest::NewResource {
                resource: resource.clone(),
                options: ResourceOptions { cpu_mask: "3".into(), ..ResourceOptions::default() },
            },
        ),
        ("new-minor r0 3 1", ReplicatorRequest::NewMinor { resource: resource.clone(), minor: 3, volume: 1 }),
        (
            "attach /dev/drbd3 /dev/a /dev/m 2 --al-extents 67",
            ReplicatorRequest::Attach {
                minor: 3,
                disk: "/dev/a".into(),
                meta_disk: MetaDisk::Indexed("/dev/m".into(), 2),
                options: DiskOptions { al_extents: 67, ..DiskOptions::default() },
            },
        ),
        (
            "connect r0 ipv4:10.0.0.1:7789 ipv4:10.0.0.2:7789 --ping-int=3 --discard-my-data",
            ReplicatorRequest::Connect {
                resource: resource.clone(),
                local: local.clone(),
                peer: peer.clone(),
                options: NetOptions { ping_int_seconds: 3, ..NetOptions::default() },
                discard_my_data: true,
                tentative: false,
            },
        ),
        (
            "net-options 10.0.0.1:7789 10.0.0.2:7789 --set-defaults --timeout=30",
            ReplicatorRequest::NetOptions { local, peer, changes: changes(true, &[("timeout", "30")]) },
        ),
        ("primary 3 --force", device(DeviceAction::Primary { force: true })),
        ("verify 3 --start=1M", device(DeviceAction::Verify { start_sector: 2048, stop_sector: 0 })),
        ("3 role", device(DeviceAction::Role)),
        ("del-minor 3", ReplicatorRequest::DelMinor { minor: 3, is_final: false }),
        ("down r0", ReplicatorRequest::Down { resource }),
    ] {
        assert_eq!(sent_request(line), request, "{line}");
    }
}

#[test]
fn errors_use_drbd_messages_and_exit_codes() {
    let run = |line, reply| run_drbdsetup(line, reply, ConnectionState::Connected).0;
    let refused = make_reply(17, "0: State change failed: (-2) Need access to UpToDate data\n", false);
    let text = "0: State change failed: (-2) Need access to UpToDate data\n".to_owned();
    assert_eq!(run("primary 0", refused), (17, String::new(), text));

    // `down` succeeds for an unknown resource, because there is nothing to do.
    assert_eq!(run("down r9", make_reply(10, "r9: Failure: (158) Unknown resource\n", true)).0, 0);
    assert_eq!(run("primary 9", make_reply(10, "9: Failure: (127) ...\n", true)).0, 10);

    let nothing = || make_reply(0, "", false);
    assert_eq!(run("status r9", nothing()), (10, String::new(), "r9: No such resource\n".into()));
    assert_eq!(run("attach 0 a b internal", nothing()).0, 20);

    let (code, _, err) = Terminal::capture(&base::Root::new("/nonexistent"), "", |t| {
        super::run(&["drbdsetup", "role", "0"].map(str::to_owned), t)
    });
    assert!(code == 20 && err.contains("cannot connect to the node daemon"), "{err}");
}

#[test]
fn query_commands_print_drbd_compatible_output() {
    let stdout_of = |line| {
        let ((code, out, err), requests) =
            run_drbdsetup(line, make_reply(0, "", false), ConnectionState::WFConnection);
        assert_eq!((code, err.as_str(), requests.len()), (0, "", 0), "{line}");
        out
    };

    assert_eq!(
        stdout_of("status --color=never"),
        "r0 role:Secondary\n  disk:UpToDate\n  peer connection:Connecting\n\n"
    );
    assert!(
        stdout_of("sh-status r0").contains("_cstate=WFConnection\n") && stdout_of("sh-status r9").is_empty()
    );
    assert!(
        stdout_of("show").starts_with("resource r0 {\n")
            && stdout_of("show 3").starts_with("resource r0 {\n")
    );
    assert_eq!(
        stdout_of("udev 3"),
        "DEVICE=drbd3\nSYMLINK_BY_RES=drbd/by-res/r0/0\nSYMLINK_BY_DISK=drbd/by-disk/vg/r0\n"
    );
    assert_eq!(stdout_of("events2 --now"), "a name:r0\nb name:r1\nexists -\n");
    assert_eq!(stdout_of("events2 r1 --now --statistics"), "b name:r1 more:1\nexists -\n");

    let timed = stdout_of("events2 --now --timestamps");
    let texts: Vec<&str> =
        timed.lines().filter_map(|line| line.split_once(' ')).map(|(_, text)| text).collect();
    assert_eq!(texts, ["a name:r0", "b name:r1", "exists -"]);

    let is_time = |time: &str| time.len() == "2026-12-21T14:11:31.188140+00:00".len() && time.contains('T');
    assert!(timed.lines().all(|line| line.split(' ').next().is_some_and(is_time)), "{timed}");
}

#[test]
fn wait_commands_return_drbd_exit_codes() {
    let code = |line, state| run_drbdsetup(line, make_reply(0, "", false), state).0.0;
    assert_eq!(code("wait-connect 3", ConnectionState::Connected), 0);
    assert_eq!(code("wait-sync 3", ConnectionState::Connected), 0);

    // In StandAlone, no peer will ever connect, so the wait ends.
    assert_eq!(code("wait-connect 3", ConnectionState::StandAlone), 0);
    assert_eq!(code("wait-connect 9", ConnectionState::Connected), 10);
    assert_eq!(code("wait-connect 3 --wfc-timeout=x", ConnectionState::Connected), 20);
}

#[test]
fn help_and_xml_help_cover_every_command() {
    let help = |line: &str| {
        let args: Vec<String> =
            std::iter::once("drbdsetup").chain(line.split(' ')).map(str::to_owned).collect();
        Terminal::capture(&base::Root::new("/nonexistent"), "", |t| super::run(&args, t))
    };

    let all = help("help").1;
    for command in COMMANDS {
        assert!(
            all.contains(&format!("\n  {:<22} {}\n", command.name, command.description)),
            "{}",
            command.name
        );

        let (code, text, _) = help(&format!("help {}", command.name));
        assert!(
            code == 0 && text.contains(command.description) && text.lines().all(|l| l.len() < 200),
            "{text}"
        );

        let (code, xml, _) = help(&format!("xml-help {}", command.name));
        assert!(code == 0 && xml.starts_with("<command name=") && xml.ends_with("</command>\n"), "{xml}");
    }

    assert!(help("help attahc").2.contains("did you mean attach?") && help("xml-help").0 == 20);
}

#[test]
fn each_accepted_option_is_read_or_refused() {
    use replicator_formats::conf::options::OptionKind;

    use super::arguments::DrbdsetupArguments;
    use super::command::{OptionArgument, PositionalArgument};
    // These files implement the commands that make no request. Such commands look up their options by name.
    let readers = [include_str!("query.rs"), include_str!("events.rs"), include_str!("mod.rs")].concat();
    let dir = world::TestDir::new();
    for command in COMMANDS {
        let argument = |argument: &PositionalArgument| match argument {
            PositionalArgument::Local | PositionalArgument::Remote => "10.0.0.1",
            _ => "0",
        };

        let request = |options| {
            let arguments = command.arguments.iter().map(|one| argument(one).to_owned()).collect();
            let mut request = None;
            Terminal::capture(dir.root(), "", |t| {
                request = Some(super::build_request::request(
                    &DrbdsetupArguments { command, arguments, options },
                    t,
                ));
                0
            });

            request.unwrap().map_err(|e| e.to_string())
        };

        let plain = request(Vec::new());
        for (name, takes) in command.options() {
            let value = match takes {
                OptionArgument::Value(OptionKind::Number { max, .. }) => max.to_string(),
                OptionArgument::Value(OptionKind::Choice(choices)) => choices[1].to_owned(),
                OptionArgument::Value(OptionKind::Boolean { default: true }) => "no".to_owned(),
                OptionArgument::Value(OptionKind::Volume) => "7".to_owned(),
                _ => "yes".to_owned(),
            };

            let is_read = match plain {
                Ok(_) => request(vec![(name, value)]) != plain,
                Err(_) => readers.contains(&format!("(\"{name}\")")),
            };

            assert!(is_read, "{} --{name}", command.name);
        }
    }
}
