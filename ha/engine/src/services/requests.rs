//! Implements the operations of [`crate::services::operations`].

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

use ha_cluster::fence::FenceProof;
use ha_cluster::node::api::FailoverBudget;
use ha_conf::draft::Draft;
use ha_services::manager::api::{
    AdminRefusal, AdminRequest, AttributeRequest, ExplainReply, ExplainRequest, FailoverPhases,
    ManagerStatus, PreviewRequest, PromotionScore, WaitRequest,
};
use ha_services::manager::{
    AdminSettings, Catalog, Ledger, Manager, ManagerSetup, RefusedRequest, TimeAndLease,
};
use reactor::clock;

use crate::services::cluster_snapshot::{CLUSTER_QUERY_TIMEOUT, ClusterSnapshot};
use crate::services::session::{RunnerSessionShared, RunnerSessionState};
use crate::services::{Runner, lock, unix_ms};

/// The minimum interval between two checks by a waiting caller. Each check may compute a plan.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(10);
/// The interval between progress reports.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);
/// How long to wait for newly joined nodes to report what runs on them.
const NEW_NODE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long to wait for another node to change one of its attributes.
const ATTRIBUTE_TIMEOUT: Duration = Duration::from_secs(8);
/// The cap on any wait, because the client may have disconnected long ago.
const WAIT_MAX: Duration = Duration::from_secs(3600);

/// The reason why a proposed cluster.conf is rejected.
#[derive(Debug, thiserror::Error)]
pub enum ConfRejection {
    /// A built-in agent rejects the change.
    #[error("{0}")]
    Agent(Box<dyn std::error::Error + Send + Sync>),
    /// The `rm` section has this error.
    #[error("the service configuration is invalid (`rg_test test` lists all errors): {0}")]
    Services(String),
}

fn impossible(message: impl Display) -> RefusedRequest {
    RefusedRequest { refusal: AdminRefusal::Impossible, message: message.to_string() }
}

fn pending(message: impl Display) -> RefusedRequest {
    RefusedRequest { refusal: AdminRefusal::Pending, message: message.to_string() }
}

impl Runner {
    fn running_session(&self) -> Option<Arc<RunnerSessionShared>> {
        lock(&self.state).session.clone()
    }

    /// Returns the session once it uses the node's current cluster.conf. There is no session if that file has no services.
    fn current_session(&self) -> Result<(Option<Arc<RunnerSessionShared>>, ClusterSnapshot), RefusedRequest> {
        let snapshot = (self.cluster)().and_then(|engine| ClusterSnapshot::of(&engine, 0));
        let snapshot = snapshot.ok_or_else(|| pending("this node is not a cluster member"))?;
        let mut state = lock(&self.state);
        if state.is_suspended && state.session.is_none() {
            return Err(pending("the service manager was stopped on this node; run `pcs cluster start`"));
        }

        if state.configured.0 < snapshot.version {
            state.is_poll_requested = true;
            for shared in state.session.iter() {
                shared.update_and_poll(|inner, _| inner.needs_state_refresh = true);
            }

            self.changed.notify_all();
            let waited = self.changed.wait_timeout_while(state, CLUSTER_QUERY_TIMEOUT, |state| {
                state.configured.0 < snapshot.version
            });

            state = waited.unwrap_or_else(PoisonError::into_inner).0;
        }

        match &state.problem {
            Some(error) => Err(pending(format!("the service manager is not running on this node: {error}"))),
            None => Ok((state.session.clone(), snapshot)),
        }
    }

    /// Waits for the members to report. When a script adds the first service, its next command can arrive before the nodes have
    /// exchanged their state.
    pub(super) fn wait_for_member_reports(&self) -> Result<(), RefusedRequest> {
        if let (Some(shared), ClusterSnapshot { is_quorate: true, .. }) = self.current_session()? {
            drop(shared.wait(shared.inner(), NEW_NODE_TIMEOUT, |inner| {
                !inner.is_finished && inner.manager.has_joining_member()
            }));
        }
        Ok(())
    }

    /// Queries the manager or, if none is running, a temporary one.
    pub(super) fn query_manager<T>(
        &self,
        query: impl FnOnce(&Manager, TimeAndLease) -> T,
    ) -> Result<T, RefusedRequest> {
        let (shared, snapshot) = self.current_session()?;
        if let Some(shared) = shared {
            return Ok(query(&shared.inner().manager, shared.now()));
        }

        let catalog = Catalog::read(snapshot.text.as_deref().unwrap_or_default()).map_err(pending)?;
        let now = TimeAndLease { mono: clock::now(), unix_ms: unix_ms(), has_lease: false };
        let setup = ManagerSetup {
            me: snapshot.me,
            catalog,
            settings: AdminSettings::default(),
            ledger: Ledger::default(),
            unguarded: Default::default(),
        };

        Ok(query(&Manager::query_only(now, setup, &snapshot.node_conditions, snapshot.is_quorate), now))
    }

    /// Whether the service manager is running on this node.
    pub fn is_running(&self) -> bool {
        self.running_session().is_some()
    }

