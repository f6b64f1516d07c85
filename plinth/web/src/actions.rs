//! Administrative actions in the web UI. The UI first shows a plan, with the equivalent command, and carries it out on confirmation.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Error, Result, anyhow, bail, ensure};
use base::shell_command;
use ha_api::cluster::{GetClusterStatus, RunFenceDrill};
use ha_api::services::{Administer, GetConfiguration, GetOutline, Preview, WaitUntilSettled};
use ha_cluster::node::api::DrillCheck;
use ha_conf::draft::Draft;
use ha_services::manager::api::{AdminRequest, ManagerStatus, PreviewRequest, ServiceState, WaitRequest};
use pool_api::procedures::{self, MaintenanceOptions, SiteTask, Task, TaskAction, TaskFlags};
use replicator_formats::wire::ConnectionState;
use runtime::control::Operation;

use crate::api::{Action, Job, Overview, Plan};
use crate::app_state::AppState;
use crate::facts::HostRole;
use crate::guard::ApiError;
use crate::history::pool_client;
use crate::jobs::{RUNNING_MAX, StartError};
use crate::peer_channel::PeerRequest;
use crate::provisioning::helper::run_helper;
use crate::status_cache::StatusCache;
use crate::{configuration, overview, pollers, run_blocking};

/// The timeout for services to stop and start, and for fence devices to respond.
const ACTION_TIMEOUT: Duration = Duration::from_secs(600);
/// The poll interval for a verify's progress.
const VERIFY_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How many consecutive polls may get no reply. A few missed polls are tolerated, because a verify takes hours.
const MISSED_POLLS_MAX: u32 = 10;

fn call_daemon<O: Operation>(cache: &StatusCache, request: &O::Request) -> Result<O::Reply> {
    tool::request::<O>(&cache.options.root, request, tool::SHORT_REQUEST_TIMEOUT).map_err(Error::msg)
}

fn command(action: &Action) -> Vec<String> {
    let words = match action {
        Action::Configure(_) => Vec::new(),
        Action::Move { service, to } => vec!["clusvcadm", "-r", service, "-m", to],
        Action::Drain { node } => vec!["pcs", "node", "standby", node, "--wait"],
        Action::Undrain { node } => vec!["pcs", "node", "unstandby", node, "--wait"],
        Action::Verify { resource, .. } => vec!["drbdadm", "verify", resource],
        Action::Drill => vec!["plinth", "fence", "--drill"],
    };
    words.into_iter().map(str::to_owned).collect()
}

/// Plans `action` against the current state, without changing anything.
pub async fn plan(app: &AppState, action: &Action) -> Result<Plan, ApiError> {
    app.peers.register_viewer().await;
    let overview = overview::of(&app.peers.snapshots());
    let cache = Arc::clone(&app.cache);
    let action = action.clone();

    let work = move || {
        let stall_reason = cache.unresponsive_subsystems().remove(pollers::SERVICES);
        let plan = match (&action, stall_reason) {
            (Action::Verify { host, resource }, _) => plan_verify(&overview, host, resource),
            (Action::Drill, _) => plan_drill(&overview),
            (_, Some(reason)) => Err(Error::msg(reason)),
            (Action::Configure(edit), _) => edit.plan(&cache),
            (Action::Move { service, to }, _) => plan_move(&cache, &overview, service, to),
            (Action::Drain { node }, _) => plan_drain(&cache, &overview, node, true),
            (Action::Undrain { node }, _) => plan_drain(&cache, &overview, node, false),
        };

        Ok(Plan { command: base::ShellCommand::from_words(command(&action)).into(), ..plan? })
    };

    run_blocking(work).await.map_err(|error| ApiError::Refused(format!("{error:#}")))
}

fn check_node(overview: &Overview, name: &str) -> Result<()> {
    let is_known =
        overview.machines.iter().any(|host| host.name == name && host.role == HostRole::Node.name());
    if is_known && !name.starts_with('-') { Ok(()) } else { Err(anyhow!("the cluster has no node {name:?}")) }
}

