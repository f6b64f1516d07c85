//! Measures locks as clients see them. The lock managers run as in the daemon, with their threads and encrypted connections over
//! loopback. All nodes share this host's CPUs, and times are wall-clock times.

use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use ha_engine::locks::session::{LockSessionEvent, LockSessionRequest, Session};
use ha_kit::Nodes;
use ha_locks::{Flags, LockId, LockStatus, Mode, ResourceName};

/// Timeout for a lock manager's reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(60);
/// The number of locks requested per batch.
const BATCH: u32 = 1000;
/// The duration of each rate measurement.
const MEASURE_TIME: Duration = Duration::from_millis(500);
const LOCKSPACE: &str = "rates";

/// A lock session and its completions. Each completion is the lock's ID on success, or `None`.
struct LockClient(Session, Receiver<Vec<Option<LockId>>>);

impl LockClient {
    fn new(nodes: &Nodes, node: u32) -> Result<LockClient> {
        let (sender, receiver) = channel();
        let completion = |event: &LockSessionEvent| match event {
            LockSessionEvent::Done(done) => {
                Some(matches!(done.status, LockStatus::Granted | LockStatus::Unlocked).then_some(done.lock))
            }
            LockSessionEvent::Refused { .. } | LockSessionEvent::Lost => Some(None),
            LockSessionEvent::Pending { .. }
            | LockSessionEvent::Blocks { .. }
            | LockSessionEvent::AwaitingFence(_)
            | LockSessionEvent::Fenced(_)
            | LockSessionEvent::Broadcast(..) => None,
        };

        let on_events = move |all: &[LockSessionEvent], _: &mut Vec<LockSessionRequest>| {
            let completions: Vec<_> = all.iter().filter_map(completion).collect();
            if !completions.is_empty() {
                drop(sender.send(completions));
            }
        };

        Ok(LockClient(nodes.node(node).open(LOCKSPACE, 0, on_events)?, receiver))
    }

    /// Submits all requests and waits for them to complete.
    fn execute(&self, requests: Vec<LockSessionRequest>) -> Result<Vec<LockId>> {
        let count = requests.len();
        self.0.submit(requests)?;
        self.wait_for_grants(count)
    }

    fn wait_for_grants(&self, count: usize) -> Result<Vec<LockId>> {
        let mut locks = Vec::with_capacity(count);
        while locks.len() < count {
            for completion in self.1.recv_timeout(REPLY_TIMEOUT)? {
                locks.push(completion.context("a lock was not granted")?);
            }
        }
        Ok(locks)
    }
}

fn lock(number: u32, mode: Mode) -> LockSessionRequest {
    let name =
        ResourceName::new(&super::dlm::name(number)).expect("the resource name is within the length limit");
    LockSessionRequest::Lock { name, mode, flags: Flags::NONE, token: 0 }
}

/// Returns the numbers of `count` resources whose master is node `master`, according to node 1.
fn resources_mastered_by(nodes: &Nodes, master: u32, count: u32) -> Result<Vec<u32>> {
    let mut all = Vec::new();
    for number in 0..count * 20 + 100 {
        let contention = nodes
            .node(1)
            .explain_contention(LOCKSPACE, &String::from_utf8_lossy(&super::dlm::name(number)))?;
        all.extend((contention.master == master && contention.blockers.is_empty()).then_some(number));

        if all.len() == count as usize {
            return Ok(all);
        }
    }

    Err(anyhow!("node {master} masters too few resources"))
}

/// Starts `count` nodes with one client each, and waits until each node masters its share of the resources.
fn cluster(count: u32) -> Result<(Nodes, Vec<LockClient>)> {
    let nodes = Nodes::start(count).map_err(|error| anyhow!(error))?;
    let clients = (1..=count).map(|node| LockClient::new(&nodes, node)).collect::<Result<_>>()?;

    // Masters rebalance resources once per second.
    std::thread::sleep(Duration::from_millis(1500));
    Ok((nodes, clients))
}