    /// Returns the reason why the service manager is not running although it should be.
    pub fn problem(&self) -> Option<String> {
        lock(&self.state).problem.clone()
    }

    /// Returns the status without querying the cluster thread, or `None` if the manager is not running.
    pub fn quick_status(&self) -> Option<ManagerStatus> {
        self.running_session().map(|shared| shared.inner().manager.status(shared.now()))
    }

    /// Validates a proposed cluster.conf. If services are currently configured, a file with an error in `rm` is rejected, because the
    /// error would stop the management of all services. If no services are configured, the error is returned as a warning.
    pub fn check(&self, text: &str) -> Result<Option<String>, ConfRejection> {
        (self.check)(&self.configuration().unwrap_or_default(), text).map_err(ConfRejection::Agent)?;
        let catalog = Catalog::read(text).ok();
        let Some(config_error) = catalog.as_ref().and_then(Catalog::config_error) else { return Ok(None) };
        let rejection = ConfRejection::Services(config_error.to_owned());
        let has_services = self.quick_status().is_some_and(|status| !status.services.is_empty());
        if has_services {
            Err(rejection)
        } else {
            Ok(Some(format!("no services will run because {rejection}")))
        }
    }

    /// Implements `services.status`.
    pub fn status(&self) -> Result<ManagerStatus, RefusedRequest> {
        Ok(self.with_configuration_time(self.query_manager(Manager::status)?))
    }

    /// Adds the time of the last configuration change. The caller must not hold the session's lock.
    fn with_configuration_time(&self, status: ManagerStatus) -> ManagerStatus {
        ManagerStatus { configured_unix: lock(&self.state).configured.1, ..status }
    }

    /// Implements `services.configuration`.
    pub fn configuration(&self) -> Result<String, RefusedRequest> {
        let snapshot = (self.cluster)().and_then(|engine| ClusterSnapshot::of(&engine, 0));
        snapshot
            .and_then(|snapshot| snapshot.text)
            .ok_or_else(|| pending("this node is not a cluster member"))
    }

    /// Implements `services.outline`.
    pub fn outline(&self) -> Result<String, RefusedRequest> {
        Draft::open(&self.configuration()?).map_err(impossible)?.outline().map_err(impossible)
    }

    /// Implements `services.explain`.
    pub fn explain(&self, request: &ExplainRequest) -> Result<ExplainReply, RefusedRequest> {
        self.wait_for_member_reports()?;
        let explained = self.query_manager(|manager, now| manager.explain(now, request))??;
        let owners: Vec<String> = explained.failover_plans.iter().map(|(name, _)| name.clone()).collect();
        Ok(ExplainReply {
            budget: explained.budget.and_then(|budget| self.with_fencing(budget, owners)),
            ..explained
        })
    }

    /// Adds the failure detection and fencing phases to `budget`, assuming that one of the nodes in `owners` fails. Returns `None` if
    /// the cluster thread does not respond.
    fn with_fencing(&self, budget: FailoverPhases, owners: Vec<String>) -> Option<FailoverPhases> {
        let reply = (self.cluster)()?.call(CLUSTER_QUERY_TIMEOUT, move |node, _, _| {
            let conf = node.conf();
            let needs_manual_fencing = conf.nodes.iter().any(|entry| {
                owners.contains(&entry.name) && !entry.methods.iter().any(|method| conf.is_automatic(method))
            });

            (node.timing().budget(), node.fencing().history(), needs_manual_fencing)
        });

        let (limits, history, needs_manual_fencing) = reply.ok()?;
        let FailoverBudget { detection_ms, agreement_ms, post_fail_delay_ms } = limits.into();
        let last = history.iter().rfind(|record| record.success && record.proof == FenceProof::Devices);
        let fence_ms = last.map(|record| record.took_ms);

        Some(FailoverPhases {
            detect_ms: detection_ms,
            agree_ms: agreement_ms,
            delay_ms: post_fail_delay_ms,
            fence_ms,
            needs_manual_fencing,
            ..budget
        })
    }

    /// Implements `services.preview`.
    pub fn preview(&self, preview: &PreviewRequest) -> Result<Vec<Vec<String>>, RefusedRequest> {
        let catalog = preview.text.as_deref().map(Catalog::read).transpose().map_err(impossible)?;
        if let Some(config_error) = catalog.as_ref().and_then(Catalog::config_error) {
            return Err(impossible(config_error));
        }

        self.wait_for_member_reports()?;
        self.query_manager(|manager, now| manager.preview(now, catalog.as_ref(), preview.request.as_ref()))?
    }

    /// Implements `services.score`.
    pub fn score(&self, request: PromotionScore) -> Result<PromotionScore, RefusedRequest> {
        let shared = self.running_session().ok_or_else(|| pending("this node runs no services"))?;
        let score =
            shared.update_and_poll(|inner, _| inner.manager.score(&request.resource, request.score))?;
        Ok(PromotionScore { score, ..request })
    }

