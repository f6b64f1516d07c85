//! The guard's own process. Nothing in it waits for the daemon beyond the plan's limits.

use std::ffi::OsString;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fs, io};

use base::Root;
use ha_api::services::StopLun;
use ha_conf::rm::Operation;
use ha_services::manager::{GuardPlan, StopSequence};
use reactor::clock;
use runtime::control::ControlClient;
use runtime::{service, state, task};
use rustix::process::{Pid, PidfdFlags, Signal, kill_process_group, pidfd_open, pidfd_send_signal};
use rustix::system::{RebootCommand, reboot};

use super::files::{GuardFiles, Lease};
use crate::agents::{AgentCall, AgentOutcome, Agents, OcfCode, VolumeAgent};

/// The internal command that runs the guard. Its argument is the node's root directory.
pub const COMMAND: &str = "service-guard";

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const STOP_RETRY_DELAY: Duration = Duration::from_millis(500);

/// Runs the guard and returns its exit code.
pub fn main(arguments: &[OsString], volumes: VolumeAgent) -> i32 {
    let [_, root] = arguments else { return 2 };
    let root = Root::new(std::path::PathBuf::from(root));
    let files = GuardFiles::of(&root);

    service::logging::start(false);
    let _lock = match service::lock::acquire(&files.lock) {
        Ok(lock) => lock,
        Err(error) => {
            tracing::warn!(%error, "this guard does not start");
            return 1;
        }
    };

    let has_stopped = watch(files, &GuardAgents::new(&root, volumes), || reset_host(&root));

    service::logging::flush();
    i32::from(!has_stopped)
}

/// Runs the calls of a plan.
struct GuardAgents {
    root: Root,
    own: Agents,
}

impl GuardAgents {
    fn new(root: &Root, volumes: VolumeAgent) -> Arc<GuardAgents> {
        Arc::new(GuardAgents { root: root.clone(), own: Agents::new(root, volumes, Vec::new()) })
    }

    fn run(&self, call: &AgentCall) -> AgentOutcome {
        if !call.is_for_built_in_lun() {
            return self.own.run(call);
        }

        // Only the daemon knows when the LUN's last write has reached the disk.
        ControlClient::connect(&self.root)
            .and_then(|mut daemon| daemon.request::<StopLun>(call, Duration::from_millis(call.timeout_ms)))
            .unwrap_or_else(|error| AgentOutcome::because(OcfCode::Error, &error.to_string()))
    }
}

/// The guard's copy of the files. If a file becomes unreadable, its last content still applies.
struct Watch {
    files: GuardFiles,
    /// `None` once the guard is disarmed.
    lease: Option<Lease>,
    plan: GuardPlan,
    /// The process that wrote the lease. Unlike its ID, this never comes to mean another process.
    daemon: Option<OwnedFd>,
}

