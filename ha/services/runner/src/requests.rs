//! Implements the operations of [`ha_manager::api`].

use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

use ha_conf::draft::Draft;
use ha_fence::FenceProof;
use ha_manager::api::{
    AdminRefusal, AdminRequest, ExplainReply, ExplainRequest, FailoverPhases, ManagerStatus, PreviewRequest,
    PromotionScore, WaitRequest,
};
use ha_manager::{AdminSettings, Catalog, Ledger, Manager, ManagerSetup, RefusedRequest, TimeAndLease};
use ha_node::api::FailoverBudget;
use reactor::clock;

use crate::cluster_snapshot::{CLUSTER_QUERY_TIMEOUT, ClusterSnapshot};
use crate::session::{RunnerSessionShared, RunnerSessionState};
use crate::{Runner, lock, unix_ms};

/// The minimum interval between a waiting caller's checks, each of which may compute a plan.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(10);
/// The interval between progress reports.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);
/// How long to wait for newly joined nodes to report what runs on them.
const NEW_NODE_TIMEOUT: Duration = Duration::from_secs(3);
/// The cap on any wait, because the client may have disconnected long ago.
const WAIT_MAX: Duration = Duration::from_secs(3600);

fn pending(words: impl Into<String>) -> RefusedRequest {
    RefusedRequest { refusal: AdminRefusal::Pending, words: words.into() }
}

impl Runner {
    fn running(&self) -> Option<Arc<RunnerSessionShared>> {
        lock(&self.standing).session.clone()
    }

    /// Returns the session once it uses the node's current cluster.conf. There is no session if that has no services.
    fn current(&self) -> Result<(Option<Arc<RunnerSessionShared>>, ClusterSnapshot), RefusedRequest> {
        let sight = (self.cluster)().and_then(|engine| ClusterSnapshot::of(&engine, 0));
        let sight = sight.ok_or_else(|| pending("this node is not in its cluster"))?;
        let mut standing = lock(&self.standing);
        if standing.configured.0 < sight.version {
            standing.is_asked = true;
            standing
                .session
                .iter()
                .for_each(|shared| shared.feed(|inner, _| inner.needs_state_refresh = true));
            self.changed.notify_all();
            let waited = self
                .changed
                .wait_timeout_while(standing, CLUSTER_QUERY_TIMEOUT, |now| now.configured.0 < sight.version);
            standing = waited.unwrap_or_else(PoisonError::into_inner).0;
        }
        match &standing.problem {
            Some(why) => Err(pending(format!("services are not run on this node: {why}"))),
            None => Ok((standing.session.clone(), sight)),
        }
    }

    /// Waits for the members to report. A script's next command can arrive before the nodes have synchronized over their first
    /// service.
    fn wait_for_member_reports(&self) -> Result<(), RefusedRequest> {
        if let (Some(shared), ClusterSnapshot { is_quorate: true, .. }) = self.current()? {
            drop(shared.wait(shared.inner(), NEW_NODE_TIMEOUT, |inner| {
                !inner.is_over && inner.manager.has_joining_member()
            }));
        }
        Ok(())
    }

    /// Queries the manager or, if none is running, a temporary one.
    fn ask<T>(&self, question: impl FnOnce(&Manager, TimeAndLease) -> T) -> Result<T, RefusedRequest> {
        let (shared, sight) = self.current()?;
        if let Some(shared) = shared {
            return Ok(question(&shared.inner().manager, shared.now()));
        }
        let catalog = Catalog::read(sight.text.as_deref().unwrap_or_default()).map_err(pending)?;
        let now = TimeAndLease { mono: clock::now(), unix_ms: unix_ms(), may_act: false };
        let setup =
            ManagerSetup { me: sight.me, catalog, kept: AdminSettings::default(), ledger: Ledger::default() };
        Ok(question(&Manager::idle(now, setup, &sight.signs, sight.is_quorate), now))
    }