    /// Implements `services.attribute`.
    pub fn attribute(&self, request: &AttributeRequest) -> Result<BTreeMap<String, String>, RefusedRequest> {
        // Agents call this while the node stops its services without a cluster, so do not query the cluster unless that is needed.
        let shared = match self.running_session() {
            Some(shared) => Some(shared),
            None => self.current_session()?.0,
        };

        let Some(change) = &request.change else {
            return match shared {
                Some(shared) => shared.inner().manager.attribute_values(request),
                None => self.query_manager(|manager, _| manager.attribute_values(request))?,
            };
        };

        let shared = shared.ok_or_else(|| {
            impossible("transient attributes need a cluster that has at least one resource")
        })?;
        if let Some(ticket) =
            shared.update_and_poll(|inner, _| inner.manager.change_attribute(request, change))?
        {
            let reply =
                |inner: &RunnerSessionState, _| inner.manager.attribute_change_result(ticket).transpose();
            let waited = wait_until_reached(&shared, ATTRIBUTE_TIMEOUT, reply, &mut |_| ());
            shared.inner().manager.abandon_attribute_change(ticket);
            waited?.ok_or_else(|| pending("the node has not confirmed the change of its attribute"))?;
        }

        Ok(BTreeMap::new())
    }

    /// Implements `services.wish`.
    pub fn administer(
        &self,
        request: &AdminRequest,
        progress: &mut dyn FnMut(ManagerStatus),
    ) -> Result<ManagerStatus, RefusedRequest> {
        let Some(shared) = self.current_session()?.0 else {
            self.preview(&PreviewRequest { text: None, request: Some(request.clone()) })?;
            return match request {
                AdminRequest::Cleanup { .. }
                | AdminRequest::Unlock
                | AdminRequest::Halt
                | AdminRequest::Resume => self.status(),
                _ => Err(RefusedRequest {
                    refusal: AdminRefusal::UnknownService,
                    message: "cluster.conf has no services".into(),
                }),
            };
        };

        self.wait_for_member_reports()?;
        let ticket = shared.update_and_poll(|inner, now| inner.manager.submit_request(now, request))?;
        let completion = |inner: &RunnerSessionState, now| {
            let is_persisted =
                !inner.needs_poll && inner.pending_persist.0.is_none() && !inner.pending_persist.1;
            Ok((is_persisted && inner.manager.is_request_complete(now, ticket)?).then_some(()))
        };

        let waited = wait_until_reached(&shared, WAIT_MAX, completion, progress);
        shared.inner().manager.abandon_request(ticket);

        if waited?.is_none() {
            return Err(pending("the request is still in progress"));
        }

        let persist_error = shared.inner().pending_persist.2.clone();
        let mut status = self.status()?;
        status.notices.extend(persist_error.map(|error| {
            format!("this node could not save the administrative settings of its services: {error}")
        }));
        Ok(status)
    }

    /// Implements `services.wait`.
    pub fn wait(
        &self,
        wait: WaitRequest,
        progress: &mut dyn FnMut(ManagerStatus),
    ) -> Result<ManagerStatus, RefusedRequest> {
        let limit = Duration::from_millis(wait.limit_ms).min(WAIT_MAX);
        let is_settled =
            |status: &ManagerStatus| status.settled && status.config_version >= wait.config_version;

        if let Some(shared) = self.current_session()?.0 {
            let settled_status =
                |inner: &RunnerSessionState, now| Ok(Some(inner.manager.status(now)).filter(is_settled));
            // Return the status that satisfied the wait, because a later one may be unsettled again.
            if let Some(status) = wait_until_reached(&shared, limit, settled_status, progress)? {
                return Ok(self.with_configuration_time(status));
            }
        }

        let status = self.status()?;
        Ok(ManagerStatus { settled: is_settled(&status), ..status })
    }
}

/// Waits until `check` returns a value, and returns that value. Returns `None` if `limit` expires first.
fn wait_until_reached<T>(
    shared: &RunnerSessionShared,
    limit: Duration,
    check: impl Fn(&RunnerSessionState, TimeAndLease) -> Result<Option<T>, RefusedRequest>,
    progress: &mut dyn FnMut(ManagerStatus),
) -> Result<Option<T>, RefusedRequest> {
    let started = Instant::now();
    let mut reported_at = Instant::now();

    loop {
        let inner = shared.inner();
        let checked_at = Instant::now();
        if inner.is_finished {
            return Err(pending("this node left the cluster while the request was in progress"));
        }

        let reached = check(&inner, shared.now())?;
        if reached.is_some() || started.elapsed() >= limit {
            return Ok(reached);
        }

        // Pause between checks, so that the manager has the mutex most of the time.
        let iteration = inner.iterations;
        let pause = POLL_INTERVAL_MIN.max(checked_at.elapsed() * 4);
        let inner =
            shared.wait(inner, PROGRESS_INTERVAL.min(limit.saturating_sub(started.elapsed())), |inner| {
                inner.iterations == iteration
            });

        let status = (reported_at.elapsed() >= PROGRESS_INTERVAL).then(|| inner.manager.status(shared.now()));
        drop(inner);

        if let Some(status) = status {
            progress(status);
            reported_at = Instant::now();
        }

        std::thread::sleep(pause.saturating_sub(checked_at.elapsed()));
    }
}
