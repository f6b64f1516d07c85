//! Derives the state of each server in a service from its checks, the quorum and the time.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use base::Mono;
use serde::{Deserialize, Serialize};

use crate::director::DirectorEffect;
use crate::director::manual_changes::MergedService;
use crate::director::retained_state::DrainedServer;
use crate::model::check::{Check, CheckHealth, Dialogue, Probe};
use crate::model::desired::{DesiredServer, DesiredService};
use crate::model::{Scheduler, Server, Service, ServiceKey, ServiceStats, WEIGHT_MAX};

/// Number of steps in a slow start. During a slow start, all of the service's weights are multiplied by this number, because a weight
/// of 1 could not otherwise ramp up.
const SLOW_START_STEPS: u32 = 10;
/// How long a removed server keeps its connections if no file specifies a drain timeout any more.
const DEFAULT_DRAIN_TIMEOUT: Duration = Duration::from_secs(900);
/// Number of hash buckets of the sh scheduler. They are assigned to the first servers in the list.
const SH_BUCKETS: usize = 256;
/// Maximum number of weight-0 servers per server in use. Above this ratio, mh may give no bucket to the servers in use.
const UNUSED_PER_USED_MAX: usize = 7;
const ISCSI_PORT: u16 = 3260;

/// A server's state, which determines whether it gets new connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RealServerState {
    /// The server accepts new connections.
    Up,
    /// The server has recovered, and its weight is ramping up.
    Starting,
    /// The server's weight is 0.
    Quiesced,
    /// The server is waiting for its first check.
    Unchecked,
    /// A check is failing.
    Down,
    /// The server was drained with `plinth lvs drain`.
    Drained,
    /// The server was removed from its file, but still has connections.
    Leaving,
    /// The server is up, but too few other servers are.
    NoQuorum,
    /// The sorry server, while it replaces the other servers.
    Sorry,
    /// The sorry server, while it is not needed.
    #[serde(rename = "spare")]
    Standby,
    /// The server is in its file, but was deleted with ipvsadm.
    Deleted,
}

impl RealServerState {
    /// The state's name for display.
    pub fn as_str(self) -> &'static str {
        match self {
            RealServerState::Up => "up",
            RealServerState::Starting => "starting",
            RealServerState::Quiesced => "quiesced",
            RealServerState::Unchecked => "unchecked",
            RealServerState::Down => "down",
            RealServerState::Drained => "drained",
            RealServerState::Leaving => "leaving",
            RealServerState::NoQuorum => "no-quorum",
            RealServerState::Sorry => "sorry",
            RealServerState::Standby => "spare",
            RealServerState::Deleted => "deleted",
        }
    }

    /// Whether the server's templates and UDP connections are expired immediately, so that their clients move to other servers.
    pub(crate) fn evicts_bound_clients(self) -> bool {
        matches!(
            self,
            RealServerState::Down
                | RealServerState::Leaving
                | RealServerState::Standby
                | RealServerState::Drained
        )
    }
}

/// The desired state of a service in the plane.
#[derive(Clone, Debug)]
pub(crate) struct ServicePlan {
    pub service: Service,
    /// The service is no longer configured.
    pub is_leaving: bool,
    pub has_quorum: bool,
    /// The servers, oldest first.
    pub servers: Vec<PlannedServer>,
}

