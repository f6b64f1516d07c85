//! Continuously polls every node for its quorum state, and checks the replies.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use base::Root;
use ha_cluster::node::api::{ClusterStatus, NodeStanding};
use runtime::control::ControlClient;

use super::scheduling_delay;

/// The interval between two requests to a node.
const POLL_INTERVAL: Duration = Duration::from_millis(40);
/// A node that did not reply for this long is considered to have been down or unable to run.
const DOWN_THRESHOLD: Duration = Duration::from_millis(500);

/// One reply from a node.
#[derive(Clone, Debug)]
struct QuorumSample {
    node: u32,
    /// When the request was sent. The reply describes a state at some later time.
    sent_at: Instant,
    /// When the reply arrived.
    at: Instant,
    /// The node's total run-queue wait time at that point.
    delay: Duration,
    epoch: u64,
    quorate: bool,
    members: BTreeSet<u32>,
}

/// The polling threads, which stop when this is dropped.
pub struct QuorumMonitor {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
    samples: mpsc::Receiver<QuorumSample>,
}

fn poll_node(node: u32, root: &Root, stop: &AtomicBool, sender: &mpsc::Sender<QuorumSample>) {
    let mut client = None;
    while !stop.load(Ordering::Relaxed) {
        std::thread::sleep(POLL_INTERVAL);
        if client.is_none() {
            client = ControlClient::connect(root).ok();
        }

        let Some(open) = &mut client else { continue };
        let sent_at = Instant::now();
        let Ok(status) = open.call::<ClusterStatus>("cluster.status", &serde_json::json!({}), DOWN_THRESHOLD)
        else {
            client = None;
            continue;
        };

        let members =
            status.nodes.iter().filter(|n| n.standing != NodeStanding::Absent).map(|n| n.id.0).collect();
        let epoch = status.generation;
        let quorate = status.quorum.quorate;
        let at = Instant::now();
        if sender
            .send(QuorumSample { node, sent_at, at, delay: run_queue_delay(root), epoch, quorate, members })
            .is_err()
        {
            return;
        }
    }
}

/// Returns the daemon's run-queue wait time, or zero if the daemon is gone.
fn run_queue_delay(root: &Root) -> Duration {
    let pid = std::fs::read_to_string(root.join("/run/plinth/plinthd.pid")).ok();
    pid.and_then(|pid| scheduling_delay::run_queue_wait(pid.trim().parse().ok()?).ok()).unwrap_or_default()
}

impl QuorumMonitor {
    /// Starts polling the nodes with these root directories.
    pub fn start(nodes: impl IntoIterator<Item = (u32, Root)>) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let (sender, samples) = mpsc::channel();
        let thread = |(node, root): (u32, Root)| {
            let stop = Arc::clone(&stop);
            let sender = sender.clone();
            std::thread::spawn(move || poll_node(node, &root, &stop, &sender))
        };

        let threads = nodes.into_iter().map(thread).collect();
        Self { stop, threads, samples }
    }

    /// Stops polling, and asserts that no node claimed quorum for longer than `limit` after others had formed a view without it.
    /// Returns the number of replies.
    pub fn stop_and_verify(mut self, limit: Duration) -> Result<usize> {
        self.stop.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            thread.join().map_err(|_| anyhow!("a polling thread panicked"))?;
        }

        let mut samples: Vec<QuorumSample> = self.samples.try_iter().collect();
        samples.sort_by_key(|s| s.at);
        check(&samples, limit)?;

        Ok(samples.len())
    }
}

impl Drop for QuorumMonitor {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

/// Implements the check of [`QuorumMonitor::stop_and_verify`]. `samples` must be sorted by time.
fn check(samples: &[QuorumSample], limit: Duration) -> Result<()> {
    // The first reply of each quorate view.
    let mut views: Vec<&QuorumSample> = Vec::new();

    // Each node's replies since it was last silent for longer than `DOWN_THRESHOLD`.
    let mut run: BTreeMap<u32, Vec<&QuorumSample>> = BTreeMap::new();
    for sample in samples {
        let run = run.entry(sample.node).or_default();
        if run.last().is_some_and(|last| sample.at - last.at > DOWN_THRESHOLD) {
            run.clear();
        }

        run.push(sample);
        if !sample.quorate {
            continue;
        }

        if let Some(known) = views.iter().find(|v| v.epoch == sample.epoch) {
            ensure!(
                known.members == sample.members,
                "two quorate views in one epoch: {known:?} and {sample:?}"
            );
        } else {
            views.push(sample);
        }

        let Some(others) = views.iter().find(|v| v.epoch > sample.epoch && !v.members.contains(&sample.node))
        else {
            continue;
        };

        // Count only the time in which the others had a new view and this node could run.
        let Some(first) = run.iter().find(|s| s.at >= others.at) else { continue };
        let overlap = sample.sent_at.saturating_duration_since(first.at);
        let delay = sample.delay.saturating_sub(first.delay);
        ensure!(
            overlap <= limit + delay,
            "two quorate partitions for {overlap:?}, including {delay:?} of scheduling delay: {others:?} and {sample:?}"
        );
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_that_stays_quorate_after_exclusion_is_detected() {
        let begin = Instant::now();
        let sample = |node, ms, epoch, members: &[u32]| QuorumSample {
            node,
            sent_at: begin + Duration::from_millis(ms),
            at: begin + Duration::from_millis(ms),
            delay: Duration::ZERO,
            epoch,
            quorate: true,
            members: members.iter().copied().collect(),
        };

        let mut samples = vec![sample(1, 0, 1, &[1, 2, 3]), sample(2, 100, 2, &[2, 3])];
        samples.extend((1..10).map(|n| sample(1, n * 100, 1, &[1, 2, 3])));
        samples.sort_by_key(|s| s.at);
        assert!(check(&samples, Duration::from_secs(1)).is_ok());
        assert!(check(&samples, Duration::from_millis(700)).is_err());

        // For a node that could not run, the limit starts when it can run again.
        samples.truncate(2);
        samples.extend((50..54).map(|n| sample(1, n * 100, 1, &[1, 2, 3])));
        assert!(check(&samples, Duration::from_millis(700)).is_ok());

        // Time spent waiting for a CPU does not count either.
        let mut slow = samples.clone();
        slow.extend(
            (54..66)
                .map(|n| QuorumSample { delay: Duration::from_secs(1), ..sample(1, n * 100, 1, &[1, 2, 3]) }),
        );
        assert!(check(&slow, Duration::from_millis(700)).is_ok());

        samples.push(sample(3, 9000, 2, &[1, 2, 3]));
        assert!(check(&samples, Duration::from_millis(700)).is_err());
    }
}