impl Watch {
    /// Reads the lease, and returns how long ago its tolerance ended.
    fn overdue(&mut self) -> Option<Duration> {
        match self.files.read_lease() {
            Ok(lease) => {
                if self.lease.replace(lease).is_none_or(|before| before.daemon != lease.daemon) {
                    let pid = i32::try_from(lease.daemon).ok().and_then(Pid::from_raw);
                    self.daemon = pid.and_then(|pid| pidfd_open(pid, PidfdFlags::empty()).ok());
                }
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => self.lease = None,
            Err(_) => {}
        }

        if let Ok(Some(plan)) = state::read(&self.files.plan) {
            self.plan = plan;
        }

        let now = clock::now();
        let due = self.lease?.expiry + Duration::from_millis(self.plan.tolerance_ms);
        (due <= now).then(|| now.since(due))
    }

    /// Kills the daemon if it may still serve a LUN of the plan, in case the host cannot be reset.
    fn kill_serving_daemon(&self) {
        let mut calls = self.plan.sequences.iter().flat_map(|sequence| &sequence.calls);

        if let Some(daemon) = self.daemon.as_ref().filter(|_| calls.any(AgentCall::is_for_built_in_lun)) {
            // The daemon may have exited already.
            let _ = pidfd_send_signal(daemon, Signal::KILL);
        }
    }

    /// Whether the daemon has not reported all resources of `sequence` as stopped.
    fn is_planned(&self, sequence: &StopSequence) -> bool {
        let mut planned = self.plan.sequences.iter().flat_map(|planned| &planned.calls);
        planned.any(|planned| sequence.calls.iter().any(|call| call.resource == planned.resource))
    }
}

/// Waits until the guard is disarmed or has acted. Returns false if it had to call `reset`.
fn watch(files: GuardFiles, agents: &Arc<GuardAgents>, reset: impl FnOnce()) -> bool {
    let mut watch = Watch { files, lease: None, plan: GuardPlan::default(), daemon: None };

    loop {
        let overdue = watch.overdue();
        let Some(lease) = watch.lease else { return true };

        if overdue.is_some() && watch.plan.sequences.is_empty() {
            return true;
        }

        if overdue.is_some() {
            tracing::error!(
                "this node's cluster lease was not renewed; stopping the resources that no fence covers"
            );
            kill_starting_agents(lease.daemon, &watch.plan);

            if !stop_all(&mut watch, agents) {
                watch.kill_serving_daemon();
                reset();
                return false;
            }

            if let Err(error) = fs::write(&watch.files.acted, "") {
                tracing::error!(%error, "cannot tell the daemon that resources were stopped; run `pcs resource refresh`");
            }

            if watch.overdue().is_some() {
                return true;
            }
        }

        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Runs the plan until it is finished or the lease is renewed. Returns false as soon as a sequence exceeds its limit.
fn stop_all(watch: &mut Watch, agents: &Arc<GuardAgents>) -> bool {
    let is_cancelled = Arc::new(AtomicBool::new(false));
    let start = |sequence: StopSequence| {
        let (agents, is_cancelled, calls) =
            (Arc::clone(agents), Arc::clone(&is_cancelled), sequence.calls.clone());
        let limit_ms = sequence.limit_ms;
        let body = move || calls.into_iter().for_each(|call| stop(&agents, call, limit_ms, &is_cancelled));

        task::spawn("guard-stop", body).map(|task| (sequence, task))
    };

    let Ok(mut running) = watch.plan.sequences.clone().into_iter().map(start).collect::<io::Result<Vec<_>>>()
    else {
        return false;
    };

    while !running.is_empty() {
        std::thread::sleep(POLL_INTERVAL);
        running.retain(|(_, task)| !task.is_finished());

        let Some(overdue) = watch.overdue() else {
            is_cancelled.store(true, Ordering::Release);
            continue;
        };

        running.retain(|(sequence, _)| watch.is_planned(sequence));
        if running.iter().any(|(sequence, _)| overdue >= Duration::from_millis(sequence.limit_ms)) {
            return false;
        }
    }

    // A cancelled sequence has not stopped everything, so a second expiry needs a new round.
    let was_cancelled = is_cancelled.swap(true, Ordering::AcqRel);
    !was_cancelled || watch.overdue().is_none() || stop_all(watch, agents)
}

/// Repeats a stop until it succeeds. A demotion runs only once, because the stop that follows it decides.
fn stop(agents: &GuardAgents, mut call: AgentCall, limit_ms: u64, is_cancelled: &AtomicBool) {
    // Agents escalate to SIGKILL within their timeout.
    call.timeout_ms = call.timeout_ms.min(limit_ms);

    while !is_cancelled.load(Ordering::Acquire) {
        let outcome = agents.run(&call);
        let operation = call.operation.as_str();
        tracing::warn!(resource = %call.resource, reason = %outcome.reason, "{operation}: {}", outcome.code.description());

        if matches!(outcome.code, OcfCode::Ok | OcfCode::NotRunning) || call.operation != Operation::Stop {
            return;
        }

        std::thread::sleep(STOP_RETRY_DELAY);
    }
}

/// Kills the daemon's agents that are starting or promoting a planned resource. They could otherwise succeed after the stop, because a
/// hung daemon does not enforce their timeouts.
fn kill_starting_agents(daemon: u32, plan: &GuardPlan) {
    let is_starting = |process: &std::path::Path| {
        let status = fs::read_to_string(process.join("status")).ok()?;
        status.lines().find(|line| *line == format!("PPid:\t{daemon}"))?;

        let environment = fs::read(process.join("environ")).ok()?;
        let environment = String::from_utf8_lossy(&environment);
        let value = |name: &str| environment.split('\0').find_map(|entry| entry.strip_prefix(name));
        let instance = value("OCF_RESOURCE_INSTANCE=")?;
        let names = [instance, instance.rsplit_once(':').map_or(instance, |(name, _)| name)];
        let mut calls = plan.sequences.iter().flat_map(|sequence| &sequence.calls);

        Some(
            matches!(value("OCF_RESKEY_CRM_meta_name=")?, "start" | "promote" | "migrate_from")
                && calls.any(|call| names.contains(&call.resource.as_str())),
        )
    };

    for entry in fs::read_dir("/proc").into_iter().flatten().flatten() {
        let pid = entry.file_name().to_str().and_then(|name| Pid::from_raw(name.parse().ok()?));
        if let Some(pid) = pid.filter(|_| is_starting(&entry.path()) == Some(true)) {
            // The agent may have exited in the meantime.
            let _ = kill_process_group(pid, Signal::KILL);
        }
    }
}

/// Resets the host without syncing, because other nodes are about to use its disks.
fn reset_host(root: &Root) {
    if !root.is_system() {
        return tracing::error!(
            "a resource did not stop in time; the host is not reset, because this node runs with --root and shares it"
        );
    }

    tracing::error!("a resource did not stop in time, and another node may start it; resetting this host");
    if let Err(error) = reboot(RebootCommand::Restart) {
        tracing::error!(%error, "cannot reset this host; power it off now");
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::os::unix::process::ExitStatusExt;

    use super::*;

    /// Runs a guard whose lease has expired. Returns the calls that the script has received, and whether the host was reset.
    fn run_guard(is_armed: bool, exit_code: u8, limit_ms: u64) -> (String, bool) {
        let directory = world::TestDir::new();
        let script = directory.program("server", &format!("echo $1 >>$0.calls; exit {exit_code}"));
        let root = Root::new(script.parent().unwrap());
        let files = GuardFiles::of(&root);

        let call = AgentCall {
            operation: Operation::Stop,
            resource: "server".into(),
            agent: "script".into(),
            parameters: vec![("file".into(), script.display().to_string())],
            meta: Vec::new(),
            timeout_ms: 60_000,
            interval_ms: 0,
        };
        let plan =
            GuardPlan { tolerance_ms: 0, sequences: vec![StopSequence { limit_ms, calls: vec![call] }] };

        state::write(&files.plan, &plan, 0o600).unwrap();
        if is_armed {
            files.write_lease(Lease { expiry: clock::now(), daemon: u32::MAX }).unwrap();
        }

        let is_reset = Cell::new(false);
        watch(files, &GuardAgents::new(&root, VolumeAgent::NONE), || is_reset.set(true));

        (fs::read_to_string(script.with_extension("calls")).unwrap_or_default(), is_reset.get())
    }

    #[test]
    fn expired_lease_stops_the_resources() {
        assert_eq!(run_guard(true, 0, 60_000), ("stop\n".into(), false));
    }

    #[test]
    fn failed_stop_resets_the_host() {
        assert!(run_guard(true, 1, 300).1);
    }

    #[test]
    fn daemon_that_does_not_stop_its_lun_is_killed() {
        let directory = world::TestDir::new();
        let files = GuardFiles::of(directory.root());
        let mut daemon = std::process::Command::new("sleep").arg("600").spawn().unwrap();

        let call = AgentCall {
            operation: Operation::Stop,
            resource: "lun".into(),
            agent: "ocf:plinth:iSCSILogicalUnit".into(),
            parameters: Vec::new(),
            meta: Vec::new(),
            timeout_ms: 60_000,
            interval_ms: 0,
        };
        let sequences = vec![StopSequence { limit_ms: 300, calls: vec![call] }];
        state::write(&files.plan, &GuardPlan { tolerance_ms: 0, sequences }, 0o600).unwrap();
        files.write_lease(Lease { expiry: clock::now(), daemon: daemon.id() }).unwrap();

        let is_reset = Cell::new(false);
        watch(files, &GuardAgents::new(directory.root(), VolumeAgent::NONE), || is_reset.set(true));

        assert!(is_reset.get());
        assert_eq!(daemon.wait().unwrap().signal(), Some(Signal::KILL.as_raw()));
    }

    #[test]
    fn disarmed_guard_stops_nothing() {
        assert_eq!(run_guard(false, 0, 60_000), (String::new(), false));
    }
}
