//! The blocking interface to membership in a group ([`ha_cluster::node::group`]).
//!
//! ```no_run
//! # use std::time::Duration;
//! # use ha_cluster::node::group::GroupEvent;
//! # fn example(engine: &ha_engine::cluster::Engine) -> Result<(), Box<dyn std::error::Error>> {
//! let group = engine.join("counter", Duration::from_secs(1))??;
//! group.send(b"+1", Duration::from_secs(1))?;
//! let mut count = 0;
//! while let Some(event) = group.next(Duration::MAX) {
//!     match event {
//!         GroupEvent::Message { .. } => count += 1,
//!         GroupEvent::Evicted { .. } => {
//!             count = 0;
//!             group.released();
//!         }
//!         GroupEvent::Ended { .. } => break,
//!         _ => {}
//!     }
//!     if group.has_lease() {
//!         println!("{count}");
//!     }
//! }
//! # Ok(())
//! # }
//! ```

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::{Duration, Instant};

use base::Mono;
use ha_cluster::node::ClusterVersion;
use ha_cluster::node::group::{GroupEvent, GroupJoinError, GroupSendError};
use runtime::task;

use super::driver::Inbox;
use super::group_queues::GroupEventQueue;
use super::{Engine, NodeUnavailable};

/// The retry delay when too many messages are in flight.
const SEND_RETRY_DELAY: Duration = Duration::from_millis(1);

/// This node's membership in a group. Dropping it leaves the group, so its owner must have stopped all activity by then.
pub struct Group {
    name: String,
    queue: Arc<GroupEventQueue>,
    inbox: Arc<Inbox>,
}

impl Engine {
    /// Joins a group. The outer error means that the node is unavailable, and the inner one that the join was refused.
    pub fn join(
        &self,
        group: &str,
        timeout: Duration,
    ) -> Result<Result<Group, GroupJoinError>, NodeUnavailable> {
        self.start.check_running()?;
        let name = group.to_owned();
        let queue = Arc::new(GroupEventQueue::default());

        // Create the handle before sending the request. If the request times out, the handle is dropped, which leaves the group again.
        let member = Group { name: name.clone(), queue: Arc::clone(&queue), inbox: Arc::clone(&self.inbox) };
        let (reply_tx, reply_rx) = sync_channel(1);
        self.inbox.push(Box::new(move |driver, cx| {
            let result = driver.node.join(cx, &name);
            if result.is_ok() {
                driver.groups.insert(name, queue);
            }

            // The caller may have timed out.
            let _ = reply_tx.send(result);
        }));

        match reply_rx.recv_timeout(timeout) {
            Ok(result) => Ok(result.map(|()| member)),
            Err(error) => Err(error.into()),
        }
    }
}

impl Group {
    /// Waits for the group's next event. Returns `None` on timeout, or if the group has ended.
    pub fn next(&self, timeout: Duration) -> Option<GroupEvent> {
        self.queue.next(timeout)
    }

    /// Whether this node holds a valid lease right now. The check costs one clock read, and is correct even if the daemon was
    /// stalled.
    pub fn has_lease(&self) -> bool {
        reactor::clock::now() < self.queue.lease_expiry()
    }

    /// Returns the expiry of the lease, or zero if there is none.
    pub fn lease_expiry(&self) -> Mono {
        self.queue.lease_expiry()
    }

    /// Returns the lowest releases in the cluster, without waiting for the cluster thread. The version covers all nodes of the
    /// cluster, whichever groups they have joined, and is at least as recent as the last [`GroupEvent::Members`].
    pub fn cluster_version(&self) -> ClusterVersion {
        self.queue.cluster_version()
    }

    /// Sends a message to all members, including this one. Waits for buffer space, but not for delivery.
    pub fn send(&self, message: &[u8], timeout: Duration) -> Result<(), GroupSendError> {
        let deadline = Instant::now() + timeout;
        loop {
            let name = self.name.clone();
            let bytes = message.to_vec();
            let (reply_tx, reply_rx) = sync_channel(1);
            self.inbox.push(Box::new(move |driver, cx| {
                // A caller that has already timed out needs no reply.
                let _ = reply_tx.send(driver.node.send(cx, &name, &bytes));
            }));

            let remaining = deadline.saturating_duration_since(Instant::now()).max(SEND_RETRY_DELAY);
            let reply = match reply_rx.recv_timeout(remaining) {
                Ok(reply) => reply,
                // The cluster thread is busy, so the message may still be sent.
                Err(RecvTimeoutError::Timeout) => Err(GroupSendError::TimedOut),
                // The node has stopped, and so has the group.
                Err(RecvTimeoutError::Disconnected) => Err(GroupSendError::NoMember),
            };

            match reply {
                Err(GroupSendError::Full) if Instant::now() < deadline => {
                    std::thread::sleep(SEND_RETRY_DELAY);
                }
                result => return result,
            }
        }
    }

    /// Confirms, after [`GroupEvent::Evicted`], that this member has released all its state. The member then rejoins without state.
    pub fn released(&self) {
        let name = self.name.clone();
        self.inbox.push(Box::new(move |driver, cx| driver.node.released(cx, &name)));
    }

    /// Starts a thread that calls `on_event` for each event until the group ends.
    pub fn listen(
        self,
        mut on_event: impl FnMut(&Group, GroupEvent) + Send + 'static,
    ) -> io::Result<task::Task> {
        let body = move || {
            while let Some(event) = self.next(Duration::MAX) {
                on_event(&self, event);
            }
        };
        task::spawn("cluster-group", body)
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        let name = std::mem::take(&mut self.name);
        let queue = Arc::clone(&self.queue);
        self.inbox.push(Box::new(move |driver, cx| {
            // If this handle never joined, the membership with this name belongs to another handle.
            if driver.groups.remove(&name, &queue) {
                driver.node.leave_group(cx, &name);
            }
        }));
    }
}