impl ServicePlan {
    /// Returns the service with additional scheduler flags, so that sh, mh and dh do not refuse the clients of a server that is out
    /// of rotation.
    ///
    /// Such a server stays in the plane with weight 0, so that its connections survive. If keepalived would have removed the server,
    /// it gets no hash bucket (flag-3). If ipvsadm still lists the server, it keeps its buckets and only its own clients move
    /// (flag-1). However, flag-3 is also set if servers of weight 0 could fill all buckets. A server whose configured weight is 0
    /// behaves as in ip_vs.
    pub fn effective_service(&self) -> Service {
        let mut service = self.service.clone();
        if matches!(service.scheduler, Scheduler::Sh | Scheduler::Mh | Scheduler::Dh) {
            let used = self.servers.iter().filter(|p| p.server.weight > 0).count();
            let unused = self.servers.len() - used;
            let is_crowded = unused >= SH_BUCKETS || unused > UNUSED_PER_USED_MAX * used.max(1);

            for planned in self.servers.iter().filter(|p| p.is_out_of_rotation) {
                service.flags.fallback = true;
                service.flags.third |= is_crowded
                    || planned.listed.is_none()
                    || planned.state == RealServerState::Standby
                    || service.scheduler == Scheduler::Dh;
            }
        }

        service
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct PlannedServer {
    pub server: Server,
    pub state: RealServerState,
    /// The weight that ipvsadm lists, or `None` if it does not list the server.
    pub listed: Option<u32>,
    /// The weight is 0 because of a check or the director, not because the administrator set it.
    pub is_out_of_rotation: bool,
}

impl PlannedServer {
    fn out_of_rotation(server: Server, state: RealServerState, is_listed: bool) -> PlannedServer {
        PlannedServer {
            server: Server { weight: 0, ..server },
            state,
            listed: is_listed.then_some(0),
            is_out_of_rotation: true,
        }
    }
}

/// The past state of a service that affects its next plan.
#[derive(Debug, Default)]
pub(crate) struct ServiceHistory {
    servers: BTreeMap<SocketAddr, ServerHistory>,
    has_quorum: Option<bool>,
    /// The drain timeout that the service's file last specified.
    drain_timeout: Option<Duration>,
}

#[derive(Debug, Default)]
struct ServerHistory {
    /// `None` if the server does not come from a file, or has not been evaluated yet.
    is_up: Option<bool>,
    /// When the server's slow start began. It is `Mono::NEVER` while the server is down or drained.
    recovered_at: Option<Mono>,
    draining_since: Option<Mono>,
    is_iscsi: bool,
}

/// The inputs to a plan at one moment.
pub(crate) struct PlanInputs<'a> {
    pub health: &'a BTreeMap<Check, CheckHealth>,
    pub drains: &'a [DrainedServer],
    pub now: Mono,
}

impl ServiceHistory {
    pub fn restore_health(&mut self, server: SocketAddr, is_up: bool) {
        self.servers.entry(server).or_default().is_up = Some(is_up);
    }

    pub fn verdicts(&self) -> impl Iterator<Item = (SocketAddr, bool)> {
        self.servers.iter().filter_map(|(address, history)| Some((*address, history.is_up?)))
    }

    pub fn is_iscsi(&self, key: &ServiceKey, server: SocketAddr) -> bool {
        [key.port(), server.port()].contains(&ISCSI_PORT)
            || self.servers.get(&server).is_some_and(|p| p.is_iscsi)
    }

    /// Implements keepalived's `omega`: queues the scripts as if all servers had gone down and the quorum was lost.
    pub fn shutdown(&mut self, desired: &DesiredService, effects: &mut Vec<DirectorEffect>) {
        let had_quorum = self.has_quorum.take() == Some(true);
        if desired.omega {
            let is_up = |s: &&DesiredServer| {
                self.servers.get(&s.server.address).is_some_and(|p| p.is_up == Some(true))
            };
            let scripts =
                desired.servers.iter().filter(is_up).filter_map(|server| server.notify_down.clone());

            effects.extend(
                scripts.chain(desired.quorum_down.clone().filter(|_| had_quorum)).map(DirectorEffect::Run),
            );
        }
    }

    pub fn plan(
        &mut self,
        merged: &MergedService<'_>,
        inputs: &PlanInputs<'_>,
        effects: &mut Vec<DirectorEffect>,
    ) -> ServicePlan {
        let key = merged.service.key;
        let file_servers: BTreeMap<SocketAddr, &DesiredServer> =
            merged.file.iter().flat_map(|file| &file.servers).map(|s| (s.server.address, s)).collect();

        let mut servers: Vec<PlannedServer> = (merged.servers.iter())
            .map(|server| {
                self.plan_server(&key, *server, file_servers.get(&server.address).copied(), inputs, effects)
            })
            .collect();

        let mut has_quorum = true;
        if let Some(file) = merged.file {
            self.drain_timeout = Some(Duration::from_millis(file.drain_ms.into()));
            has_quorum = self.update_quorum(file, &servers, effects);
            self.apply_slow_start(merged.service.scheduler, file.slow_start_ms, &mut servers, inputs.now);

            if let Some(sorry) = file.sorry {
                plan_sorry_server(sorry, has_quorum, file, &file_servers, &mut servers);
            }
        }

        ServicePlan { service: merged.service.clone(), is_leaving: false, has_quorum, servers }
    }

