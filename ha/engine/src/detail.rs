//! The extra log output of `cman_tool debug`: everything that the node does and receives, and the state of each link once a
//! second. No messages are formatted unless debug logging is on.

use std::fmt::Write;
use std::time::Duration;

use base::Mono;
use ha_node::group::News;
use ha_node::{Event, Node, Output};
use tracing::Level;

/// The interval between link reports.
const EVERY: Duration = Duration::from_secs(1);

/// Rate-limits the link reports.
#[derive(Debug, Default)]
pub(super) struct Detail {
    /// When the links were last logged.
    told: Option<Mono>,
}

impl Detail {
    /// Logs the state of the links to the other nodes, if a report is due.
    pub fn links(&mut self, now: Mono, node: &Node) {
        if !tracing::enabled!(Level::DEBUG) || self.told.is_some_and(|told| now.since(told) < EVERY) {
            return;
        }
        self.told = Some(now);
        links(node).iter().for_each(|line| tracing::debug!("{line}"));
    }
}

/// Logs an output of the node's state machine.
pub(super) fn output(output: &Output) {
    if tracing::enabled!(Level::DEBUG)
        && let Some(line) = line(output)
    {
        tracing::debug!("{line}");
    }
}

/// Formats an output. Returns `None` for outputs that are logged anyway.
fn line(output: &Output) -> Option<String> {
    let text = match output {
        Output::Persist { number, .. } => format!("[TOTEM] state {number} goes to stable storage"),
        Output::Remember { number, memory } => {
            format!("qdiskd: the quorum device is to remember state {number}, {} bytes", memory.len())
        }
        Output::Run(run) => format!(
            "fenced: {} ({}) is asked: {:?} node {}, within {} s",
            run.device,
            run.parameters.get("agent").map_or("no agent", String::as_str),
            run.verb,
            run.node,
            run.limit.as_secs()
        ),
        Output::Configure(job) => format!("[CMAN] cluster.conf: step {}", job.number),
        Output::Answer { ticket, result } => {
            format!(
                "[CMAN] cluster.conf: request {ticket} {}",
                if result.is_ok() { "done" } else { "refused" }
            )
        }
        Output::Event(event) => return happened(event),
        Output::Mark(_) | Output::Log(_) => return None,
    };
    Some(text)
}

fn happened(event: &Event) -> Option<String> {
    let text = match event {
        Event::Interrupted => "[TOTEM] the view is being replaced: nothing new begins".to_owned(),
        Event::Fenced { node, incarnation, epoch } => {
            let life = incarnation.map_or_else(|| "all lives".to_owned(), |i| format!("start {}", i.0));
            format!("fenced: node {node}, {life} until epoch {}, is harmless", epoch.0)
        }
        Event::Unfenced { node, incarnation, epoch } => {
            format!("fenced: node {node}, start {}, may be used from epoch {} on", incarnation.0, epoch.0)
        }
        Event::News { group, news } => match news {
            News::Message { from, bytes } => {
                format!("[CPG] group {group}: {} bytes from node {from}", bytes.len())
            }
            news => format!("[CPG] group {group}: {news:?}"),
        },
        Event::View(_) | Event::Quorum { .. } | Event::Evicted { .. } | Event::Drilled(_) | Event::Left => {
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
        let _ = write!(text, ", {} bytes wait, {} datagrams were repeated", l.waiting_bytes, l.repetitions);
        text
    };
    node.links().into_iter().map(link).collect()
}

#[cfg(test)]
mod tests {
    use base::{Epoch, Incarnation, NodeId};

    use super::*;

    #[test]
    fn what_is_logged_anyway_is_not_told_twice() {
        let news = News::Message { from: NodeId(2), bytes: vec![0; 9].into() };
        let said = line(&Output::Event(Event::News { group: "lock".into(), news }));
        assert_eq!(said.as_deref(), Some("[CPG] group lock: 9 bytes from node 2"));
        let fenced = Event::Fenced { node: NodeId(3), incarnation: Some(Incarnation(7)), epoch: Epoch(4) };
        let said = line(&Output::Event(fenced));
        assert_eq!(said.as_deref(), Some("fenced: node 3, start 7 until epoch 4, is harmless"));
        assert_eq!(line(&Output::Log("[TOTEM] entering GATHER state".into())), None);
        assert_eq!(line(&Output::Event(Event::Left)), None);
    }
}
