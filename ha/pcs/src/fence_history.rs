//! The fence history, as Pacemaker's tools show and clear it.
//!
//! Takeovers depend on the daemon's records, so a cleanup deletes none. It lists them in the replicated state as hidden instead.

use base::NodeId;
use ha_admin::error::diagnostics_to_error;
use ha_api::state::{Key, PeekState, State, Transaction};
use ha_cluster::node::api::{FenceDomain, FenceProof, FenceRecord};
use ha_conf::ClusterConf;
use ha_engine::cluster::operations::GetFenceStatus;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tool::SHORT_REQUEST_TIMEOUT;

use crate::error::{NOT_RUNNING, Result, plural, refuse};
use crate::fencing::stays_off;
use crate::session::Session;

/// The section of the replicated state. It has a [`HiddenRecords`] for each node ID.
const SECTION: &str = "fence-history";
const VERSION: u32 = 1;

/// Identifies one of a node's records. A time alone would not, because each record has the time of its master's clock.
#[derive(PartialEq, Eq, Serialize, Deserialize)]
struct RecordId {
    master: NodeId,
    unix: u64,
    took_ms: u64,
}

impl RecordId {
    fn of(record: &FenceRecord) -> RecordId {
        RecordId { master: record.master, unix: record.unix, took_ms: record.took_ms }
    }
}

#[derive(Serialize, Deserialize)]
struct HiddenRecords {
    version: u32,
    records: Vec<RecordId>,
}

fn is_hidden(state: &State, record: &FenceRecord) -> Result<bool> {
    let Some(entry) = state.get(SECTION, &record.node.to_string()) else { return Ok(false) };

    match HiddenRecords::deserialize(&entry.value) {
        Ok(hidden) if hidden.version == VERSION => Ok(hidden.records.contains(&RecordId::of(record))),
        _ => refuse("a newer release has cleaned up the fence history; upgrade this node to read it"),
    }
}

/// The history of one node or of all.
pub struct FenceHistory {
    conf: ClusterConf,
    /// Includes the hidden records.
    domain: FenceDomain,
    /// The records since the last cleanup, oldest first.
    visible: Vec<FenceRecord>,
}

impl FenceHistory {
    /// The most recent fence that succeeded.
    pub fn last_success(&self) -> Option<&FenceRecord> {
        self.visible.iter().rfind(|record| record.success)
    }

    /// Pacemaker's word for what a fence does to the node. Records do not store it, so it follows from the current devices.
    fn action(&self, node: NodeId) -> &'static str {
        match self.conf.node(node) {
            None => "fencing",
            Some(node) if stays_off(&self.conf, node) => "turning off",
            Some(_) => "reboot",
        }
    }

    fn describe(&self, record: &FenceRecord) -> String {
        let (action, delegate) = match record.proof {
            FenceProof::Acknowledged => ("turning off", "a human".to_owned()),
            _ => (self.action(record.node), self.conf.node_name(record.master)),
        };
        let result = match &record.error {
            _ if record.success => "successful".to_owned(),
            Some(reason) => format!("failed ({reason})"),
            None => "failed".to_owned(),
        };

        let node = self.conf.node_name(record.node);
        format!(
            "{action} of {node} {result}: delegate={delegate}, completed='{}'",
            tool::time::iso(record.unix)
        )
    }

    /// One line for each finished or pending fence, newest first.
    fn describe_all(&self) -> Vec<String> {
        let pending = self.domain.victims.iter().map(|victim| {
            format!(
                "{} of {} pending: {}",
                self.action(victim.node),
                self.conf.node_name(victim.node),
                victim.state
            )
        });

        pending.chain(self.visible.iter().rev().map(|record| self.describe(record))).collect()
    }
}

impl Session<'_, '_> {
    /// Returns the history of `node`, or of all nodes. As in Pacemaker, an unknown node has an empty history.
    pub fn fence_history(&self, node: Option<&str>) -> Result<FenceHistory> {
        let text = self.live_text()?.ok_or_else(|| NOT_RUNNING.to_owned())?;
        let conf = ha_conf::parse(&text).map_err(diagnostics_to_error)?;
        let is_selected =
            |id: NodeId| node.is_none_or(|name| base::text::same_name(&conf.node_name(id), name));

        // A node that has returned by itself was not fenced.
        let mut domain = tool::request::<GetFenceStatus>(&self.t.root, &(), SHORT_REQUEST_TIMEOUT)?;
        domain.history.retain(|record| is_selected(record.node) && record.proof != FenceProof::Returned);
        domain.victims.retain(|victim| is_selected(victim.node));

        // The history must be readable without quorum, so do not wait for the latest state.
        let view =
            tool::request::<PeekState>(&self.t.root, &vec![SECTION.to_owned()], SHORT_REQUEST_TIMEOUT)?;
        let mut visible = Vec::new();
        for record in &domain.history {
            if !is_hidden(&view.state, record)? {
                visible.push(record.clone());
            }
        }

        Ok(FenceHistory { conf, domain, visible })
    }

    /// Prints all events, or only the last successful one.
    pub fn show_fence_history(&mut self, node: Option<&str>, shows_all: bool) -> Result {
        let history = self.fence_history(node)?;
        let lines = match shows_all {
            true => history.describe_all(),
            false => Vec::from_iter(history.last_success().map(|record| history.describe(record))),
        };

        for line in &lines {
            self.report.add_line(line);
        }

        self.report.add_line(format!("{} event{} found", lines.len(), plural(lines.len())));
        self.report.add_result("history", json!(history.visible));
        self.report.add_result("pending", json!(history.domain.victims));
        Ok(())
    }

    /// Hides the finished fences of `node`, or of all nodes, on every member.
    pub fn clear_fence_history(&mut self, node: Option<&str>) -> Result {
        let history = self.fence_history(node)?;
        let nodes: std::collections::BTreeSet<NodeId> =
            history.visible.iter().map(|record| record.node).collect();

        let mut transaction = Transaction::default();
        for id in nodes {
            let records = history.domain.history.iter().filter(|record| record.node == id);
            let hidden = HiddenRecords { version: VERSION, records: records.map(RecordId::of).collect() };
            transaction = transaction.put(Key::new(SECTION, id.to_string()), json!(hidden));
        }

        if !transaction.is_empty() {
            ha_api::state::commit(&self.t.root, &transaction)
                .map_err(|error| format!("cannot clean up the fence history: {error}"))?;
        }

        self.report.add_line(format!("cleaning up fencing-history for node {}", node.unwrap_or("*")));
        Ok(())
    }
}
