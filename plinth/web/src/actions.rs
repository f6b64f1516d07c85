//! Administrative actions in the web UI. The UI first shows a plan, and on confirmation runs the command that the plan shows.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context as _, Error, Result, anyhow, bail};
use control::Operation;
use ha_conf::draft::Draft;
use ha_manager::api::{AdminRequest, ManagerStatus, PreviewRequest, ServiceState, WaitRequest};
use ha_runner::operations::{GetConfiguration, GetOutline, Preview, WaitUntilSettled};
use replicator_wire::ConnectionState;

use crate::api::{Action, Event, HealthLevel, Job, JobState, Overview, Plan};
use crate::explain::typed;
use crate::facts::HostRole;
use crate::guard::ApiError;
use crate::peer_channel::PeerRequest;
use crate::routes::AppState;
use crate::status_cache::StatusCache;
use crate::timeline::{EventKind, event};
use crate::{lock, now_ms, overview, pollers, run_blocking};

/// The maximum number of jobs that are listed, and that run concurrently.
const JOBS_MAX: usize = 20;
const RUNNING_MAX: usize = 8;
/// The timeout for services to stop and start, and for fence devices to respond.
const ACTION_TIMEOUT: Duration = Duration::from_secs(600);
const RESULT_CHARS_MAX: usize = 8000;
/// The poll interval for a verify's progress.
const VERIFY_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How many consecutive polls may go unanswered. Some are tolerated because a verify takes hours.
const MISSED_POLLS_MAX: u32 = 10;

/// The recent jobs, newest first.
#[derive(Default)]
pub struct Jobs(Mutex<VecDeque<Job>>);

impl Jobs {
    pub fn list(&self) -> Vec<Job> {
        lock(&self.0).iter().cloned().collect()
    }

    fn add(&self, user: &str, title: &str) -> Result<Job, ApiError> {
        let mut all = lock(&self.0);
        let running = || all.iter().filter(|job| job.state == JobState::Running);
        if let Some(same) = running().find(|job| job.title == title) {
            return Err(ApiError::Refused(format!("{} has begun the same, and it is under way", same.user)));
        }
        if running().count() >= RUNNING_MAX {
            return Err(ApiError::Refused(format!(
                "{RUNNING_MAX} actions are under way, and no more are possible"
            )));
        }
        let id = all.front().map_or(1, |last| last.id + 1);
        let job =
            Job { id, at_ms: now_ms(), user: user.to_owned(), title: title.to_owned(), ..Job::default() };
        if let Some(over) =
            all.iter().rposition(|job| job.state != JobState::Running).filter(|_| all.len() >= JOBS_MAX)
        {
            all.remove(over);
        }
        all.push_front(job.clone());
        Ok(job)
    }
}

fn ask<O: Operation>(cache: &StatusCache, request: &O::Request) -> Result<O::Reply> {
    tool::request::<O>(&cache.options.root, request, tool::SHORT_REQUEST_TIMEOUT).map_err(Error::msg)
}

fn command(action: &Action) -> Vec<&str> {
    match action {
        Action::Move { service, to } => vec!["clusvcadm", "-r", service, "-m", to],
        Action::Drain { node } => vec!["pcs", "node", "standby", node, "--wait"],
        Action::Undrain { node } => vec!["pcs", "node", "unstandby", node, "--wait"],
        Action::Verify { resource, .. } => vec!["drbdadm", "verify", resource],
        Action::Drill => vec!["plinth", "fence", "--drill"],
    }
}

/// Plans `action` against the current state, without changing anything.
pub async fn plan(site: &AppState, action: &Action) -> Result<Plan, ApiError> {
    site.peers.watch().await;
    let (all, cache, action) =
        (overview::of(&site.peers.snapshots()), Arc::clone(&site.cache), action.clone());
    let work = move || {
        let silent = cache.unresponsive_subsystems().remove(pollers::SERVICES);
        let plan = match (&action, silent) {
            (Action::Verify { machine, resource }, _) => plan_verify(&all, machine, resource),
            (Action::Drill, _) => plan_drill(&all),
            (_, Some(why)) => Err(Error::msg(why)),
            (Action::Move { service, to }, _) => plan_move(&cache, &all, service, to),
            (Action::Drain { node }, _) => plan_drain(&cache, &all, node, true),
            (Action::Undrain { node }, _) => plan_drain(&cache, &all, node, false),
        };
        Ok(Plan { command: typed(&command(&action)), ..plan? })
    };
    run_blocking(work).await.map_err(|error| ApiError::Refused(format!("{error:#}")))
}

fn check_node(all: &Overview, name: &str) -> Result<()> {
    let is_known =
        all.machines.iter().any(|machine| machine.name == name && machine.role == HostRole::Node.name());
    if is_known && !name.starts_with('-') { Ok(()) } else { Err(anyhow!("the cluster has no node {name:?}")) }
}

