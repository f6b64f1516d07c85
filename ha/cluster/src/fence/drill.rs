//! The fence drill: the node that received the request checks the status of every node's fence devices. A drill fences nobody and
//! needs no quorum.

use std::collections::BTreeMap;
use std::time::Duration;

use base::{Mono, NodeId, SharedSort};
use ha_conf::ClusterConf;

use crate::fence::context::Context;
use crate::fence::plan::{self, PlannedCheck};
use crate::fence::{DeviceAction, DrillCheck, FenceOutput};

/// The maximum number of concurrent agents. It is low because each agent is a process, and the host has other work to do.
const CONCURRENT_CHECKS_MAX: usize = 4;

#[derive(Debug)]
struct PendingCheck {
    node: NodeId,
    method: String,
    device: String,
    started_at: Mono,
    limit: Duration,
}

#[derive(Debug)]
pub(crate) struct Drill {
    waiting: Vec<PlannedCheck>,
    outstanding: BTreeMap<u64, PendingCheck>,
    results: Vec<DrillCheck>,
}

impl Drill {
    pub fn new(conf: &ClusterConf) -> Drill {
        Drill { waiting: plan::drill(conf), outstanding: BTreeMap::new(), results: Vec::new() }
    }

    /// Returns the numbers of finished and total checks.
    pub fn progress(&self) -> (usize, usize) {
        (self.results.len(), self.results.len() + self.outstanding.len() + self.waiting.len())
    }

    pub fn next_deadline(&self) -> Mono {
        self.outstanding.values().map(|check| check.started_at + check.limit).min().unwrap_or(Mono::NEVER)
    }

    /// Starts the waiting checks, but only one per device at a time, because a power switch accepts only one session. Returns the
    /// drill unless it has finished.
    pub fn advance(mut self, cx: &mut Context<'_>) -> Option<Drill> {
        let timed_out = self.outstanding.iter().filter(|(_, check)| check.started_at + check.limit <= cx.now);
        for (id, limit) in timed_out.map(|(&id, check)| (id, check.limit)).collect::<Vec<_>>() {
            self.finish_check(cx, id, Err(format!("timed out after {} s", limit.as_secs())));
        }

        let epoch = cx.agreement.view().map(|v| v.id.epoch).unwrap_or_default();
        for (node, method, device, step) in std::mem::take(&mut self.waiting) {
            match step {
                Err(problem) => {
                    self.results.push(DrillCheck {
                        node,
                        method,
                        device,
                        problem: Some(problem.to_string()),
                        took_ms: 0,
                    });
                }
                Ok(step)
                    if self.outstanding.len() >= CONCURRENT_CHECKS_MAX
                        || self.outstanding.values().any(|check| check.device == device) =>
                {
                    self.waiting.push((node, method, device, Ok(step)));
                }
                Ok(step) => {
                    let id = cx.out.next_request_id();
                    let parameters = step.parameters;
                    let limit = step.limit;

                    cx.out.push(FenceOutput::Run {
                        id,
                        device: device.clone(),
                        parameters,
                        verb: DeviceAction::Status,
                        node,
                        epoch,
                        incarnation: None,
                        power: false,
                        limit,
                    });

                    self.outstanding
                        .insert(id, PendingCheck { node, method, device, started_at: cx.now, limit });
                }
            }
        }

        if self.outstanding.is_empty() {
            self.results
                .shared_sort_by(|a, b| (a.node, &a.method, &a.device).cmp(&(b.node, &b.method, &b.device)));
            cx.out.push(FenceOutput::DrillFinished(self.results));
            None
        } else {
            Some(self)
        }
    }

    /// Handles a device's result, if it belongs to this drill.
    pub fn finish_check(&mut self, cx: &Context<'_>, id: u64, result: Result<(), String>) {
        let Some(PendingCheck { node, method, device, started_at, .. }) = self.outstanding.remove(&id) else {
            return;
        };

        let took_ms = cx.ms_since(started_at);
        self.results.push(DrillCheck { node, method, device, problem: result.err(), took_ms });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fence::{Cx, Fence};

    #[test]
    fn drill_limits_concurrent_device_checks() {
        let node = |id: u32| {
            format!(
                "<clusternode name=\"n{id}\" nodeid=\"{id}\"><fence><method name=\"m\"><device name=\"d{id}\"/></method></fence></clusternode>"
            )
        };

        let device = |id: u32| format!("<fencedevice name=\"d{id}\" agent=\"fence_x\" timeout=\"10\"/>");
        let text = format!(
            "<cluster name=\"c\" config_version=\"1\"><clusternodes>{}</clusternodes><fencedevices>{}</fencedevices></cluster>",
            (1..=9).map(node).collect::<String>(),
            (1..=9).map(device).collect::<String>()
        );

        let mut cx = Cx { now: Mono::ZERO, unix: 0 };
        let mut fence = Fence::new(cx, NodeId(1), &ha_conf::parse(&text).unwrap());
        fence.drill(cx).unwrap();

        let mut requests = 0;
        let mut outstanding = Vec::new();

        loop {
            while let Some(output) = fence.poll_output() {
                match output {
                    FenceOutput::Run { id, limit, .. } => {
                        assert_eq!(limit, Duration::from_secs(30));
                        outstanding.push(id);
                    }
                    FenceOutput::DrillFinished(checks) => {
                        return assert_eq!((checks.len(), requests), (9, 9));
                    }
                    _ => {}
                }
            }

            assert!((1..=CONCURRENT_CHECKS_MAX).contains(&outstanding.len()), "{outstanding:?}");
            cx.now = cx.now + Duration::from_secs(1);
            fence.device_done(cx, outstanding.remove(0), Ok(()));
            requests += 1;
        }
    }
}
