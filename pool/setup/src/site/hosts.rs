//! The hosts of a site, and the requests to them.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, bail};
use base::Root;
use ha_admin::protocol::{HostRequest, Hosts};
use ha_admin::{daemon, files, units};
use ha_conf::draft::Draft;
use ha_engine::services::operations::GetConfiguration;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tool::Terminal;

use super::checks::SiteState;
use super::record::{RecordLock, StoredUpgrade};
use super::report::HostReport;
use super::{command, report};
use crate::cluster::service::open_draft;

/// How long another host may take for a request that only reads, or starts a command.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The minimum time between two messages about one wait.
const NOTICE_INTERVAL: Duration = Duration::from_secs(15);

/// A request to a host of the site.
#[derive(Clone, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the variants describe their fields")]
pub enum SiteRequest {
    /// Replies with the host's state.
    ReportSiteHost,
    /// Replies with the upgrade that the host has run last, if any.
    ReadUpgrade,
    /// Forgets that upgrade. Fails while it is running.
    DiscardUpgrade,
    /// Marks that upgrade as canceled. Fails while it is running.
    CancelUpgrade,
    /// Starts `command`, unless the run `id` has been started before.
    StartUpgradeCommand { id: String, command: Vec<String> },
    /// Replies with what has become of this run.
    ReadUpgradeCommand(String),
    /// Leaves the cluster, if the host is in one, and then begins to power off.
    PowerOff,
}

impl SiteRequest {
    fn run(self, root: &Root) -> Result<Value> {
        Ok(match self {
            SiteRequest::ReportSiteHost => json!(report::gather(root)?),
            SiteRequest::ReadUpgrade => json!(StoredUpgrade::read(root)?),
            SiteRequest::DiscardUpgrade => json!(RecordLock::acquire(root)?.discard()?),
            SiteRequest::CancelUpgrade => json!(RecordLock::acquire(root)?.cancel()?),
            SiteRequest::StartUpgradeCommand { id, command } => json!(command::start(root, &id, &command)?),
            SiteRequest::ReadUpgradeCommand(id) => json!(command::status(root, &id)?),
            SiteRequest::PowerOff => {
                anyhow::ensure!(units::has_systemd(root), "it does not use systemd");
                daemon::leave(root)?;
                json!(units::systemctl(root, &["--no-block", "poweroff"])?)
            }
        })
    }
}

impl HostRequest for SiteRequest {
    fn perform(self, root: &Root) -> ha_admin::error::Result<Value> {
        self.run(root).map_err(|error| format!("{error:#}").into())
    }
}

/// Receives a host's name and what is happening there.
pub type Announce<'a> = &'a dyn Fn(&str, &str);

/// Runs procedures on this node's cluster.
pub struct Site<'a> {
    pub(super) hosts: Hosts,
    /// The nodes in cluster.conf.
    pub(super) nodes: Vec<String>,
    pub(super) local: String,
    pub(super) witness: Option<String>,
    pub(super) announce: Announce<'a>,
    /// Problems that do not stop the procedure.
    pub warnings: Vec<String>,
}

impl<'a> Site<'a> {
    /// Reads this node's cluster.conf. `announce` is told each step.
    pub fn open(t: &Terminal<'_>, announce: Announce<'a>) -> Result<Site<'a>> {
        let hosts = Hosts::new(t);
        let draft = stored_configuration(&t.root)?;

        let nodes = Vec::from_iter(draft.nodes().map(|node| node.text("name").to_owned()));
        let local = nodes
            .iter()
            .find(|node| hosts.is_local(node))
            .context("this host is not a node in cluster.conf")?;
        let witness = draft.cluster().children_named("quorumd").find_map(|quorumd| quorumd.get("witness"));
        let witness = witness.and_then(ha_conf::server).map(|(host, _)| host.to_owned());

        Ok(Site { local: local.clone(), hosts, nodes, witness, announce, warnings: Vec::new() })
    }

    pub(super) fn root(&self) -> &Root {
        &self.hosts.root
    }

    /// The cluster.conf that the cluster uses.
    pub(super) fn configuration(&self) -> Result<Draft> {
        let text = tool::query::<GetConfiguration>(self.root()).map_err(ha_admin::error::Error::from)?;
        open_draft(&text)
    }

    /// Unlike [`Hosts::call`], this does not wait forever for a host that has gone down.
    pub(super) fn call<R: DeserializeOwned>(&self, host: &str, request: &SiteRequest) -> Result<R> {
        Ok(match host == self.local {
            true => self.hosts.call(host, request)?,
            false => self.hosts.call_remote(&[host], request, REQUEST_TIMEOUT).remove(0)?,
        })
    }

    pub(super) fn report(&self, host: &str) -> Result<HostReport> {
        Ok(HostReport { name: host.to_owned(), ..self.call(host, &SiteRequest::ReportSiteHost)? })
    }

    pub(super) fn state(&self) -> Result<SiteState> {
        // A shutdown can be repeated after this node has left.
        let draft = if daemon::cluster(self.root())?.is_some() {
            self.configuration()?
        } else {
            stored_configuration(self.root())?
        };
        let standby = self.nodes.iter().filter(|node| draft.is_node_in_mode(node, "standby"));
        let mut state =
            SiteState { in_maintenance: BTreeSet::from_iter(standby.cloned()), ..SiteState::default() };

        for node in &self.nodes {
            match self.report(node) {
                Ok(report) => state.nodes.push(report),
                Err(error) => state.unreachable.push(format!("{error:#}")),
            }
        }
        Ok(state)
    }

    /// Repeats `attempt` until it succeeds. Its error says what `host` is waiting for.
    pub(super) fn wait<T>(
        &self,
        host: &str,
        limit: Duration,
        mut attempt: impl FnMut() -> Result<T>,
    ) -> Result<T> {
        let started = Instant::now();
        let mut announced = (started, String::new());

        loop {
            let reason = match attempt() {
                Ok(value) => return Ok(value),
                Err(error) => format!("{error:#}"),
            };
            if started.elapsed() >= limit {
                bail!("timed out after {} s: {reason}", limit.as_secs());
            }

            let summary = reason.lines().next().unwrap_or_default();
            if announced.0.elapsed() >= NOTICE_INTERVAL && announced.1 != summary {
                (self.announce)(host, &format!("waiting: {summary}"));
                announced = (Instant::now(), summary.to_owned());
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

fn stored_configuration(root: &Root) -> Result<Draft> {
    open_draft(&files::read_conf(root)?.context("this host is not a node of a cluster")?)
}

/// Fails with all of `problems`, if there are any.
pub(super) fn require_none(problems: &[String]) -> Result<()> {
    if problems.is_empty() { Ok(()) } else { Err(anyhow!("{}", problems.join("; "))) }
}
