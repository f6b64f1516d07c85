//! Waiting for a peer, or for the end of a resync.

use std::time::{Duration, Instant};

use replicator_engine::api::{LastPeerState, VolumeStatus};
use replicator_formats::wire::ConnectionState as Conn;
use tool::{ExitError, Terminal};

use crate::daemon_client::{self, RequestFailure};

const EXIT_TIMEOUT: i32 = 5;

/// What to wait for. Timeouts are in seconds, and 0 means no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PeerWaitOptions {
    pub minor: u32,
    /// Also wait until both nodes have the same data.
    pub sync: bool,
    pub default_timeout: u32,
    /// The timeout if the peer was already absent before the restart.
    pub degraded: u32,
    /// The timeout if the peer's data is outdated.
    pub outdated: u32,
    /// Keep waiting even if the connection becomes StandAlone.
    pub after_split_brain: bool,
}

impl PeerWaitOptions {
    fn limit(&self, peer: LastPeerState) -> Option<Duration> {
        // The degraded and outdated timeouts never exceed the default timeout.
        let shorter = |timeout: u32, cap: u32| match (timeout, cap) {
            (0, cap) => cap,
            (timeout, 0) => timeout,
            (timeout, cap) => timeout.min(cap),
        };

        let seconds = match peer {
            LastPeerState::Connected => self.default_timeout,
            LastPeerState::Disconnected => shorter(self.degraded, self.default_timeout),
            LastPeerState::Outdated => shorter(self.outdated, shorter(self.degraded, self.default_timeout)),
        };

        (seconds > 0).then(|| Duration::from_secs(seconds.into()))
    }

    fn is_wait_finished(&self, volume: &VolumeStatus) -> bool {
        let state = volume.state.connection;
        match state {
            Conn::StandAlone => !self.after_split_brain,
            _ if self.sync => state == Conn::Connected,
            _ => state >= Conn::Connected,
        }
    }

    /// Blocks until the condition holds or the timeout expires.
    pub fn run(&self, t: &mut Terminal<'_>) -> Result<(), RequestFailure> {
        if self.wait_since(Instant::now(), t)? {
            Ok(())
        } else {
            Err(ExitError::already_reported(EXIT_TIMEOUT).into())
        }
    }

    /// Implements `wait-con-int`, for which a timeout is no error. The timeouts of all devices count from `began`.
    pub fn run_at_boot(&self, began: Instant, t: &mut Terminal<'_>) -> Result<(), RequestFailure> {
        if !self.wait_since(began, t)? {
            t.print_stderr(&format!(
                "drbdadm: timed out waiting for the peer of minor {}; continuing without it\n",
                self.minor
            ));
        }
        Ok(())
    }

    /// Returns whether the condition held before the timeout.
    fn wait_since(&self, began: Instant, t: &mut Terminal<'_>) -> Result<bool, RequestFailure> {
        loop {
            // Get the event position first, so that no later change is missed.
            let next = daemon_client::current_events(t)?.next;
            let all = daemon_client::view(t)?;
            let (_, volume) = daemon_client::find(&all, self.minor)?;
            if self.is_wait_finished(volume) {
                return Ok(true);
            }

            let limit = self.limit(volume.last_peer_state);
            let left = limit.map(|limit| limit.saturating_sub(began.elapsed()));
            if left == Some(Duration::ZERO) {
                return Ok(false);
            }

            daemon_client::poll_events_since(t, next, left)?;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn degraded_cluster_uses_the_shorter_wait_timeout() {
        let wait =
            PeerWaitOptions { default_timeout: 30, degraded: 10, outdated: 20, ..PeerWaitOptions::default() };
        let seconds = |wait: PeerWaitOptions, peer| wait.limit(peer).map(|limit| limit.as_secs());
        assert_eq!(seconds(wait, LastPeerState::Connected), Some(30));
        assert_eq!(seconds(wait, LastPeerState::Disconnected), Some(10));
        assert_eq!(seconds(wait, LastPeerState::Outdated), Some(10));

        let wait = PeerWaitOptions { default_timeout: 0, degraded: 10, ..PeerWaitOptions::default() };
        assert_eq!(
            [LastPeerState::Connected, LastPeerState::Outdated].map(|peer| seconds(wait, peer)),
            [None, Some(10)]
        );
    }
}