    /// Whether the service manager is running on this node.
    pub fn is_running(&self) -> bool {
        self.running().is_some()
    }

    /// Returns the reason why the service manager is not running although it should be.
    pub fn problem(&self) -> Option<String> {
        lock(&self.standing).problem.clone()
    }

    /// Returns the status without querying the cluster thread, or `None` if the manager is not running.
    pub fn quick_status(&self) -> Option<ManagerStatus> {
        self.running().map(|shared| shared.inner().manager.status(shared.now()))
    }

    /// Validates a proposed cluster.conf. A mistake in `rm` would stop the management of all services, so such a file cannot
    /// replace one that has services. If there are none, the mistake is only returned as a warning.
    pub fn check(&self, text: &str) -> Result<Option<String>, String> {
        (self.check)(&self.configuration().unwrap_or_default(), text)?;
        let catalog = Catalog::read(text).ok();
        let Some(mistake) = catalog.as_ref().and_then(Catalog::mistake) else { return Ok(None) };
        let words = format!("its services have a mistake (`rg_test test` names all): {mistake}");
        let has_services = self.quick_status().is_some_and(|status| !status.services.is_empty());
        if has_services { Err(words) } else { Ok(Some(format!("no service is run, as {words}"))) }
    }

    /// Implements `services.status`.
    pub fn status(&self) -> Result<ManagerStatus, RefusedRequest> {
        let status = self.ask(Manager::status)?;
        Ok(ManagerStatus { configured_unix: lock(&self.standing).configured.1, ..status })
    }

    /// Implements `services.configuration`.
    pub fn configuration(&self) -> Result<String, RefusedRequest> {
        let sight = (self.cluster)().and_then(|engine| ClusterSnapshot::of(&engine, 0));
        sight.and_then(|sight| sight.text).ok_or_else(|| pending("this node is not in its cluster"))
    }

    /// Implements `services.outline`.
    pub fn outline(&self) -> Result<String, RefusedRequest> {
        let draft = Draft::open(&self.configuration()?).map_err(|problem| problem.to_string());
        draft
            .and_then(|draft| draft.outline().map_err(|e| e.to_string()))
            .map_err(|words| RefusedRequest { refusal: AdminRefusal::Impossible, words })
    }

    /// Implements `services.explain`.
    pub fn explain(&self, about: &ExplainRequest) -> Result<ExplainReply, RefusedRequest> {
        self.wait_for_member_reports()?;
        let explained = self.ask(|manager, now| manager.explain(now, about))??;
        Ok(ExplainReply {
            budget: explained.budget.and_then(|budget| self.with_fencing(budget)),
            ..explained
        })
    }

    /// Adds the cluster's phases that precede the agents to the budget. Returns `None` if the cluster thread does not respond.
    fn with_fencing(&self, budget: FailoverPhases) -> Option<FailoverPhases> {
        let asked = (self.cluster)()?
            .ask(CLUSTER_QUERY_TIMEOUT, |node, _, _| (node.timing().budget(), node.fence_history()));
        let (limits, history) = asked.ok()?;
        let FailoverBudget { detection_ms, agreement_ms, post_fail_delay_ms } = limits.into();
        let last = history.iter().rfind(|record| record.success && record.proof == FenceProof::Devices);
        let fence_ms = last.map(|record| record.took_ms);
        Some(FailoverPhases {
            detect_ms: detection_ms,
            agree_ms: agreement_ms,
            delay_ms: post_fail_delay_ms,
            fence_ms,
            ..budget
        })
    }

    /// Implements `services.preview`.
    pub fn preview(&self, preview: &PreviewRequest) -> Result<Vec<Vec<String>>, RefusedRequest> {
        let impossible = |words| RefusedRequest { refusal: AdminRefusal::Impossible, words };
        let catalog = preview.text.as_deref().map(Catalog::read).transpose().map_err(impossible)?;
        if let Some(mistake) = catalog.as_ref().and_then(Catalog::mistake) {
            return Err(impossible(mistake.to_owned()));
        }
        self.wait_for_member_reports()?;
        self.ask(|manager, now| manager.preview(now, catalog.as_ref(), preview.wish.as_ref()))?
    }