fn steps(cache: &StatusCache, preview: &PreviewRequest) -> Result<Vec<String>> {
    let waves: Vec<Vec<String>> = call_daemon::<Preview>(cache, preview)?;
    Ok(waves.iter().map(|wave| wave.join(", ")).collect())
}

fn plan_move(cache: &StatusCache, overview: &Overview, service: &str, to: &str) -> Result<Plan> {
    check_node(overview, to)?;
    if !overview.services.iter().any(|known| known.name == service) {
        bail!("the cluster has no service {service:?}");
    }

    let request = AdminRequest::Move { service: service.to_owned(), node: Some(to.to_owned()) };
    let steps = steps(cache, &PreviewRequest { text: None, request: Some(request) })?;
    let mut warnings = vec!["The service is unavailable until it has started on the new node.".to_owned()];
    let rm = ha_conf::rm::read(&call_daemon::<GetOutline>(cache, &())?).map(|reading| reading.rm);
    if rm.iter().flat_map(|rm| &rm.services).any(|known| known.name == service && known.tree.is_none()) {
        warnings.push(format!(
            "The move leaves no constraint: if the service's scores prefer another node to {to}, it moves back."
        ));
    }

    Ok(Plan { title: format!("Move {service} to {to}"), steps, warnings, ..Plan::default() })
}

/// Fails if `plinth node maintenance` would refuse the node. Without pools, the nodes may have no way to ask each other.
fn check_maintenance(cache: &StatusCache, node: &str) -> Result<()> {
    if pool_client(&cache.options.root).scope(None)?.is_empty() {
        return Ok(());
    }

    let task = Task {
        action: TaskAction::Site(SiteTask::BeginMaintenance(
            Some(node.to_owned()),
            MaintenanceOptions { force: false },
        )),
        flags: TaskFlags { confirm: false, dry_run: true, ignore_checks: false },
        preconditions: Vec::new(),
        job: procedures::Job::default(),
        job_file: None,
    };
    run_helper(cache, task)?.error.map_or(Ok(()), |failure| Err(failure.into()))
}

fn plan_drain(cache: &StatusCache, overview: &Overview, node: &str, should_drain: bool) -> Result<Plan> {
    check_node(overview, node)?;
    if !overview.cluster.as_ref().is_some_and(|cluster| cluster.quorate) {
        bail!("cannot change the cluster configuration without quorum");
    }

    let text: String = call_daemon::<GetConfiguration>(cache, &())?;
    let mut draft = Draft::open(&text).map_err(Error::msg)?;
    if draft.is_node_in_mode(node, "standby") == should_drain {
        bail!("{node} is {}", if should_drain { "already drained" } else { "not drained" });
    }

    if should_drain {
        check_maintenance(cache, node)?;
    }

    draft.set_node_mode(node, "standby", should_drain);
    let service_steps =
        steps(cache, &PreviewRequest { text: Some(draft.text().map_err(Error::msg)?), request: None })?;

    let (title, first) = match should_drain {
        true => (format!("Drain {node}"), format!("put {node} in standby, in cluster.conf on all nodes")),
        false => {
            (format!("Undrain {node}"), format!("take {node} out of standby, in cluster.conf on all nodes"))
        }
    };

    let mut warnings = Vec::new();
    for service in overview.services.iter().filter(|service| should_drain && service.owners == [node]) {
        let has_no_alternative = !service.placements.is_empty()
            && !service.placements.iter().any(|placement| placement.allowed && placement.node != node);
        warnings.extend(
            has_no_alternative
                .then(|| format!("{} will stop, because it cannot run on any other node.", service.name)),
        );
    }

    warnings.extend(should_drain.then(|| {
        format!("{node} remains a member. Mounts, replicas and real servers that are not cluster services keep running on it.")
    }));

    Ok(Plan { title, steps: [vec![first], service_steps].concat(), warnings, ..Plan::default() })
}

