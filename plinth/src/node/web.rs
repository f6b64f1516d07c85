//! Runs the web UI (web). The web UI queries the daemon through the control socket, as any command does. This module handles only the
//! requests that are specific to the web UI.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use base::lock;
use ha_engine::state::SectionRules;
use runtime::control::{ControlRequest, Failure, Operation};
use serde_json::Value;
use target_config::backend::SessionView;
use target_config::summary::{TargetView, UnitView};
use target_engine::TargetActivity;
use web::api::{Target, TargetSession, Unit};
use web::{
    ChangeSetting, GetAuthority, GetEndpoint, ListSettings, ListTargets, ReplaceAuthority, ServedTarget,
    WebHandle, WebOptions, WebServer,
};

use super::context::NodeContext;
use super::running::settings::Setting;
use super::running::state;
use super::running::target::RunningTarget;
use super::status::{DaemonStatus, Problems};
use super::subsystem::Subsystem;
use super::web_settings;

/// The running program, even if an upgrade has replaced its file.
const PROGRAM: &str = "/proc/self/exe";

/// The subsystem that runs the web UI.
pub struct Web;

type WebState = Mutex<Option<WebServer>>;

/// The addresses of the web UI and of its status exchange at its last start.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Addresses(Option<SocketAddr>, Option<SocketAddr>);

impl Addresses {
    fn of(context: &NodeContext) -> Addresses {
        Addresses(Setting::Web.address(context), Setting::WebPeers.address(context))
    }
}

impl Web {
    /// Whether its addresses have changed since its last start.
    pub fn has_other_settings(&self, context: &NodeContext) -> bool {
        *lock(&context.state::<Mutex<Addresses>>()) != Addresses::of(context)
    }
}

fn targets(running: &RunningTarget) -> Vec<ServedTarget> {
    let Some(summary) = running.handle().and_then(|daemon| daemon.summary()) else { return Vec::new() };
    let mut activity = running.activity_monitor().map(|monitor| monitor.activity()).unwrap_or_default();
    let services = running.handle().map(|daemon| daemon.service_targets()).unwrap_or_default();

    // A target that is a cluster service is reachable only at its own portals, if it has any.
    let portals = |name: &str| {
        let service_portals = services
            .iter()
            .filter(|service| service.target.name == name)
            .flat_map(|service| &service.target.portals);

        let service_portals: Vec<String> = service_portals.map(|portal| portal.address.to_string()).collect();
        if service_portals.is_empty() { summary.portals.clone() } else { service_portals }
    };

    let unit = |unit: UnitView| Unit {
        lun: unit.lun,
        path: unit.path.unwrap_or_default(),
        size_bytes: unit.size_bytes,
        online: !unit.missing,
    };

    let session = |session: SessionView| TargetSession {
        id: session.sid,
        initiator: session.initiator,
        cluster: session.cluster,
        addresses: session.connections.iter().map(|connection| connection.address.to_string()).collect(),
    };

    let served_target = |TargetView { name, units, .. }| {
        let TargetActivity { sessions, stats } = activity.remove(&name).unwrap_or_default();
        let directions = [&stats.read, &stats.write];
        ServedTarget {
            target: Target {
                portals: portals(&name),
                name,
                units: units.into_iter().map(unit).collect(),
                sessions: sessions.into_iter().map(session).collect(),
                ..Target::default()
            },
            bytes: directions.map(|direction| direction.done_bytes),
            commands: directions.map(|direction| direction.latency.count()),
            nanoseconds: directions.map(|direction| direction.latency.sum_ns()),
        }
    };

    summary.targets.into_iter().map(served_target).collect()
}

impl Subsystem for Web {
    fn name(&self) -> &'static str {
        "web UI"
    }

    fn prepare(&self, context: &Arc<NodeContext>) {
        let state = state::handle(context);

        state.register_section(SectionRules {
            section: web::users::SECTION,
            validate: |name, value, _| Ok(web::users::check_entry(name, value)?),
        });
        state.register_section(SectionRules {
            section: web::AUTHORITY_SECTION,
            validate: |name, value, _| Ok(web::check_authority_entry(name, value)?),
        });
    }

    fn start(&self, context: &Arc<NodeContext>) -> anyhow::Result<()> {
        if self.is_running(context) {
            return Ok(());
        }

        let addresses = Addresses::of(context);
        *lock(&context.state::<Mutex<Addresses>>()) = addresses;
        let Addresses(Some(address), peers) = addresses else { return Ok(()) };
        let root = context.root.clone();
        let server = WebServer::start(WebOptions { root, address, peers, program: PROGRAM.into() })?;
        let web::WebEndpoint { url, fingerprint, .. } = server.handle().endpoint();

        tracing::info!(%url, certificate_sha256 = fingerprint.as_deref(), "serving the web UI");
        *lock(&context.state::<WebState>()) = Some(server);
        Ok(())
    }

    fn is_running(&self, context: &NodeContext) -> bool {
        lock(&context.state::<WebState>()).is_some()
    }

    fn read_files(&self, context: &NodeContext) -> anyhow::Result<()> {
        lock(&context.state::<WebState>()).as_mut().map_or(Ok(()), WebServer::reload_certificate)
    }

    fn operations(&self) -> &'static [&'static str] {
        &[
            GetEndpoint::NAME,
            ListTargets::NAME,
            GetAuthority::NAME,
            ReplaceAuthority::NAME,
            ListSettings::NAME,
            ChangeSetting::NAME,
        ]
    }

    fn views(&self) -> &'static [&'static str] {
        &[GetEndpoint::NAME, ListTargets::NAME, GetAuthority::NAME]
    }

    fn serve_request(
        &self,
        context: &Arc<NodeContext>,
        request: &mut ControlRequest<'_>,
    ) -> Result<Value, Failure> {
        let server = || lock(&context.state::<WebState>()).as_ref().map(WebServer::handle);
        let failure = |error: anyhow::Error| Failure::new(Failure::OTHER, format!("{error:#}"));

        match request.op {
            GetEndpoint::NAME => {
                request.serve::<GetEndpoint>(|(), _| Ok(server().as_ref().map(WebHandle::endpoint)))
            }
            GetAuthority::NAME => request.serve::<GetAuthority>(|(), _| {
                server().as_ref().map(WebHandle::authority).transpose().map_err(failure)
            }),
            ReplaceAuthority::NAME => request.serve::<ReplaceAuthority>(|caller, _| {
                let caller = caller.as_deref().unwrap_or("root in a shell");
                server().map(|server| server.replace_authority(caller)).transpose().map_err(failure)
            }),
            ListTargets::NAME => {
                request.serve::<ListTargets>(|(), _| Ok(targets(&context.state::<RunningTarget>())))
            }
            ListSettings::NAME => request.serve::<ListSettings>(|(), _| Ok(web_settings::list(context))),
            ChangeSetting::NAME => {
                request.serve::<ChangeSetting>(|change, _| web_settings::change(context, &change))
            }
            _ => Err(request.unknown()),
        }
    }

    fn status(&self, context: &NodeContext, status: &mut DaemonStatus, problems: &mut Problems) {
        if let Some(server) = &*lock(&context.state::<WebState>()) {
            status.sections.insert("Page".into(), vec![server.url()]);
            problems.missing.extend(server.problems());
        }
    }

    fn stop(&self, context: &NodeContext, _: Duration) {
        let server = lock(&context.state::<WebState>()).take();
        drop(server);
    }
}