fn steps(cache: &StatusCache, preview: &PreviewRequest) -> Result<Vec<String>> {
    let waves: Vec<Vec<String>> = ask::<Preview>(cache, preview)?;
    Ok(waves.iter().map(|wave| wave.join(", ")).collect())
}

fn plan_move(cache: &StatusCache, all: &Overview, service: &str, to: &str) -> Result<Plan> {
    check_node(all, to)?;
    if !all.services.iter().any(|known| known.name == service) {
        bail!("the cluster has no service {service:?}");
    }
    let wish = AdminRequest::Move { service: service.to_owned(), node: Some(to.to_owned()) };
    let steps = steps(cache, &PreviewRequest { text: None, wish: Some(wish) })?;
    let mut warnings = vec!["Its users wait until it has started there.".to_owned()];
    let rm = ha_conf::rm::read(&ask::<GetOutline>(cache, &())?).map(|reading| reading.rm);
    if rm.iter().flat_map(|rm| &rm.services).any(|known| known.name == service && known.tree.is_none()) {
        warnings.push(format!(
            "No constraint is left: where its scores prefer another node to {to}, it goes back."
        ));
    }
    Ok(Plan { title: format!("Move {service} to {to}"), steps, warnings, ..Plan::default() })
}

fn plan_drain(cache: &StatusCache, all: &Overview, node: &str, on: bool) -> Result<Plan> {
    check_node(all, node)?;
    if !all.cluster.as_ref().is_some_and(|cluster| cluster.quorate) {
        bail!("without quorum the cluster's configuration cannot be changed");
    }
    let text: String = ask::<GetConfiguration>(cache, &())?;
    let mut draft = Draft::open(&text).map_err(Error::msg)?;
    if draft.is_node_in_mode(node, "standby") == on {
        bail!("{node} is {}", if on { "drained already" } else { "not drained" });
    }
    draft.set_node_mode(node, "standby", on);
    let follow = steps(cache, &PreviewRequest { text: Some(draft.text().map_err(Error::msg)?), wish: None })?;
    let (title, first) = match on {
        true => (format!("Drain {node}"), format!("put {node} in standby, in cluster.conf on all nodes")),
        false => (
            format!("Let {node} take services again"),
            format!("take {node} out of standby, in cluster.conf on all nodes"),
        ),
    };
    let mut warnings = Vec::new();
    for service in all.services.iter().filter(|service| on && service.owners == [node]) {
        let stays = !service.places.is_empty()
            && !service.places.iter().any(|place| place.allowed && place.node != node);
        warnings.extend(stays.then(|| format!("{} may run on no other node: it stops.", service.name)));
    }
    warnings.extend(on.then(|| {
        format!("{node} stays a member. What is no service goes on there: mounts, replicas, real servers.")
    }));
    Ok(Plan { title, steps: [vec![first], follow].concat(), warnings, ..Plan::default() })
}

fn plan_verify(all: &Overview, machine: &str, resource: &str) -> Result<Plan> {
    if machine != all.machine {
        check_node(all, machine)?;
    }
    let mut steps = Vec::new();
    for replica in all.replicas.iter().filter(|replica| replica.resource == resource) {
        let Some(side) = replica.sides.iter().find(|side| side.machine == machine) else { continue };
        if side.connection != ConnectionState::Connected.to_string() {
            bail!("{} is {}, and has to be Connected", side.device, side.connection);
        }
        let size = tool::size::text(replica.size_bytes);
        steps.push(format!(
            "read all {size} of {} on {machine} and on its peer, and compare them",
            side.device
        ));
    }
    if steps.is_empty() {
        bail!("{machine} tells of no resource {resource:?}");
    }
    steps.push("mark the blocks that differ; nothing is copied".into());
    let warnings = vec!["The device stays in use, and is slower meanwhile.".into()];
    Ok(Plan { title: format!("Verify {resource} from {machine}"), steps, warnings, ..Plan::default() })
}

fn plan_drill(all: &Overview) -> Result<Plan> {
    all.cluster.as_ref().context("this machine is in no cluster")?;
    let step = |node: &crate::api::Machine| match node.fence_methods.as_slice() {
        [] => format!("find no method that would fence {}", node.name),
        methods => format!(
            "ask the devices that would fence {} whether they work: {}",
            node.name,
            methods.join(", ")
        ),
    };
    let steps =
        all.machines.iter().filter(|machine| machine.role == HostRole::Node.name()).map(step).collect();
    let warnings = vec!["Nobody is fenced.".into()];
    Ok(Plan { title: format!("Fence drill from {}", all.machine), steps, warnings, ..Plan::default() })
}

fn note(cache: &StatusCache, job: &Job, level: HealthLevel, what: &str) {
    let text = format!("{}: {what}", job.title);
    tracing::info!("web: {}: {}", job.user, base::text::shown(&text));
    cache.timeline.add([Event {
        at_ms: now_ms(),
        user: Some(job.user.clone()),
        ..event(EventKind::Action, level, text)
    }]);
}

