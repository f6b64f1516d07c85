//! Calls the agent as Pacemaker does, with mocks of plinthd and of Pacemaker's programs.

use std::sync::{Arc, Mutex, MutexGuard};

use replicator_engine::PersistedConfig;
use replicator_engine::api::{self, EventBatch, ResourceStatus};
use replicator_formats::conf::request::{DeviceAction, ReplicatorReply, ReplicatorRequest};
use replicator_formats::wire::{ConnectionState, DiskState, Role};
use runtime::control::{ControlHandler, ControlServer, Failure, Operation, PeerCredentials};
use serde_json::{Value, json};
use testkit::command::write_script;
use tool::Terminal;

use crate::replica::tests::{resource, state};

/// A mock node whose peer is reachable and in sync.
#[derive(Default)]
struct MockNode {
    resource: Option<ResourceStatus>,
    requests: Vec<ReplicatorRequest>,
    attached: bool,
    /// The exit code of a promotion.
    promotion_exit_code: u8,
}

struct MockDaemon(Mutex<MockNode>);

impl MockDaemon {
    fn node(&self) -> MutexGuard<'_, MockNode> {
        self.0.lock().unwrap()
    }
}

impl MockNode {
    fn handle_request(&mut self, request: ReplicatorRequest) -> ReplicatorReply {
        let mut code = 0;
        match &request {
            ReplicatorRequest::NewMinor { .. } => {
                self.resource = Some(resource(state("Secondary/Unknown StandAlone Diskless/DUnknown")));
            }
            ReplicatorRequest::Attach { disk, .. } => {
                let volume = &mut self.resource.as_mut().unwrap().volumes[0];
                volume.disk = Some(disk.clone());
                volume.state.disk = DiskState::UpToDate;
            }
            ReplicatorRequest::Connect { .. } => {
                let r = self.resource.as_mut().unwrap();
                r.connection.as_mut().unwrap().state = ConnectionState::Connected;
                r.volumes[0].state = state("Secondary/Secondary Connected UpToDate/UpToDate");
            }
            ReplicatorRequest::Device { action: DeviceAction::Primary { .. }, .. }
                if self.promotion_exit_code > 0 =>
            {
                code = self.promotion_exit_code;
            }
            ReplicatorRequest::Device { action: DeviceAction::Primary { .. }, .. } => {
                self.resource.as_mut().unwrap().volumes[0].state.role = Role::Primary;
            }
            ReplicatorRequest::Device { action: DeviceAction::Secondary, .. } => {
                assert!(!self.attached, "the device must be detached before the demotion");
                self.resource.as_mut().unwrap().volumes[0].state.role = Role::Secondary;
            }
            ReplicatorRequest::Down { .. } => self.resource = None,
            _ => {}
        }

        self.requests.push(request);
        ReplicatorReply {
            code,
            stdout: String::new(),
            stderr: "refused".into(),
            is_device_absent: false,
            cause: None,
        }
    }
}

impl ControlHandler for MockDaemon {
    fn handle(
        &self,
        _: PeerCredentials,
        op: &str,
        body: Value,
        _: &mut dyn FnMut(Value),
    ) -> Result<Value, Failure> {
        let mut node = self.node();
        Ok(match op {
            api::op::Request::NAME => json!(node.handle_request(serde_json::from_value(body).unwrap())),
            api::op::View::NAME => json!(node.resource.iter().collect::<Vec<_>>()),
            api::op::Configuration::NAME => {
                json!(PersistedConfig { requests: node.requests.clone(), ..PersistedConfig::default() })
            }
            api::op::Events::NAME => json!(EventBatch::default()),
            "attach" | "detach" => {
                node.attached = op == "attach";
                json!(attach::Attachment {
                    name: "/dev/drbd0".into(),
                    path: "/dev/loop9".into(),
                    backend: attach::Backend::Fuse,
                    read_only: false,
                    waiting: false
                })
            }
            _ => panic!("{op}"),
        })
    }
}

struct AgentFixture {
    dir: world::TestDir,
    daemon: Arc<MockDaemon>,
    _server: ControlServer,
}