fn plan_verify(overview: &Overview, host: &str, resource: &str) -> Result<Plan> {
    if host != overview.machine {
        check_node(overview, host)?;
    }

    let mut steps = Vec::new();
    for replica in overview.replicas.iter().filter(|replica| replica.resource == resource) {
        let Some(side) = replica.sides.iter().find(|side| side.machine == host) else { continue };
        if side.connection != ConnectionState::Connected.to_string() {
            bail!(
                "cannot verify {}: its connection state is {}, but must be Connected",
                side.device,
                side.connection
            );
        }

        let size = tool::size::text(replica.size_bytes);
        steps.push(format!("read all {size} of {} on {host} and on its peer, and compare them", side.device));
    }

    if steps.is_empty() {
        bail!("{host} does not report a resource {resource:?}");
    }

    steps.push("mark the blocks that differ, without copying any data".into());
    let warnings = vec!["The device remains available, but is slower during the verify.".into()];
    Ok(Plan { title: format!("Verify {resource} from {host}"), steps, warnings, ..Plan::default() })
}

fn plan_drill(overview: &Overview) -> Result<Plan> {
    overview.cluster.as_ref().context("this host is not in a cluster")?;
    let step = |node: &crate::api::Machine| match node.fence_methods.as_slice() {
        [] => format!("report that {} has no fence method", node.name),
        methods => format!("check the fence devices of {}: {}", node.name, methods.join(", ")),
    };

    let steps =
        overview.machines.iter().filter(|host| host.role == HostRole::Node.name()).map(step).collect();
    let warnings = vec!["No node is fenced.".into()];
    Ok(Plan { title: format!("Fence drill from {}", overview.machine), steps, warnings, ..Plan::default() })
}

/// Starts the action that `user` confirmed, unless its plan has changed since.
pub async fn start_action(
    app: &Arc<AppState>,
    action: Action,
    confirmed: &Plan,
    user: &str,
    from: IpAddr,
) -> Result<Job, ApiError> {
    if plan(app, &action).await?.steps != confirmed.steps {
        return Err(ApiError::Refused(
            "the plan has changed since it was shown, so nothing was done; request a new plan".into(),
        ));
    }

    let work = execute(Arc::clone(app), action);
    app.cache.jobs.start_action(&confirmed.title, user, from, work).map_err(|error| match error {
        StartError::Conflict(job) => {
            ApiError::Refused(format!("the same action is already running, started by {}", job.caller))
        }
        StartError::Overloaded => {
            ApiError::Refused(format!("too many running actions; the limit is {RUNNING_MAX}"))
        }
        StartError::Failed(error) => ApiError::Unavailable(error.message),
    })
}

async fn execute(app: Arc<AppState>, action: Action) -> Result<String> {
    let cache = Arc::clone(&app.cache);

    match action {
        Action::Verify { host, resource } => verify(&app, &host, &resource).await,
        Action::Configure(edit) => run_blocking(move || edit.execute(&cache.options.root)).await,
        Action::Move { service, to } => run_blocking(move || move_service(&cache, &service, &to)).await,
        Action::Drain { node } => run_blocking(move || drain(&cache, &node)).await,
        Action::Undrain { node } => run_blocking(move || undrain(&cache, &node)).await,
        Action::Drill => run_blocking(move || drill(&cache)).await,
    }
}

/// Waits until the cluster has finished all actions that follow from `config_version`.
fn wait_until_settled(cache: &StatusCache, config_version: u64) -> Result<ManagerStatus> {
    let wait = WaitRequest { config_version, limit_ms: tool::LONG_REQUEST_TIMEOUT.as_millis() as u64 };
    let settled = || -> Result<_> {
        let status =
            tool::request::<WaitUntilSettled>(&cache.options.root, &wait, 2 * tool::LONG_REQUEST_TIMEOUT)?;
        Ok((status.settled && status.config_version >= config_version).then_some(status))
    };

    tool::wait_for(Some(ACTION_TIMEOUT), settled)?
        .context("Services are still starting or stopping; see `pcs status`.")
}

