//! Continuously polls every node for its quorum state, and checks the replies.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use base::Root;
use control::ControlClient;
use ha_node::api::{ClusterStatus, NodeStanding};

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
    asked: Instant,
    /// When the reply arrived.
    at: Instant,
    /// The node's total run-queue wait time at that point.
    stood: Duration,
    epoch: u64,
    quorate: bool,
    members: BTreeSet<u32>,
}

/// The polling threads, which stop when this is dropped.
pub struct QuorumMonitor {
    over: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
    words: mpsc::Receiver<QuorumSample>,
}

fn ask(node: u32, root: &Root, over: &AtomicBool, tell: &mpsc::Sender<QuorumSample>) {
    let mut client = None;
    while !over.load(Ordering::Relaxed) {
        std::thread::sleep(POLL_INTERVAL);
        if client.is_none() {
            client = ControlClient::connect(root).ok();
        }
        let Some(open) = &mut client else { continue };
        let asked = Instant::now();
        let Ok(said) = open.call::<ClusterStatus>("cluster.status", &serde_json::json!({}), DOWN_THRESHOLD)
        else {
            client = None;
            continue;
        };
        let members =
            said.nodes.iter().filter(|n| n.standing != NodeStanding::Away).map(|n| n.id.0).collect();
        let (epoch, quorate) = (said.generation, said.quorum.quorate);
        let at = Instant::now();
        if tell.send(QuorumSample { node, asked, at, stood: stood(root), epoch, quorate, members }).is_err() {
            return;
        }
    }
}

/// Returns the daemon's run-queue wait time, or zero if the daemon is gone.
fn stood(root: &Root) -> Duration {
    let pid = std::fs::read_to_string(root.join("/run/plinth/plinthd.pid")).ok();
    pid.and_then(|pid| scheduling_delay::stood(pid.trim().parse().ok()?).ok()).unwrap_or_default()
}

impl QuorumMonitor {
    /// Starts polling the nodes with these root directories.
    pub fn begin(nodes: impl IntoIterator<Item = (u32, Root)>) -> Self {
        let over = Arc::new(AtomicBool::new(false));
        let (tell, words) = mpsc::channel();
        let thread = |(node, root): (u32, Root)| {
            let (over, tell) = (Arc::clone(&over), tell.clone());
            std::thread::spawn(move || ask(node, &root, &over, &tell))
        };
        let threads = nodes.into_iter().map(thread).collect();
        Self { over, threads, words }
    }

    /// Stops polling, and asserts that no node claimed quorum for longer than `limit` after others had formed a view without it.
    /// Returns the number of replies.
    pub fn judge(mut self, limit: Duration) -> Result<usize> {
        self.over.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            thread.join().map_err(|_| anyhow!("a thread that asks nodes panicked"))?;
        }
        let mut words: Vec<QuorumSample> = self.words.try_iter().collect();
        words.sort_by_key(|w| w.at);
        check(&words, limit)?;
        Ok(words.len())
    }
}

impl Drop for QuorumMonitor {
    fn drop(&mut self) {
        self.over.store(true, Ordering::Relaxed);
    }
}

/// Implements the check of [`QuorumMonitor::judge`]. `words` must be sorted by time.
fn check(words: &[QuorumSample], limit: Duration) -> Result<()> {
    // The first reply of each quorate view.
    let mut views: Vec<&QuorumSample> = Vec::new();
    // Each node's replies since its last gap.
    let mut run: BTreeMap<u32, Vec<&QuorumSample>> = BTreeMap::new();
    for word in words {
        let run = run.entry(word.node).or_default();
        if run.last().is_some_and(|last| word.at - last.at > DOWN_THRESHOLD) {
            run.clear();
        }
        run.push(word);
        if !word.quorate {
            continue;
        }
        if let Some(known) = views.iter().find(|v| v.epoch == word.epoch) {
            ensure!(known.members == word.members, "one epoch, two quorate views: {known:?} and {word:?}");
        } else {
            views.push(word);
        }
        let Some(others) = views.iter().find(|v| v.epoch > word.epoch && !v.members.contains(&word.node))
        else {
            continue;
        };
        // Count only the time in which the others had a new view and this node could run.
        let Some(first) = run.iter().find(|w| w.at >= others.at) else { continue };
        let both = word.asked.saturating_duration_since(first.at);
        let stood = word.stood.saturating_sub(first.stood);
        ensure!(
            both <= limit + stood,
            "two quorate sides for {both:?}, {stood:?} of it without a processor: {others:?} and {word:?}"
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
        let word = |node, ms, epoch, members: &[u32]| QuorumSample {
            node,
            asked: begin + Duration::from_millis(ms),
            at: begin + Duration::from_millis(ms),
            stood: Duration::ZERO,
            epoch,
            quorate: true,
            members: members.iter().copied().collect(),
        };
        let mut words = vec![word(1, 0, 1, &[1, 2, 3]), word(2, 100, 2, &[2, 3])];
        words.extend((1..10).map(|n| word(1, n * 100, 1, &[1, 2, 3])));
        words.sort_by_key(|w| w.at);
        assert!(check(&words, Duration::from_secs(1)).is_ok());
        assert!(check(&words, Duration::from_millis(700)).is_err());
        // For a node that could not run, the limit starts when it can run again.
        words.truncate(2);
        words.extend((50..54).map(|n| word(1, n * 100, 1, &[1, 2, 3])));
        assert!(check(&words, Duration::from_millis(700)).is_ok());
        // Time spent waiting for a CPU does not count either.
        let mut slow = words.clone();
        slow.extend(
            (54..66)
                .map(|n| QuorumSample { stood: Duration::from_secs(1), ..word(1, n * 100, 1, &[1, 2, 3]) }),
        );
        assert!(check(&slow, Duration::from_millis(700)).is_ok());
        words.push(word(3, 9000, 2, &[1, 2, 3]));
        assert!(check(&words, Duration::from_millis(700)).is_err());
    }
}
