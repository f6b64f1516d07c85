//! The extra log output of `cman_tool debug`: everything that the node does and receives, and the state of each link once a
//! second. No messages are formatted unless debug logging is on.

use std::fmt::Write;
use std::time::Duration;

use base::Mono;
use ha_node::group::GroupEvent;
use ha_node::{Node, NodeEvent, NodeOutput};
use tracing::Level;

/// The interval between link reports.
const LINK_REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// Rate-limits the link reports.
#[derive(Debug, Default)]
pub(super) struct DebugLog {
    /// When the links were last logged.
    told: Option<Mono>,
}

impl DebugLog {
    /// Logs the state of the links to the other nodes, if a report is due.
    pub fn links(&mut self, now: Mono, node: &Node) {
        if !tracing::enabled!(Level::DEBUG)
            || self.told.is_some_and(|told| now.since(told) < LINK_REPORT_INTERVAL)
        {
            return;
        }
        self.told = Some(now);
        links(node).iter().for_each(|line| tracing::debug!("{line}"));
    }
}

/// Logs an output of the node's state machine.
pub(super) fn output(output: &NodeOutput) {
    if tracing::enabled!(Level::DEBUG)
        && let Some(line) = line(output)
    {
        tracing::debug!("{line}");
    }
}

/// Formats an output. Returns `None` for outputs that are logged anyway.
fn line(output: &NodeOutput) -> Option<String> {
    let text = match output {
        NodeOutput::Persist { number, .. } => format!("[TOTEM] state {number} goes to stable storage"),
        NodeOutput::Remember { number, memory } => {
            format!("qdiskd: the quorum device is to remember state {number}, {} bytes", memory.len())
        }
        NodeOutput::Run(run) => format!(
            "fenced: {} ({}) is asked: {:?} node {}, within {} s",
            run.device,
            run.parameters.get("agent").map_or("no agent", String::as_str),
            run.verb,
            run.node,
            run.limit.as_secs()
        ),
        NodeOutput::Configure(job) => format!("[CMAN] cluster.conf: step {}", job.number),
        NodeOutput::Answer { ticket, result } => {
            format!(
                "[CMAN] cluster.conf: request {ticket} {}",
                if result.is_ok() { "done" } else { "refused" }
            )
        }
        NodeOutput::Event(event) => return happened(event),
        NodeOutput::Mark(_) | NodeOutput::Log(_) | NodeOutput::FenceLog(_) => return None,
    };
    Some(text)
}

fn happened(event: &NodeEvent) -> Option<String> {
    let text = match event {
        NodeEvent::Interrupted => "[TOTEM] the view is being replaced: nothing new begins".to_owned(),
        NodeEvent::Fenced { node, incarnation, epoch } => {
            let life = incarnation.map_or_else(|| "all lives".to_owned(), |i| format!("start {}", i.0));
            format!("fenced: node {node}, {life} until epoch {}, is harmless", epoch.0)
        }
        NodeEvent::Unfenced { node, incarnation, epoch } => {
            format!("fenced: node {node}, start {}, may be used from epoch {} on", incarnation.0, epoch.0)
        }
        NodeEvent::News { group, news } => match news {
            GroupEvent::Message { from, bytes } => {
                format!("[CPG] group {group}: {} bytes from node {from}", bytes.len())
            }
            news => format!("[CPG] group {group}: {news:?}"),
        },
        NodeEvent::View(_)
        | NodeEvent::Quorum { .. }
        | NodeEvent::Evicted { .. }
        | NodeEvent::Drilled(_)
        | NodeEvent::Left => {
            return None;
        }
    };
    Some(text)
}

/// Formats one line for each other node.
fn links(node: &Node) -> Vec<String> {
    let link = |l: ha_link::PeerStatus| {
        let name = node.conf().node(l.id).map_or_else(|| format!("Node{}", l.id), |n| n.name.clone());
        let Some(incarnation) = l.incarnation else { return format!("[TOTEM] {name}: no link") };
        let mut text = format!("[TOTEM] {name}: start {}", incarnation.0);
        for (ring, path) in l.paths.iter().enumerate() {
            let time =
                path.round_trip.map_or_else(|| "no answer yet".into(), |t| format!("{} us", t.as_micros()));
            let _ = write!(text, ", ring {ring} {} ({time})", if path.works { "up" } else { "DOWN" });
        }
        if let Some(deadtime) = l.deadtime {
            let _ = write!(text, ", dead after {} ms", deadtime.as_millis());
        }
        let _ =
            write!(text, ", {} bytes wait, {} datagrams were repeated", l.waiting_bytes, l.retransmit_count);
        text
    };
    node.links().into_iter().map(link).collect()
}

#[cfg(test)]
mod tests {
    use base::{Epoch, Incarnation, NodeId};

    use super::*;

    #[test]
    fn debug_log_skips_events_that_are_already_logged() {
        let news = GroupEvent::Message { from: NodeId(2), bytes: vec![0; 9].into() };
        let said = line(&NodeOutput::Event(NodeEvent::News { group: "lock".into(), news }));
        assert_eq!(said.as_deref(), Some("[CPG] group lock: 9 bytes from node 2"));
        let fenced =
            NodeEvent::Fenced { node: NodeId(3), incarnation: Some(Incarnation(7)), epoch: Epoch(4) };
        let said = line(&NodeOutput::Event(fenced));
        assert_eq!(said.as_deref(), Some("fenced: node 3, start 7 until epoch 4, is harmless"));
        assert_eq!(line(&NodeOutput::Log("[TOTEM] entering GATHER state".into())), None);
        assert_eq!(line(&NodeOutput::Event(NodeEvent::Left)), None);
    }
}