/// Returns the locks, conversions and unlocks per second on resources mastered by `master`, in batches of `batch`.
fn rate((nodes, clients): &(Nodes, Vec<LockClient>), master: u32, batch: u32) -> Result<f64> {
    let client = &clients[0];
    let names = resources_mastered_by(nodes, master, batch)?;
    let began = Instant::now();
    let mut count = 0;

    while began.elapsed() < MEASURE_TIME {
        let locks = client.execute(names.iter().map(|number| lock(*number, Mode::Pr)).collect())?;
        let flags = Flags::NONE;
        let token = 0;
        let value = None;

        client.execute(
            locks
                .iter()
                .map(|&lock| LockSessionRequest::Convert { lock, mode: Mode::Ex, flags, token, value })
                .collect(),
        )?;

        client.execute(
            locks.iter().map(|&lock| LockSessionRequest::Unlock { lock, flags, token, value }).collect(),
        )?;
        count += 3 * batch;
    }

    let rate = f64::from(count) / began.elapsed().as_secs_f64();
    ensure!(
        resources_mastered_by(nodes, master, batch)? == names,
        "resources moved to another master during the measurement"
    );

    Ok(rate)
}

/// Prints the table of rates.
pub fn rates(rounds: u32) -> Result<()> {
    println!(
        "| requests at a time | local master, per second | remote master, per second |\n|---:|---:|---:|"
    );

    let cluster = cluster(3)?;

    // Masters normally migrate resources to the node that uses them most. Fail a node to prevent that: while a node awaits fencing,
    // masters still grant locks but migrate no resources.
    cluster.0.lose(3);
    std::thread::sleep(MEASURE_TIME);

    for batch in [1, 100, BATCH] {
        let best = |master| {
            (0..rounds.max(1))
                .try_fold(0.0, |best, _| Ok::<_, anyhow::Error>(rate(&cluster, master, batch)?.max(best)))
        };
        println!("| {batch} | {:.0} | {:.0} |", best(1)?, best(2)?);
    }

    println!();
    Ok(())
}

/// Spreads `locks` locks over three nodes, then fails and immediately fences one node. Returns the seconds until both survivors
/// have been granted locks on resources that the failed node held.
pub fn recovery(locks: u32) -> Result<f64> {
    let (nodes, clients) = cluster(3)?;
    for first in (0..locks).step_by(3 * BATCH as usize) {
        for (at, client) in (0..).zip(&clients) {
            let numbers = (first + at..locks.min(first + 3 * BATCH)).step_by(3);
            client.execute(numbers.map(|number| lock(number, Mode::Pr)).collect())?;
        }
    }

    let began = Instant::now();
    nodes.lose(3);
    nodes.fence(3);

    // Some of these resources were mastered by the failed node. The others are mastered by the survivors, which had to remove the
    // failed node's locks.
    let requests = |at: u32| (0..BATCH).map(|n| lock(6 * n + 3 * at + 2, Mode::Ex)).collect();
    (0..).zip(&clients[..2]).try_for_each(|(at, client)| client.0.submit(requests(at)))?;
    clients[..2].iter().try_for_each(|client| client.wait_for_grants(BATCH as usize).map(drop))?;

    let took = began.elapsed().as_secs_f64();
    let mut local_locks = 0;

    for node in [1, 2] {
        let space = nodes.node(node).lockspaces()?.remove(0);
        ensure!(
            space.changes.0 == space.changes.1 && space.fencing.is_empty(),
            "recovery has not finished: {space:?}"
        );

        local_locks += space.local_locks;
    }

    ensure!(
        local_locks == (locks - locks / 3 + 2 * BATCH) as usize,
        "unexpected number of locks after recovery: {local_locks}"
    );

    let held_by_node1 = ResourceName::new(&super::dlm::name(0)).context("invalid resource name")?;
    ensure!(
        clients[1].0.try_lock(held_by_node1, Mode::Ex, Flags::NONE, 1)?.is_none(),
        "a lock of node 1 was lost during recovery"
    );

    // Make all nodes free their locks now, not during a later measurement.
    for node in 1..=3 {
        nodes.lose(node);
        nodes.evict(node);
    }

    clients.iter().try_for_each(|client| client.1.recv_timeout(REPLY_TIMEOUT).map(drop))?;
    Ok(took)
}