/// Starts the action that `user` confirmed, unless its plan has changed since.
pub async fn begin(
    site: &Arc<AppState>,
    action: Action,
    confirmed: &Plan,
    user: &str,
    from: IpAddr,
) -> Result<Job, ApiError> {
    if plan(site, &action).await?.steps != confirmed.steps {
        return Err(ApiError::Refused(
            "something else would happen by now; nothing was done: ask for the plan again".into(),
        ));
    }
    let job = site.jobs.add(user, &confirmed.title)?;
    note(&site.cache, &job, HealthLevel::Ok, &format!("confirmed from {from}"));
    let (site, begun) = (Arc::clone(site), job.clone());
    tokio::spawn(async move {
        let result = execute(&site, action).await;
        let (state, level, word) = match result {
            Ok(_) => (JobState::Done, HealthLevel::Ok, "done"),
            Err(_) => (JobState::Failed, HealthLevel::Bad, "failed"),
        };
        let result = result.unwrap_or_else(|error| format!("{error:#}"));
        note(
            &site.cache,
            &job,
            level,
            &format!("{word}. {}", result.trim().lines().last().unwrap_or_default()),
        );
        if let Some(job) = lock(&site.jobs.0).iter_mut().find(|known| known.id == job.id) {
            (job.state, job.result) = (state, result.trim().chars().take(RESULT_CHARS_MAX).collect());
        }
    });
    Ok(begun)
}

async fn execute(site: &AppState, action: Action) -> Result<String> {
    if let Action::Verify { machine, resource } = &action {
        return verify(site, machine, resource).await;
    }
    let cache = Arc::clone(&site.cache);
    run_blocking(move || {
        let (is_done, output) = cache.run(&command(&action), ACTION_TIMEOUT)?;
        match &action {
            _ if !is_done => Err(Error::msg(output)),
            Action::Move { service, to } => arrived(&cache, service, to),
            Action::Drain { node } => emptied(&cache, node),
            Action::Undrain { node } => Ok(format!("{node} takes services again.")),
            Action::Verify { .. } | Action::Drill => Ok(output),
        }
    })
    .await
}

fn settled(cache: &StatusCache) -> Result<ManagerStatus> {
    let wait = WaitRequest { config_version: 0, limit_ms: ACTION_TIMEOUT.as_millis() as u64 };
    tool::request::<WaitUntilSettled>(
        &cache.options.root,
        &wait,
        ACTION_TIMEOUT + tool::SHORT_REQUEST_TIMEOUT,
    )
    .map_err(Error::msg)
}

/// Checks that the service runs on `to`, because the command succeeds if any node has taken it.
fn arrived(cache: &StatusCache, name: &str, to: &str) -> Result<String> {
    let status = settled(cache)?;
    let service = status
        .services
        .iter()
        .find(|service| service.name == name)
        .with_context(|| format!("{name} is gone."))?;
    let owners = if service.owners.is_empty() { "no node".to_owned() } else { service.owners.join(", ") };
    let text = format!("{name} is {} on {owners}.", service.state.word());
    if service.state == ServiceState::Started && service.owners.iter().any(|owner| owner == to) {
        Ok(text)
    } else {
        Err(Error::msg(text))
    }
}

fn emptied(cache: &StatusCache, node: &str) -> Result<String> {
    let status = settled(cache)?;
    let left = status.services.iter().filter(|service| service.owners.iter().any(|owner| owner == node));
    match left.map(|service| service.name.as_str()).collect::<Vec<_>>().as_slice() {
        [] => Ok(format!("{node} runs no service, and takes none.")),
        left => Err(anyhow!("{node} is in standby, and still has {}.", left.join(", "))),
    }
}

async fn verify(site: &AppState, machine: &str, resource: &str) -> Result<String> {
    site.peers
        .ask::<()>(machine, PeerRequest::Verify(resource.to_owned()))
        .await
        .map_err(|error| Error::msg(error.into_error_message()))?;
    let mut silences = 0;
    loop {
        tokio::time::sleep(VERIFY_POLL_INTERVAL).await;
        match site.peers.ask::<Option<u64>>(machine, PeerRequest::Verified(resource.to_owned())).await {
            Ok(None) => silences = 0,
            Ok(Some(0)) => return Ok("The comparison has ended, and no block is marked as different.".into()),
            Ok(Some(bytes)) => {
                let size = tool::size::text(bytes);
                bail!("{size} differ; `plinth replica explain {resource}` says what to do.");
            }
            Err(ApiError::Unavailable(_)) if silences < MISSED_POLLS_MAX => silences += 1,
            Err(refusal) => {
                bail!("It has begun, and has no result: {}", refusal.into_error_message());
            }
        }
    }
}