fn move_service(cache: &StatusCache, name: &str, to: &str) -> Result<String> {
    let request = AdminRequest::Move { service: name.to_owned(), node: Some(to.to_owned()) };
    tool::request::<Administer>(&cache.options.root, &request, ACTION_TIMEOUT)?;

    // The request also succeeds if the service has started on another node.
    let status = wait_until_settled(cache, 0)?;
    let service = status
        .services
        .iter()
        .find(|service| service.name == name)
        .with_context(|| format!("{name} no longer exists."))?;
    let owners = if service.owners.is_empty() { "no node".to_owned() } else { service.owners.join(", ") };
    let text = format!("{name} is {} on {owners}.", service.state.as_str());

    if service.state == ServiceState::Started && service.owners.iter().any(|owner| owner == to) {
        Ok(text)
    } else {
        bail!("{text} See `{}`.", shell_command!("plinth service explain {}", name))
    }
}

fn set_standby(cache: &StatusCache, node: &str, is_on: bool) -> Result<ManagerStatus> {
    let mut draft = configuration::open(&cache.options.root)?;
    draft.set_node_mode(node, "standby", is_on);

    let committed = configuration::commit(&cache.options.root, draft)?;
    wait_until_settled(cache, committed.to)
}

fn drain(cache: &StatusCache, node: &str) -> Result<String> {
    let status = set_standby(cache, node, true)?;
    let remaining = status.services.iter().filter(|service| service.owners.iter().any(|owner| owner == node));

    match remaining.map(|service| service.name.as_str()).collect::<Vec<_>>().as_slice() {
        [] => Ok(format!("{node} is in standby and runs no services.")),
        remaining => Err(anyhow!("{node} is in standby, but still runs {}.", remaining.join(", "))),
    }
}

fn undrain(cache: &StatusCache, node: &str) -> Result<String> {
    set_standby(cache, node, false).map(|_| format!("{node} can run services again."))
}

fn drill(cache: &StatusCache) -> Result<String> {
    let cluster = call_daemon::<GetClusterStatus>(cache, &())?;
    let checks = tool::request::<RunFenceDrill>(&cache.options.root, &(), ACTION_TIMEOUT)?;

    let line = |check: &DrillCheck| {
        let node = cluster.nodes.iter().find(|node| node.id == check.node);
        let name = node.map_or_else(|| format!("node {}", check.node), |node| node.name.clone());

        match &check.problem {
            None => {
                format!("{name}, method {}: {} works ({} ms).", check.method, check.device, check.took_ms)
            }
            Some(problem) if check.device.is_empty() => format!("{name}: {problem}"),
            Some(problem) => format!("{name}, method {}: {} failed: {problem}", check.method, check.device),
        }
    };
    let report = Vec::from_iter(checks.iter().map(line)).join("\n");

    ensure!(checks.iter().all(|check| check.problem.is_none()), "{report}");
    Ok(format!("{report}\nAll nodes can be fenced from this node."))
}

async fn verify(app: &AppState, host: &str, resource: &str) -> Result<String> {
    app.peers
        .request::<()>(host, PeerRequest::Verify(resource.to_owned()))
        .await
        .map_err(|error| Error::msg(error.into_error_message()))?;

    let mut missed_polls = 0;
    loop {
        tokio::time::sleep(VERIFY_POLL_INTERVAL).await;
        match app.peers.request::<Option<u64>>(host, PeerRequest::Verified(resource.to_owned())).await {
            Ok(None) => missed_polls = 0,
            Ok(Some(0)) => return Ok("The verify has finished. No blocks are out of sync.".into()),
            Ok(Some(bytes)) => {
                let size = tool::size::text(bytes);
                bail!(
                    "{size} out of sync; run `{}` for the next steps.",
                    shell_command!("plinth replica explain {}", resource)
                );
            }
            Err(ApiError::Unavailable(_)) if missed_polls < MISSED_POLLS_MAX => missed_polls += 1,
            Err(error) => {
                bail!("The verify started, but its result is unavailable: {}", error.into_error_message());
            }
        }
    }
}