impl AgentFixture {
    fn new() -> AgentFixture {
        let dir = world::TestDir::new();
        let disk = dir.path("disk");
        std::fs::File::create(&disk).unwrap().set_len(8 << 20).unwrap();

        let text = format!(
            "global {{ disable-ip-verification; }}\nresource r0 {{ device minor 0; disk {}; meta-disk internal;\n\
             on alice {{ address 10.0.0.1:7789; }} on bob {{ address 10.0.0.2:7789; }} }}\n",
            disk.display()
        );

        dir.write_file("etc/drbd.conf", &text);
        let log = dir.path("scores");
        let master = format!("#!/bin/sh\necho \"$*\" >> {}\n", log.display());
        for (name, script) in [("crm_master", master.as_str()), ("crm_resource", "#!/bin/sh\n")] {
            write_script(&dir.path(&format!("sbin/{name}")), script).unwrap();
        }

        let create =
            ["drbdmeta", "--force", "0", "v08", &disk.display().to_string(), "internal", "create-md"];
        let created =
            Terminal::capture(dir.root(), "", |t| crate::drbdmeta::run(&create.map(str::to_owned), t));

        assert_eq!(created.0, 0, "{}", created.2);
        let daemon = Arc::new(MockDaemon(Mutex::default()));
        let handler = Arc::clone(&daemon) as Arc<dyn ControlHandler>;
        let server = ControlServer::bind(&dir.path("run/plinth/control"), handler).unwrap();

        AgentFixture { dir, daemon, _server: server }
    }

    fn call(&self, action: &str, extra: &[(&str, &str)]) -> (i32, String) {
        let file = self.dir.path("etc/drbd.conf").display().to_string();
        let sbin = self.dir.path("sbin").display().to_string();
        let (code, _, err) = Terminal::capture(self.dir.root(), "", |t| {
            let defaults = [
                ("__DRBD_NODE__", "alice"),
                ("HA_SBIN_DIR", &sbin),
                ("OCF_RESKEY_drbd_resource", "r0"),
                ("OCF_RESKEY_drbdconf", &file),
                ("OCF_RESKEY_CRM_meta_notify", "true"),
                ("OCF_RESKEY_CRM_meta_interval", "10000"),
                ("OCF_RESKEY_CRM_meta_timeout", "3000"),
            ];

            let all =
                defaults.iter().chain(extra).map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
            t.variables.extend(all);

            super::run(&["drbd".to_owned(), action.to_owned()], t)
        });

        (code, err)
    }

    fn scores(&self) -> Vec<String> {
        let text = std::fs::read_to_string(self.dir.path("scores")).unwrap_or_default();
        let _ = std::fs::remove_file(self.dir.path("scores"));
        text.lines().map(str::to_owned).collect()
    }
}

#[test]
fn agent_starts_promotes_demotes_and_stops_a_resource() {
    let fixture = AgentFixture::new();
    let code = |action| {
        let (code, err) = fixture.call(action, &[]);
        assert!(err.lines().all(|line| line.contains("__DRBD_NODE__")), "{action}: {err}");
        code
    };

    let link = fixture.dir.path("dev/drbd0");
    assert_eq!([code("monitor"), code("validate-all")], [7, 0]);
    assert_eq!([code("start"), code("monitor")], [0, 0]);
    assert_eq!(fixture.scores(), ["-Q -l reboot -v 10000", "-Q -l reboot -v 10000"]);
    assert_eq!([code("promote"), code("monitor")], [0, 8]);
    assert_eq!(std::fs::read_link(&link).unwrap().to_str(), Some("/dev/loop9"));
    assert_eq!([code("demote"), code("monitor")], [0, 0]);
    assert!(!link.is_symlink());

    fixture.scores();

    // `stop` also works on a primary.
    assert_eq!([code("promote"), code("stop"), code("monitor"), code("stop")], [0, 0, 7, 0]);
    assert_eq!(fixture.scores(), ["-l reboot -D", "-l reboot -D"]);
}

#[test]
fn impossible_promotion_fails_immediately() {
    let fixture = AgentFixture::new();
    assert_eq!(fixture.call("promote", &[]).0, 1, "the resource was not started");
    assert_eq!(fixture.call("start", &[]).0, 0);

    fixture.daemon.node().promotion_exit_code = 17;
    let (code, err) = fixture.call("promote", &[]);
    assert!(
        code == 1
            && err.contains("ocf-exit-reason:cannot promote this node: no up-to-date data is accessible"),
        "{err}"
    );

    fixture.daemon.node().promotion_exit_code = 11;
    let (code, err) = fixture.call("promote", &[("OCF_RESKEY_attach_devices", "false")]);
    assert!(code == 1 && err.contains("r0: was not promoted in time"), "{err}");
}