    fn plan_server(
        &mut self,
        key: &ServiceKey,
        mut server: Server,
        desired: Option<&DesiredServer>,
        inputs: &PlanInputs<'_>,
        effects: &mut Vec<DirectorEffect>,
    ) -> PlannedServer {
        let history = self.servers.entry(server.address).or_default();
        history.draining_since = None;

        let configured_weight = server.weight;
        let is_drained = inputs.drains.iter().any(|drain| drain.covers(server.address));

        if let Some(desired) = desired {
            let health = || desired.checks.iter().map(|check| (check, inputs.health.get(check)));
            let failing =
                health().find_map(|(check, h)| h.filter(|h| h.is_up == Some(false)).map(|h| (check, h)));
            let all_pass = health().all(|(_, health)| health.is_some_and(|h| h.is_up == Some(true)));
            let was_up = history.is_up.unwrap_or(!desired.alpha || desired.checks.is_empty());

            // A new check has no effect until its first verdict.
            let is_up = all_pass || (was_up && failing.is_none());
            let name = format!("{key}: {}", server.address);

            if let Some((check, health)) = failing.filter(|_| was_up) {
                let reason = health.last_error.as_deref().unwrap_or("check failed");
                effects
                    .push(DirectorEffect::Warning(format!("{name} is down: {}: {reason}", check.describe())));
                effects.extend(desired.notify_down.clone().map(DirectorEffect::Run));
            } else if is_up && !was_up {
                effects.push(DirectorEffect::LogInfo(format!("{name} is up")));
                effects.extend(desired.notify_up.clone().map(DirectorEffect::Run));
            }

            history.is_up = Some(is_up);
            history.is_iscsi = desired
                .checks
                .iter()
                .any(|check| matches!(check.probe, Probe::Dialogue(Dialogue::Iscsi { .. }, _)));

            if !is_up {
                history.recovered_at = Some(Mono::NEVER);
                let state =
                    if failing.is_some() { RealServerState::Down } else { RealServerState::Unchecked };
                return PlannedServer::out_of_rotation(server, state, desired.inhibit);
            }

            // A weight set with ipvsadm overrides the weights that checks request.
            if server.weight == desired.server.weight {
                let requested = health().filter_map(|(_, health)| health?.weight).min();
                server.weight = requested.unwrap_or(server.weight).min(WEIGHT_MAX);
            }
        } else {
            history.is_up = None;
        }

        if is_drained {
            history.recovered_at = Some(Mono::NEVER);
            return PlannedServer::out_of_rotation(server, RealServerState::Drained, true);
        }

        history.recovered_at = history.recovered_at.map(|at| at.min(inputs.now));
        let state = if server.weight == 0 { RealServerState::Quiesced } else { RealServerState::Up };
        let is_out_of_rotation = server.weight == 0 && configured_weight > 0;
        PlannedServer { server, state, listed: Some(server.weight), is_out_of_rotation }
    }

    /// Determines whether the service has its quorum. If it has gained or lost the quorum, queues the log lines and scripts.
    fn update_quorum(
        &mut self,
        file: &DesiredService,
        servers: &[PlannedServer],
        effects: &mut Vec<DirectorEffect>,
    ) -> bool {
        let sum: u64 = servers.iter().map(|planned| u64::from(planned.server.weight)).sum();
        let quorum = u64::from(file.quorum);
        let hysteresis = u64::from(file.hysteresis);
        let had_quorum = self.has_quorum.unwrap_or(!file.servers.iter().any(|server| server.alpha));
        let needed = if had_quorum { quorum.saturating_sub(hysteresis) } else { quorum + hysteresis }.max(1);
        let has_quorum = sum >= needed;

        let key = file.service.key;

        // The messages say "of real servers", because in a cluster "quorum" alone would be mistaken for the cluster's quorum.
        let (lost_text, regained_text) = match file.quorum {
            0 | 1 => ("has no available real server", "has an available real server again"),
            _ => ("has lost its quorum of real servers", "has regained its quorum of real servers"),
        };

        let weights = format!("total server weight is {sum} (required: {needed})");
        match (self.has_quorum.replace(has_quorum), has_quorum) {
            (Some(true), false) => {
                let sorry = file.sorry.map(|sorry| format!("; switching to sorry server {}", sorry.address));
                effects.push(DirectorEffect::Warning(format!(
                    "{key} {lost_text}: {weights}{}",
                    sorry.unwrap_or_default()
                )));

                effects.extend(file.quorum_down.clone().map(DirectorEffect::Run));
            }
            (was @ (None | Some(false)), true) => {
                effects.extend(
                    was.map(|_| DirectorEffect::LogInfo(format!("{key} {regained_text}: {weights}"))),
                );
                effects.extend(file.quorum_up.clone().map(DirectorEffect::Run));
            }
            (None, false) if file.notifies_at_start => {
                effects.extend(file.quorum_down.clone().map(DirectorEffect::Run));
            }
            _ => {}
        }

        has_quorum
    }

