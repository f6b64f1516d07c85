//! The background work on the replicated state: migrations, sessions, certificates and audit records.

use std::collections::BTreeMap;
use std::io;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context as _, Result};
use base::lock;
use ha_api::state::Version;
use ha_cluster::node::api::NodeStanding;
use runtime::service;
use runtime::task::Worker;

use crate::app_state::AppState;
use crate::certificates::OtherNodes;
use crate::shared_state::{self, Standing, Update};
use crate::{now_ms, users};

/// How often the state and cluster.conf are checked for changes.
const TICK_INTERVAL: Duration = Duration::from_secs(1);
const ROUND_INTERVAL: Duration = Duration::from_secs(10);
/// How long a member may take to start its web UI, and how long failures can be part of a failover.
const SETTLING_PERIOD: Duration = Duration::from_secs(60);
/// How long upgrading the nodes in turn may take before a CA that waits for them is a problem.
const UPGRADE_PERIOD: Duration = Duration::from_secs(24 * 3600);

/// A round is due when this changes: the state's version, the node's standing, and the time of cluster.conf.
type Situation = (Option<(Version, Standing)>, Option<SystemTime>);

struct Upkeep {
    app: Arc<AppState>,
    started_at: Instant,
    last_round: Option<(Instant, Situation)>,
    failing_since: Option<Instant>,
    /// Since when each node has been a member while this one was current.
    member_since: BTreeMap<String, Instant>,
}

impl Upkeep {
    fn tick(&mut self) {
        let root = &self.app.cache.options.root;
        let modified = root.join(ha_api::local::CONF_PATH).metadata().and_then(|file| file.modified());
        let situation = (shared_state::status(root).ok(), modified.ok());
        let is_current = matches!(situation.0, Some((_, Standing::Current)));
        if matches!(situation.0, Some((_, Standing::Current | Standing::Inactive))) {
            *lock(&self.app.admitting_at) = Instant::now();
        } else {
            let interruption = lock(&self.app.admitting_at).elapsed();
            lock(&self.app.contacts).invalidate(interruption);
        }

        let is_unchanged =
            |(at, known): &(Instant, Situation)| at.elapsed() < ROUND_INTERVAL && *known == situation;
        let has_actions = is_current && !self.app.cache.timeline.unrecorded().is_empty();
        if self.last_round.as_ref().is_some_and(is_unchanged) && !has_actions {
            return;
        }
        self.last_round = Some((Instant::now(), situation));

        // One failure must not hold up the other steps.
        let results = [
            users::migrate_users(root).context("users"),
            self.app.sessions.maintain(now_ms()).context("sessions"),
            self.share_authority(is_current).context("certificates"),
            if is_current { self.record_actions().context("audit records") } else { Ok(()) },
        ];

        let failure = results.into_iter().find_map(Result::err);
        let failure = failure.map(|error| format!("cannot store the web UI's {error:#}"));
        if let Some(failure) = &failure {
            tracing::debug!("{failure}");
        }

        self.failing_since = failure.as_ref().map(|_| self.failing_since.unwrap_or_else(Instant::now));
        let is_lasting = self.failing_since.is_some_and(|since| since.elapsed() > SETTLING_PERIOD);
        self.app.cache.set_problem("upkeep", failure.filter(|_| is_lasting));
    }

    fn other_nodes(&mut self, is_current: bool) -> Result<OtherNodes> {
        let cache = &self.app.cache;
        let root = &cache.options.root;
        let mut names = Vec::new();
        if ha_api::local::is_configured(root) {
            names.extend(ha_api::local::configured(root)?.nodes.into_iter().map(|node| node.name));
        }

        let own = cache.name();
        names.retain(|name| *name != own);

        let facts = lock(&cache.facts);
        let nodes = facts.view.iter().filter(|_| is_current).flat_map(|view| &view.cluster.nodes);
        let since = |name: &String| self.member_since.get(name).copied().unwrap_or_else(Instant::now);
        self.member_since = nodes
            .filter(|node| node.standing == NodeStanding::Member)
            .map(|node| (node.name.clone(), since(&node.name)))
            .collect();

        let settled = self.member_since.iter().filter(|(_, since)| since.elapsed() > SETTLING_PERIOD);
        Ok(OtherNodes { names, settled: settled.map(|(name, _)| name.clone()).collect() })
    }

    fn share_authority(&mut self, is_current: bool) -> Result<()> {
        let others = self.other_nodes(is_current);
        let AppState { cache, certificates, .. } = &*self.app;

        // Certificates are renewed even if cluster.conf or the state cannot be read.
        let shared =
            others.and_then(|others| shared_state::retry_conflicts(|| certificates.share(cache, &others)));
        let awaited = shared.or_else(|error| certificates.refresh(cache).and(Err(error)))?;

        let is_overdue = certificates.is_unrestricted() && self.started_at.elapsed() > UPGRADE_PERIOD;
        let problem = is_overdue.then(|| {
            let advice = match awaited.join(", ") {
                nodes if nodes.is_empty() => "run `plinth web ca --replace`".to_owned(),
                nodes => format!("start and upgrade {nodes}"),
            };
            format!("the CA of release 0.4 is still valid for any site; {advice}")
        });
        cache.set_problem("unrestricted authority", problem);
        Ok(())
    }

    /// Moves the timeline's actions into the audit log. They do not wait for this, because some repair the quorum.
    fn record_actions(&self) -> Result<()> {
        let cache = &self.app.cache;
        let actions = cache.timeline.unrecorded();
        if actions.is_empty() {
            return Ok(());
        }

        let mut update = Update::default();
        for action in &actions {
            update.audit_at(action.at_ms, action.user.as_deref().unwrap_or_default(), action.text.clone());
        }
        update.commit(&cache.options.root)?;

        cache.timeline.mark_recorded(&actions);
        Ok(())
    }
}

pub fn start(app: Arc<AppState>) -> io::Result<Worker> {
    let mut upkeep = Upkeep {
        app,
        started_at: Instant::now(),
        last_round: None,
        failing_since: None,
        member_since: BTreeMap::new(),
    };

    Worker::every("web-upkeep", TICK_INTERVAL, move || {
        service::panics::isolate_thread();
        upkeep.tick();
        ControlFlow::Continue(())
    })
}