#[test]
fn invalid_configuration_is_reported() {
    let fixture = AgentFixture::new();
    for (action, name, value, code, expected) in [
        ("start", "OCF_RESKEY_drbd_resource", "", 6, "invalid drbd_resource ''"),
        ("start", "OCF_RESKEY_drbd_resource", "r0;reboot", 6, "letters, digits"),
        ("start", "OCF_RESKEY_drbd_resource", "r1", 5, "r1 is not defined in"),
        ("start", "OCF_RESKEY_CRM_meta_notify", "false", 6, "notify=true"),
        ("monitor", "OCF_RESKEY_CRM_meta_clone_max", "3", 6, "clone-max is 3, but the maximum is 2"),
        ("start", "OCF_RESKEY_CRM_meta_master_max", "2", 6, "allow-two-primaries"),
        ("start", "OCF_RESKEY_require_drbd_module_version_ge", "9.0.0", 5, "8.4.11"),
        ("start", "OCF_RESKEY_require_drbd_module_version_lt", "x", 6, "expected a version such as 8.4.0"),
        ("dance", "OCF_RESKEY_wfc_timeout", "0", 3, "unknown action dance"),
    ] {
        let result = fixture.call(action, &[(name, value)]);
        assert!(result.0 == code && result.1.contains(expected), "{name}={value}: {result:?}");
    }

    // Pacemaker also probes nodes that do not have the resource.
    let probe = [("OCF_RESKEY_drbd_resource", "r1"), ("OCF_RESKEY_CRM_meta_interval", "0")];
    assert_eq!(fixture.call("monitor", &probe).0, 7);
    assert!(fixture.daemon.node().requests.is_empty());
}

#[test]
fn meta_data_lists_every_parameter_that_is_read() {
    let (code, text, _) = Terminal::capture(&base::Root::new("/nonexistent"), "", |t| {
        super::run(&["drbd", "meta-data"].map(str::to_owned), t)
    });
    assert_eq!(
        (code, text.matches("<parameter ").count(), text.matches("</parameter>").count()),
        (0, 14, 14)
    );

    for name in
        ["adjust_master_score", "stop_outdates_secondary", "wfc_timeout", "connect_only_after_promote"]
    {
        assert!(text.contains(&format!("<parameter name=\"{name}\">")), "{name}");
    }
}

mod scores {
    use replicator_engine::local::agent::score::{PromotionScore, score};

    use crate::replica::tests::{resource, state};

    #[test]
    fn promotion_score_increases_with_data_quality() {
        let score_of = |states: &str| score(&resource(state(states)), [5, 10, 1000, 10_000]);
        for (states, expected) in [
            ("Primary/Unknown WFConnection UpToDate/DUnknown", PromotionScore::Is(10_000)),
            ("Secondary/Secondary Connected UpToDate/UpToDate", PromotionScore::Is(10_000)),
            ("Secondary/Secondary SyncSource UpToDate/Inconsistent", PromotionScore::Is(10_000)),
            ("Secondary/Unknown WFConnection UpToDate/DUnknown", PromotionScore::Is(1000)),
            ("Secondary/Primary SyncTarget Inconsistent/UpToDate", PromotionScore::Is(10)),
            ("Secondary/Unknown WFConnection Consistent/DUnknown", PromotionScore::Is(5)),
            ("Secondary/Unknown WFConnection Attaching/DUnknown", PromotionScore::Unchanged),
            ("Secondary/Unknown WFConnection Outdated/DUnknown", PromotionScore::None),
            ("Secondary/Unknown WFConnection Inconsistent/DUnknown", PromotionScore::None),
        ] {
            assert_eq!(score_of(states), expected, "{states}");
        }

        let consistent = resource(state("Secondary/Unknown WFConnection Consistent/DUnknown"));
        assert_eq!(score(&consistent, [0, 10, 1000, 10_000]), PromotionScore::None);
    }
}