    fn apply_slow_start(
        &mut self,
        scheduler: Scheduler,
        duration_ms: u32,
        servers: &mut [PlannedServer],
        now: Mono,
    ) {
        // For the other schedulers, a weight is a limit, a rank or a share of a hash table, or is ignored.
        let supports_slow_start =
            matches!(scheduler, Scheduler::Wrr | Scheduler::Wlc | Scheduler::Sed | Scheduler::Nq);
        let mut step_of = |planned: &PlannedServer| {
            let history = self
                .servers
                .get_mut(&planned.server.address)
                .filter(|_| planned.state == RealServerState::Up)?;

            let age_ms = now.since(history.recovered_at?).as_millis();
            if !supports_slow_start || age_ms >= duration_ms.into() {
                history.recovered_at = None;
                return None;
            }

            Some(1 + (age_ms * u128::from(SLOW_START_STEPS - 1) / u128::from(duration_ms)) as u32)
        };

        let steps: Vec<Option<u32>> = servers.iter().map(&mut step_of).collect();
        if steps.iter().all(Option::is_none) {
            return;
        }

        for (planned, step) in servers.iter_mut().zip(steps) {
            planned.server.weight =
                planned.server.weight.saturating_mul(step.unwrap_or(SLOW_START_STEPS)).min(WEIGHT_MAX);
            if step.is_some() {
                planned.state = RealServerState::Starting;
                planned.listed = Some(planned.server.weight.div_ceil(SLOW_START_STEPS));
            }
        }
    }

    /// Handles the servers in `actual` that are no longer configured. A server that is still draining is added to `plan`. The others
    /// must be removed, and are returned with a flag that is true if the server still has active connections.
    pub fn retain_draining_servers(
        &mut self,
        plan: &mut ServicePlan,
        actual: &ServiceStats,
        now: Mono,
    ) -> Vec<(SocketAddr, bool)> {
        let mut expired = Vec::new();
        let limit = self.drain_timeout.unwrap_or(DEFAULT_DRAIN_TIMEOUT);
        let desired: std::collections::BTreeSet<SocketAddr> =
            plan.servers.iter().map(|p| p.server.address).collect();
        for stats in actual.servers.iter().filter(|stats| !desired.contains(&stats.server.address)) {
            let history = self.servers.entry(stats.server.address).or_default();
            history.is_up = None;

            // The counts were read before the weight became 0, so a connection may have started since.
            let just_started_draining = history.draining_since.is_none() && stats.server.weight != 0;
            let has_timed_out = now.since(*history.draining_since.get_or_insert(now)) >= limit;
            if has_timed_out || (!just_started_draining && stats.active + stats.inactive == 0) {
                expired.push((stats.server.address, stats.active > 0));
            } else {
                plan.servers.push(PlannedServer::out_of_rotation(
                    stats.server,
                    RealServerState::Leaving,
                    false,
                ));
            }
        }

        expired
    }

    /// Forgets the servers that are not in `plan`.
    pub fn trim(&mut self, plan: &ServicePlan) {
        if self.servers.len() > plan.servers.len() {
            self.servers.retain(|address, _| plan.servers.iter().any(|p| p.server.address == *address));
        }
    }
}

fn plan_sorry_server(
    sorry: Server,
    has_quorum: bool,
    file: &DesiredService,
    file_servers: &BTreeMap<SocketAddr, &DesiredServer>,
    servers: &mut Vec<PlannedServer>,
) {
    let existing_index = servers.iter().position(|planned| planned.server.address == sorry.address);
    if has_quorum {
        servers.extend(existing_index.is_none().then(|| {
            PlannedServer::out_of_rotation(sorry, RealServerState::Standby, file.lists_idle_sorry_server)
        }));
        return;
    }

    for planned in servers.iter_mut().filter(|planned| planned.server.weight > 0) {
        let is_listed = file_servers.get(&planned.server.address).is_none_or(|desired| desired.inhibit);
        *planned = PlannedServer::out_of_rotation(planned.server, RealServerState::NoQuorum, is_listed);
    }

    let planned = PlannedServer {
        server: sorry,
        state: RealServerState::Sorry,
        listed: Some(sorry.weight),
        is_out_of_rotation: false,
    };

    match existing_index {
        Some(at) => servers[at] = planned,
        None => servers.push(planned),
    }
}
