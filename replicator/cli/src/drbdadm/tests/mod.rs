//! Runs the complete command in its own root directory, against a mock plinthd.

use std::sync::{Arc, Mutex};

use replicator_engine::{PersistedConfig, api};
use replicator_formats::conf::options::Protocol;
use replicator_formats::conf::request::{DeviceAction, ReplicatorReply, ReplicatorRequest};
use replicator_formats::wire::ConnectionState;
use runtime::control::{ControlHandler, ControlServer, Failure, Operation, PeerCredentials};
use serde_json::{Value, json};
use tool::Terminal;

use super::arguments::DrbdadmArguments;
use super::command::COMMANDS;
use super::plan::{CommandStep, PlannedStep};

mod drbd9;

const FILE: &str = "global { disable-ip-verification; }
common { net { protocol B; } disk { on-io-error detach; } handlers { fence-peer \"echo $DRBD_PEER; exit 4\"; } }
resource r { volume 0 { device minor 0; disk /dev/a; meta-disk internal; } volume 2 { device minor 5; disk /dev/b; meta-disk /dev/m; }
  on alice { address 10.0.0.1:1; } on bob { address 10.0.0.2:1; } }
resource q { device minor 1; disk /dev/c; meta-disk /dev/m2[3]; on alice { address 10.0.0.1:2; } on bob { address 10.0.0.2:2; } }
";

/// A mock daemon that records requests, and gives a fixed reply.
struct MockDaemon {
    requests: Mutex<Vec<ReplicatorRequest>>,
    reply: Result<ReplicatorReply, Failure>,
    /// The daemon's current configuration.
    persisted: PersistedConfig,
}

impl ControlHandler for MockDaemon {
    fn handle(
        &self,
        _: PeerCredentials,
        op: &str,
        body: Value,
        _: &mut dyn FnMut(Value),
    ) -> Result<Value, Failure> {
        match op {
            api::op::View::NAME => return Ok(json!([])),
            api::op::Configuration::NAME => return Ok(json!(self.persisted)),
            _ => assert_eq!(op, api::op::Request::NAME),
        }

        self.requests.lock().unwrap().push(serde_json::from_value(body).unwrap());
        self.reply.clone().map(|reply| json!(reply))
    }
}

fn dir() -> world::TestDir {
    let dir = world::TestDir::new();
    dir.write_file("etc/drbd.conf", FILE);
    dir
}

fn run_drbdadm(dir: &world::TestDir, line: &str) -> (i32, String, String) {
    let args: Vec<String> = std::iter::once("drbdadm").chain(line.split(' ')).map(str::to_owned).collect();
    let (code, out, err) = Terminal::capture(dir.root(), "", |t| {
        t.variables.insert(super::NODE_VARIABLE.into(), "alice".into());
        super::run(&args, t)
    });

    (code, out, err.replace("drbdadm: using host name alice from __DRBD_NODE__\n", ""))
}

fn with_node(
    line: &str,
    reply: Result<ReplicatorReply, Failure>,
) -> ((i32, String, String), Vec<ReplicatorRequest>) {
    with_persisted_config(line, reply, PersistedConfig::default())
}

fn with_persisted_config(
    line: &str,
    reply: Result<ReplicatorReply, Failure>,
    config: PersistedConfig,
) -> ((i32, String, String), Vec<ReplicatorRequest>) {
    let dir = dir();
    let daemon = Arc::new(MockDaemon { requests: Mutex::default(), reply, persisted: config });
    let server =
        ControlServer::bind(&dir.path("run/plinth/control"), Arc::clone(&daemon) as Arc<dyn ControlHandler>)
            .unwrap();
    let output = run_drbdadm(&dir, line);

    drop(server);
    let requests = std::mem::take(&mut *daemon.requests.lock().unwrap());
    (output, requests)
}

fn success_reply(output: &str) -> Result<ReplicatorReply, Failure> {
    Ok(ReplicatorReply {
        code: 0,
        stdout: output.into(),
        stderr: String::new(),
        is_device_absent: false,
        cause: None,
    })
}

#[test]
fn each_command_sends_its_requests_to_the_daemon() {
    let ((code, out, err), requests) =
        with_node("-v connect --timeout=30 --discard-my-data r", success_reply("ok\n"));
    let printed = "drbdsetup connect r ipv4:10.0.0.1:1 ipv4:10.0.0.2:1 --protocol=B --timeout=30 --discard-my-data\nok\n";
    assert_eq!((code, out.as_str(), err.as_str()), (0, printed, ""));

    let [ReplicatorRequest::Connect { options, discard_my_data: true, tentative: false, peer, .. }] =
        requests.as_slice()
    else {
        panic!("{requests:?}")
    };

    assert_eq!((options.protocol, options.timeout_tenths, peer.ip.as_str()), (Protocol::B, 30, "10.0.0.2"));
    let (output, requests) = with_node("primary --force r/2 q", success_reply(""));
    assert_eq!(output, (0, String::new(), String::new()));

    let force = |minor| ReplicatorRequest::Device { minor, action: DeviceAction::Primary { force: true } };
    assert_eq!(requests, [force(5), force(1)]);
}

#[test]
fn daemon_refusal_aborts_the_command() {
    let reply = |absent| ReplicatorReply {
        code: 17,
        stdout: String::new(),
        stderr: "no data".into(),
        is_device_absent: absent,
        cause: None,
    };

    let ((code, _, err), requests) = with_node("primary all", Ok(reply(false)));
    let output = "no data\nCommand 'drbdsetup primary 0' terminated with exit code 17\n";
    assert_eq!((code, err.as_str(), requests.len()), (17, output, 1));

    // `status` and `down` continue with the other resources after a failure.
    for line in ["status", "down all"] {
        let ((code, _, err), requests) = with_node(line, Ok(reply(false)));
        assert_eq!((code, err.matches("exit code 17").count(), requests.len()), (17, 2, 2), "{line}");
    }

    // The command falls back to drbdmeta only if the daemon does not have the disk.
    assert_eq!(with_node("-m true outdate q", Ok(reply(false))).0.0, 17);
    assert_eq!(with_node("-m true outdate q", Ok(reply(true))).0.0, 0);

    let none = Err(Failure::new(Failure::UNKNOWN_OP, "this daemon has no operation"));
    let (code, _, err) = with_node("role all", none).0;
    assert_eq!(code, 20);
    assert!(err.starts_with("drbdadm: the node daemon has no replicator"), "{err}");

    let (code, _, err) = run_drbdadm(&dir(), "down r");
    assert!(code == 20 && err.contains("cannot connect to the node daemon"), "{err}");
}

#[test]
fn dry_run_prints_the_backend_commands() {
    let dir = dir();
    for (line, plan) in [
        (
            "-d attach q",
            "drbdmeta 1 v08 /dev/m2 3 apply-al\ndrbdsetup attach 1 /dev/c /dev/m2 3 --on-io-error=detach\n",
        ),
        ("-d -- --overwrite-data-of-peer primary q", "drbdsetup primary 1 --overwrite-data-of-peer\n"),
        ("-d outdate r/2", "drbdsetup outdate 5\ndrbdmeta 5 v08 /dev/m flex-external outdate\n"),
        ("create-md -d q -- --force", "drbdmeta 1 v08 /dev/m2 3 create-md --force\n"),
        ("-ds /x/y role minor-5", "/x/y role 5\n"),
        ("-d fence-peer r", "/bin/sh -c echo\\ \\$DRBD_PEER\\;\\ exit\\ 4\n"),
    ] {
        assert_eq!(run_drbdadm(&dir, line), (0, plan.to_owned(), String::new()), "{line}");
    }

    assert_eq!(run_drbdadm(&dir, "-c nosuch -m true create-md q").0, 20);
    assert_eq!(run_drbdadm(&dir, "-m true create-md q"), (0, String::new(), String::new()));
    assert_eq!(run_drbdadm(&dir, "-m false create-md q").0, 1);
}

/// Returns a resource whose connection is in `state`.
fn running(name: &str, state: ConnectionState) -> api::ResourceStatus {
    let connection = json!({ "local": "", "peer": "", "protocol": "B", "state": state, "complaint": null });
    serde_json::from_value(json!({ "name": name, "volumes": [], "connection": connection })).unwrap()
}

#[test]
fn adjust_applies_only_differences() {
    // Record all requests, as `up` would make them. `true` stands in for drbdmeta.
    let (_, all) = with_node("-m true adjust all", success_reply(""));
    let plan = |config: &[ReplicatorRequest]| {
        let ((code, out, err), requests) = with_persisted_config(
            "-d adjust all",
            success_reply(""),
            PersistedConfig { requests: config.to_vec(), ..PersistedConfig::default() },
        );

        assert_eq!((code, err.as_str(), requests.len()), (0, "", 0));
        out
    };

    assert_eq!(
        (all.len(), plan(&all).as_str()),
        (
            10,
            "drbdsetup connect r ipv4:10.0.0.1:1 ipv4:10.0.0.2:1 --protocol=B\ndrbdsetup connect q ipv4:10.0.0.1:2 ipv4:10.0.0.2:2 --protocol=B\n"
        )
    );

    // `adjust` ends a dual-primary permission that was granted for a migration, even though the file's options match the
    // connection's.
    let loans = json!({ "requests": all, "loans": { "r": { "at": 1, "until": 2, "is_used": false } } });
    let node_state = super::adjust::NodeState {
        persisted: serde_json::from_value(loans).unwrap(),
        running: vec![running("r", ConnectionState::Connected), running("q", ConnectionState::Connected)],
    };

    let steps: Vec<PlannedStep> =
        all.iter().map(|request| CommandStep::node_request(Vec::new(), request.clone()).into()).collect();
    let left: Vec<Vec<String>> =
        node_state.drop_satisfied_steps(steps).iter().map(|planned| planned.step.args().to_vec()).collect();
    let change = ["net-options", "ipv4:10.0.0.1:1", "ipv4:10.0.0.2:1", "--set-defaults", "--protocol=B"];

    assert_eq!(left, [change.map(str::to_owned).to_vec()]);

    // Add a device that is no longer in the file, a different disk, and a changed option.
    let mut other = all.clone();
    other.push(ReplicatorRequest::NewMinor { resource: "q".into(), minor: 9, volume: 4 });

    for request in &mut other {
        match request {
            ReplicatorRequest::Attach { minor: 0, disk, .. } => *disk = "/dev/old".into(),
            ReplicatorRequest::Attach { minor: 5, options, .. } => options.al_extents = 99,
            _ => {}
        }
    }

    let output = "drbdsetup detach 9
drbdsetup del-minor 9
drbdsetup detach 0
drbdmeta 0 v08 /dev/a internal apply-al
drbdsetup attach 0 /dev/a /dev/a internal --on-io-error=detach
drbdsetup disk-options 5 --set-defaults
drbdsetup connect r ";

    let plan = plan(&other);
    assert!(plan.starts_with(output), "{plan}");
}

#[test]
fn invalid_commands_and_resource_names_are_rejected() {
    let dir = dir();
    for (line, expected) in [
        ("up", "up needs a resource name, or all"),
        ("up rr", "rr is not defined in "),
        ("down r/0", "down applies to whole resources; specify r"),
        ("set-gi r", "set-gi applies to a single volume; specify one, such as r/0 or minor-0"),
        ("-S up r", "r is not a stacked resource; use up without -S"),
        ("attahc r", "unknown command attahc; did you mean attach?"),
        ("up --froce r", "unknown option --froce; did you mean --force?"),
        ("up --force r", "up has no option --force; see drbdadm help up"),
        (
            "connect --timeout=601 r",
            "invalid value for --timeout: expected a number from 1 to 600 (tenths of a second), found '601'",
        ),
        ("-t x up r", "-t is only valid with dump and sh-nop"),
        (
            "proxy-up r",
            "proxy-up is not supported: DRBD Proxy is a separate product; manage it with drbd-proxy-ctl",
        ),
    ] {
        let (code, out, err) = run_drbdadm(&dir, line);
        assert!(
            code == 1 && out.is_empty() && err.starts_with(&format!("drbdadm: {expected}")),
            "{line}: {err}"
        );
    }
}

#[test]
fn config_files_are_read_in_drbd_order() {
    let dir = dir();
    dir.write_file("etc/drbd-84.conf", "global { usage-count no; } include \"/etc/x/*.res\"; include y;");
    dir.write_file("etc/y", "resource y { }");
    dir.write_file("etc/x/b.res", "resource b { }");
    dir.write_file("etc/x/a.res", "resource a { }");

    let (code, out, _) = run_drbdadm(&dir, "dump-xml");
    let names: Vec<_> =
        out.lines().filter_map(|l| l.trim().strip_prefix("<resource name=\"")?.split('"').next()).collect();
    assert_eq!((code, names), (0, vec!["a", "b", "y"]));

    dir.write_file("etc/x/c.res", "resource c { }\nresource a { };");
    let (code, _, err) = run_drbdadm(&dir, "sh-nop");
    assert_eq!((code, err.lines().count()), (10, 2), "{err}");
}

#[test]
fn help_and_version_output_are_complete() {
    let dir = dir();
    let all = run_drbdadm(&dir, "--help").1;
    let hidden = run_drbdadm(&dir, "hidden-commands").1;

    for command in COMMANDS {
        let line = format!("\n  {:<22} {}\n", command.name, command.description);
        assert!(all.contains(&line) != hidden.contains(&line), "{}", command.name);
        let (code, text, _) = run_drbdadm(&dir, &format!("help {}", command.name));
        assert!(code == 0 && text.contains(command.description), "{}", command.name);
    }

    assert!(run_drbdadm(&dir, "--version").1.contains("\nDRBD_KERNEL_VERSION_CODE=0x08040b\n"));
    assert!(run_drbdadm(&dir, "attach --help").1.contains("--resync-rate=..."));
}

#[test]
fn handler_receives_its_event_and_returns_its_exit_code() {
    // The handler prints to the process's own streams, so only its exit code is visible here.
    assert_eq!(run_drbdadm(&dir(), "fence-peer r"), (4, String::new(), String::new()));
    assert_eq!(run_drbdadm(&dir(), "unfence-peer r").0, 0);

    // The daemon must be able to distinguish a handler's exit code from a handler that did not run.
    let run_as_daemon = |dir: &world::TestDir, line: &str| {
        let args: Vec<String> = line.split(' ').map(str::to_owned).collect();
        let (code, _, err) = Terminal::capture(dir.root(), "", |t| {
            t.variables.insert(super::NODE_VARIABLE.into(), "alice".into());
            t.variables.insert(replicator_engine::local::handler::NODE_CALLER_VARIABLE.into(), "yes".into());
            super::run(&args, t)
        });

        (code, err)
    };

    assert_eq!(run_as_daemon(&dir(), "drbdadm fence-peer minor-1").0, 4);
    let dir = dir();
    dir.write_file("etc/drbd.conf", "resource r { tpyo; }");

    let (code, err) = run_as_daemon(&dir, "drbdadm before-resync-source minor-1");
    assert!(
        code == replicator_engine::local::handler::EXIT_HANDLER_NOT_RUN && err.contains("drbd.conf:1"),
        "{code}: {err}"
    );

    // A device that was created from another configuration file.
    dir.write_file("etc/other.conf", FILE);
    let other = dir.root().join("etc/other.conf");
    super::config_files::record_device_config(dir.root(), 1, other.to_str()).unwrap();
    assert_eq!(run_as_daemon(&dir, "drbdadm fence-peer minor-1").0, 4);

    super::config_files::record_device_config(dir.root(), 1, None).unwrap();
    assert_eq!(
        run_as_daemon(&dir, "drbdadm fence-peer minor-1").0,
        replicator_engine::local::handler::EXIT_HANDLER_NOT_RUN
    );
}

#[test]
fn command_line_options_are_parsed() {
    let read = |line: &str| {
        let args: Vec<String> = line.split(' ').map(str::to_owned).collect();
        DrbdadmArguments::read(&args).map_err(|e| e.to_string())
    };

    let parsed = read("drbdadm -dSc f up a --peer b -W=x -- c").unwrap();
    assert!(parsed.dry_run && parsed.stacked && !parsed.verbose);
    assert_eq!((parsed.configuration.as_deref(), parsed.peer.as_deref()), (Some("f"), Some("b")));
    assert_eq!(
        (parsed.names.as_slice(), parsed.backend.as_slice()),
        (&["a".to_owned(), "c".to_owned()][..], &["=x".to_owned()][..])
    );

    let parsed = read("drbdadm -- 1:2 set-gi r/0").unwrap();
    assert_eq!(
        (parsed.command.as_deref(), parsed.backend.as_slice()),
        (Some("set-gi"), &["1:2".to_owned()][..])
    );
    assert!(
        read("drbdadm -c").is_err() && read("drbdadm -x").is_err() && read("drbdadm --stacked=1 up").is_err()
    );
    assert!(read("drbdadm connect --s x r").unwrap_err().starts_with("ambiguous option --s: could be"));
}

#[test]
fn failed_disk_does_not_block_other_resources_and_devices() {
    let brought_up = |command: &str| {
        let dir = dir();

        // A fake drbdmeta that fails for the disk of minor 5.
        dir.write_file("meta", "#!/bin/sh\n[ $1 != 5 ]\n");
        let program = dir.path("meta");
        std::fs::set_permissions(&program, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();

        let ((code, ..), requests) =
            with_node(&format!("-m {} {command} all", program.display()), success_reply(""));
        assert_eq!(code, 1);

        let name = |request: ReplicatorRequest| match request {
            ReplicatorRequest::Attach { minor, .. } => Some(minor.to_string()),
            ReplicatorRequest::Connect { resource, .. } => Some(resource),
            _ => None,
        };

        requests.into_iter().filter_map(name).collect::<Vec<_>>()
    };

    assert_eq!(brought_up("adjust"), ["0", "1", "r", "q"]);
    assert_eq!(brought_up("up"), ["0", "1", "q"]);
}

#[test]
fn each_accepted_option_changes_what_is_done() {
    use replicator_formats::conf::options::{OptionKind, OptionSection};

    let dir = dir();
    let configuration = super::config_files::read(dir.root(), None, &[])
        .unwrap()
        .unwrap()
        .configuration
        .resolved_for_host("alice");

    let effect = |command: &'static super::command::DrbdadmCommand, backend: Vec<String>| {
        let arguments = &DrbdadmArguments { names: vec!["q".into()], backend, ..DrbdadmArguments::default() };
        let node = replicator_formats::conf::LocalHost { name: "alice", has_address: &|_| true };
        let root = &base::Root::new("/nonexistent");
        let context = super::DrbdadmContext { arguments, command, configuration: &configuration, node, root };
        let steps = context.plan(&context.selected_resources().unwrap()).unwrap();

        // A step's command line repeats every option, so it does not show whether an option has an effect. Compare the command line
        // only if drbdmeta or `drbdsetup status` parses it.
        let effect = |planned: PlannedStep| match planned.step {
            CommandStep::Node(words, _) if command.name == "status" => words.join(" "),
            CommandStep::Node(_, request) => format!("{request:?}"),
            CommandStep::Wait(_, wait) => format!("{wait:?}"),
            CommandStep::Meta(words) => context.drbdmeta_args(&words).join(" "),
            _ => String::new(),
        };

        steps.into_iter().map(effect).collect::<Vec<_>>()
    };

    for command in COMMANDS {
        for (name, needs_value) in super::backend_options::options(command) {
            let kind =
                OptionSection::ALL.iter().find_map(|section| section.option(name)).map(|spec| spec.kind);
            let value = match kind {
                Some(OptionKind::Number { max, .. }) => max.to_string(),
                Some(OptionKind::Choice(words)) => words[1].to_owned(),
                Some(OptionKind::Boolean { default: true }) => "no".to_owned(),
                _ => if needs_value { "7" } else { "yes" }.to_owned(),
            };

            let backend = super::backend_options::check(command, &[format!("--{name}={value}")]).unwrap();
            assert_ne!(effect(command, backend), effect(command, Vec::new()), "{} --{name}", command.name);
        }
    }
}

#[test]
fn backend_options_after_double_dash_are_validated() {
    let dir = dir();
    for (line, expected) in [
        ("-d -- --dry-run connect q", "connect has no option --dry-run"),
        ("-d -- --al-stripes=2 resize q", "resize has no option --al-stripes=2"),
        ("-d -W -D connect q", "connect has no option -D"),
        ("-d primary --force=false q", "invalid value \"false\" for --force"),
    ] {
        let (code, out, err) = run_drbdadm(&dir, line);
        assert!(code == 1 && out.is_empty() && err.contains(expected), "{line}: {err}");
    }

    assert_eq!(run_drbdadm(&dir, "-d -- -o primary q").1, "drbdsetup primary 1 --force\n");
    assert_eq!(run_drbdadm(&dir, "-d -- --sta 1M verify q").1, "drbdsetup verify 1 --start=1M\n");
}