    /// Implements `services.score`.
    pub fn score(&self, fitness: PromotionScore) -> Result<PromotionScore, RefusedRequest> {
        let shared = self.running().ok_or_else(|| pending("this node runs no services"))?;
        let score = shared.feed(|inner, _| inner.manager.score(&fitness.resource, fitness.score))?;
        Ok(PromotionScore { score, ..fitness })
    }

    /// Implements `services.wish`.
    pub fn wish(
        &self,
        wish: &AdminRequest,
        progress: &mut dyn FnMut(ManagerStatus),
    ) -> Result<ManagerStatus, RefusedRequest> {
        let Some(shared) = self.current()?.0 else {
            self.preview(&PreviewRequest { text: None, wish: Some(wish.clone()) })?;
            return match wish {
                AdminRequest::Cleanup { .. }
                | AdminRequest::Unlock
                | AdminRequest::Halt
                | AdminRequest::Resume => self.status(),
                _ => Err(RefusedRequest {
                    refusal: AdminRefusal::UnknownService,
                    words: "cluster.conf has no services".into(),
                }),
            };
        };
        self.wait_for_member_reports()?;
        let ticket = shared.feed(|inner, now| inner.manager.wish(now, wish))?;
        let is_granted = |inner: &RunnerSessionState, now| {
            let is_kept = !inner.is_due && inner.pending_persist.0.is_none() && !inner.pending_persist.1;
            Ok(is_kept && inner.manager.is_granted(now, ticket)?)
        };
        let waited = follow(&shared, WAIT_MAX, is_granted, progress);
        shared.inner().manager.forget(ticket);
        if !waited? {
            return Err(pending("it is still under way"));
        }
        let unkept = shared.inner().pending_persist.2.clone();
        let mut status = self.status()?;
        status.notices.extend(
            unkept.map(|why| format!("this node could not write down what admins have asked for: {why}")),
        );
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
        if let Some(shared) = self.current()?.0 {
            follow(&shared, limit, |inner, now| Ok(is_settled(&inner.manager.status(now))), progress)?;
        }
        let status = self.status()?;
        Ok(ManagerStatus { settled: is_settled(&status), ..status })
    }
}

/// Waits until `is_reached` returns true, and returns whether it did so in time.
fn follow(
    shared: &RunnerSessionShared,
    limit: Duration,
    is_reached: impl Fn(&RunnerSessionState, TimeAndLease) -> Result<bool, RefusedRequest>,
    progress: &mut dyn FnMut(ManagerStatus),
) -> Result<bool, RefusedRequest> {
    let (began, mut told) = (Instant::now(), Instant::now());
    loop {
        let (inner, looked) = (shared.inner(), Instant::now());
        if inner.is_over {
            return Err(pending("this node has left the cluster meanwhile"));
        }
        let is_reached = is_reached(&inner, shared.now())?;
        if is_reached || began.elapsed() >= limit {
            return Ok(is_reached);
        }
        // Leave most of the time to the manager.
        let (turn, pause) = (inner.turns, POLL_INTERVAL_MIN.max(looked.elapsed() * 4));
        let inner =
            shared.wait(inner, PROGRESS_INTERVAL.min(limit.saturating_sub(began.elapsed())), |inner| {
                inner.turns == turn
            });
        let status = (told.elapsed() >= PROGRESS_INTERVAL).then(|| inner.manager.status(shared.now()));
        drop(inner);
        if let Some(status) = status {
            progress(status);
            told = Instant::now();
        }
        std::thread::sleep(pause.saturating_sub(looked.elapsed()));
    }
}
