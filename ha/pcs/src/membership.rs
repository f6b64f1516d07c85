//! This node joins and leaves. No command reaches the daemon of another node.

use std::time::Instant;

use control::CallError;
use ha_manager::api::op;
use ha_node::api::{Cluster, Leave, Standing, Way};
use serde_json::{Value, json};
use tool::{PAUSE, QUICK, SLOW};

use crate::error::{NOT_RUNNING, Result, quoted, refuse};
use crate::running::LONG;
use crate::session::Session;

/// The nodes that are meant, other than this one; those of them that are members, or those that are not.
fn others<'a>(cluster: &'a Cluster, named: &[String], all: bool, are_members: bool) -> Result<Vec<&'a str>> {
    let is = |name: &String, node: &ha_node::api::NodeStatus| base::text::same_name(name, &node.name);
    if let Some(name) = named.iter().find(|name| !cluster.nodes.iter().any(|node| is(name, node))) {
        return refuse(format!("node '{name}' does not exist"));
    }
    let meant = cluster
        .nodes
        .iter()
        .filter(|node| node.id != cluster.me && (all || named.iter().any(|name| is(name, node))));
    Ok(meant
        .filter(|node| (node.standing == Standing::Member) == are_members)
        .map(|node| node.name.as_str())
        .collect())
}

impl Session<'_, '_> {
    /// Joins, and with `--wait` waits for quorum, for the other nodes that are meant, and for the services.
    pub fn join(&mut self, named: &[String], all: bool) -> Result {
        self.in_earnest()?;
        match self.t.ask::<Value>("cluster.join", &json!({}), SLOW) {
            Err(CallError::Refused(failure)) if failure.kind == "joined" => {}
            Err(e) => return refuse(format!("Unable to start the cluster: {e}")),
            Ok(_) => self.report.say("Starting Cluster..."),
        }
        let (begin, limit) = (Instant::now(), self.mode.wait.unwrap_or_default());
        loop {
            let cluster = self.cluster()?.ok_or_else(|| NOT_RUNNING.to_owned())?;
            let lacking = others(&cluster, named, all, false)?;
            let advice = format!(
                "{} not in the cluster: each node starts by itself, or by `pcs cluster start` on it",
                quoted(lacking.clone())
            );
            if self.mode.wait.is_none() {
                self.report
                    .remarks
                    .extend((!lacking.is_empty()).then_some(crate::work::Remark::Warning(advice)));
                return Ok(());
            }
            // The manager of services follows the node.
            let is_there =
                cluster.way == Way::Member && self.t.ask::<Value>(op::STATUS, &json!({}), QUICK).is_ok();
            if is_there && lacking.is_empty() {
                if cluster.quorum.quorate {
                    self.settle(cluster.config_version, limit.saturating_sub(begin.elapsed()))?;
                }
                self.report.say("Started");
                return Ok(());
            }
            if begin.elapsed() >= limit {
                return refuse(format!(
                    "waiting timeout: {}",
                    if lacking.is_empty() { &cluster.quorum.why } else { &advice }
                ));
            }
            self.flush();
            std::thread::sleep(PAUSE);
        }
    }

    pub fn leave(&mut self, named: &[String], all: bool) -> Result {
        self.in_earnest()?;
        let Some(cluster) = self.cluster()? else {
            if all || !named.is_empty() {
                return refuse(NOT_RUNNING);
            }
            self.report.say(NOT_RUNNING);
            return Ok(());
        };
        let others = others(&cluster, named, all, true)?;
        if !others.is_empty() {
            return refuse(format!(
                "nothing was stopped: {} can only be stopped by `pcs cluster stop` there; `pcs property set stop-all-resources=true` \
                 stops the resources of all nodes",
                quoted(others)
            ));
        }
        let Some(own) = cluster.nodes.iter().find(|node| node.id == cluster.me) else {
            return refuse(NOT_RUNNING);
        };
        if !named.is_empty() && !named.iter().any(|name| base::text::same_name(name, &own.name)) {
            return Ok(());
        }
        let quorum = &cluster.quorum;
        let has_company =
            cluster.nodes.iter().any(|node| node.id != own.id && node.standing == Standing::Member);
        if !self.mode.force
            && quorum.quorate
            && has_company
            && quorum.total.saturating_sub(own.votes) < quorum.quorum
        {
            return refuse("Stopping the node will cause a loss of the quorum, use --force to override");
        }
        self.report.say("Stopping Cluster...");
        self.flush();
        self.t.ask::<Value>("cluster.leave", &Leave::default(), self.mode.wait.unwrap_or(LONG))?;
        Ok(())
    }
}
