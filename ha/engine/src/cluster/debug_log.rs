//! The extra log output of `cman_tool debug`: everything that the node does and receives, and the state of each link once a
//! second. No messages are formatted unless debug logging is on.

use std::fmt::Write;
use std::time::Duration;

use base::Mono;
use ha_cluster::node::group::GroupEvent;
use ha_cluster::node::{Node, NodeEvent, NodeOutput};
use tracing::Level;

const LINK_REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// Rate-limits the link reports.
#[derive(Debug, Default)]
pub(super) struct DebugLog {
    /// When the links were last logged.
    links_logged_at: Option<Mono>,
}

impl DebugLog {
    /// Logs the state of the links to the other nodes, if a report is due.
    pub fn log_links(&mut self, now: Mono, node: &Node) {
        if !tracing::enabled!(Level::DEBUG)
            || self.links_logged_at.is_some_and(|logged_at| now.since(logged_at) < LINK_REPORT_INTERVAL)
        {
            return;
        }

        self.links_logged_at = Some(now);
        for line in format_links(node).iter() {
            tracing::debug!("{line}");
        }
    }
}

/// Logs an output of the node's state machine.
pub(super) fn log_output(output: &NodeOutput) {
    if tracing::enabled!(Level::DEBUG)
        && let Some(line) = format_output(output)
    {
        tracing::debug!("{line}");
    }
}

/// Formats an output. Returns `None` for outputs that are logged elsewhere.
fn format_output(output: &NodeOutput) -> Option<String> {
    let text = match output {
        NodeOutput::Persist { number, .. } => {
            format!("[TOTEM] state {number} is being written to stable storage")
        }
        NodeOutput::StoreRecord { number, memory } => {
            format!("qdiskd: writing state {number} ({} bytes) to the quorum device", memory.len())
        }
        NodeOutput::Run(run) => format!(
            "fenced: running device {} ({}): {:?} node {}, timeout {} s",
            run.device,
            run.parameters.get("agent").map_or("no agent", String::as_str),
            run.verb,
            run.node,
            run.limit.as_secs()
        ),
        NodeOutput::Configure(job) => format!("[CMAN] cluster.conf: step {}", job.number),
        NodeOutput::ProposalResult { ticket, result } => {
            format!(
                "[CMAN] cluster.conf: request {ticket} {}",
                if result.is_ok() { "done" } else { "refused" }
            )
        }
        NodeOutput::Event(event) => return format_event(event),
        NodeOutput::Mark(_) | NodeOutput::Log(_) | NodeOutput::FenceLog(_) => return None,
    };
    Some(text)
}

fn format_event(event: &NodeEvent) -> Option<String> {
    let text = match event {
        NodeEvent::Interrupted => {
            "[TOTEM] the view is being replaced: new operations are suspended".to_owned()
        }
        NodeEvent::Fenced { node, incarnation, epoch } => {
            let incarnations =
                incarnation.map_or_else(|| "all incarnations".to_owned(), |i| format!("incarnation {}", i.0));
            format!("fenced: node {node} is fenced ({incarnations} up to epoch {})", epoch.0)
        }
        NodeEvent::Unfenced { node, incarnation, epoch } => {
            format!("fenced: node {node} is unfenced (incarnation {}, from epoch {})", incarnation.0, epoch.0)
        }
        NodeEvent::Group { group, event: group_event } => match group_event {
            GroupEvent::Message { from, bytes } => {
                format!("[CPG] group {group}: {} bytes from node {from}", bytes.len())
            }
            group_event => format!("[CPG] group {group}: {group_event:?}"),
        },
        NodeEvent::View(_)
        | NodeEvent::Quorum { .. }
        | NodeEvent::Evicted { .. }
        | NodeEvent::DrillFinished(_)
        | NodeEvent::Left => {
            return None;
        }
    };
    Some(text)
}

/// Formats one line for each other node.
fn format_links(node: &Node) -> Vec<String> {
    let format_link = |peer: ha_cluster::link::PeerStatus| {
        let name = node.conf().node(peer.id).map_or_else(|| format!("Node{}", peer.id), |n| n.name.clone());
        let Some(incarnation) = peer.incarnation else { return format!("[TOTEM] {name}: no link") };
        let mut text = format!("[TOTEM] {name}: incarnation {}", incarnation.0);

        for (ring, path) in peer.paths.iter().enumerate() {
            let round_trip =
                path.round_trip.map_or_else(|| "no reply yet".into(), |t| format!("{} us", t.as_micros()));
            let _ = write!(text, ", ring {ring} {} ({round_trip})", if path.is_up { "up" } else { "DOWN" });
        }

        if let Some(deadtime) = peer.deadtime {
            let _ = write!(text, ", dead after {} ms", deadtime.as_millis());
        }

        let _ = write!(
            text,
            ", {} bytes queued, {} datagrams retransmitted",
            peer.waiting_bytes, peer.retransmit_count
        );

        text
    };
    node.network().links().into_iter().map(format_link).collect()
}

#[cfg(test)]
mod tests {
    use base::{Epoch, Incarnation, NodeId};

    use super::*;

    #[test]
    fn debug_log_skips_events_that_are_already_logged() {
        let group_event = GroupEvent::Message { from: NodeId(2), bytes: vec![0; 9].into() };
        let logged =
            format_output(&NodeOutput::Event(NodeEvent::Group { group: "lock".into(), event: group_event }));
        assert_eq!(logged.as_deref(), Some("[CPG] group lock: 9 bytes from node 2"));

        let fenced =
            NodeEvent::Fenced { node: NodeId(3), incarnation: Some(Incarnation(7)), epoch: Epoch(4) };
        let logged = format_output(&NodeOutput::Event(fenced));
        assert_eq!(logged.as_deref(), Some("fenced: node 3 is fenced (incarnation 7 up to epoch 4)"));
        assert_eq!(format_output(&NodeOutput::Log("[TOTEM] entering GATHER state".into())), None);
        assert_eq!(format_output(&NodeOutput::Event(NodeEvent::Left)), None);
    }
}
