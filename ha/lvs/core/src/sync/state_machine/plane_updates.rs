//! The operations that need the plane.

use std::sync::Arc;
use std::time::Duration;

use base::Mono;

use super::{RunPhase, SyncStateMachine};
use crate::model::{Connection, Plane, PlaneError};
use crate::sync::peer::{Peer, TableWalk};
use crate::sync::record::pack;
use crate::sync::report::{IncidentKind, SyncReport};
use crate::sync::services::ends_udp_or_template;

const CHANGE_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The poll interval while there is no peer. Changes are still fetched, but only so that a peer that appears later does not receive
/// stale changes.
const IDLE_CHANGE_POLL_INTERVAL: Duration = Duration::from_millis(250);
const WALK_INTERVAL: Duration = Duration::from_millis(1);
const PLANE_RETRY_DELAY: Duration = Duration::from_millis(100);
/// A peer that is silent for this long is treated as new when it returns.
const PEER_EXPIRY: Duration = Duration::from_secs(60);
/// The approximate maximum number of entries from one peer that one call adopts.
const ADOPT_MAX: usize = 2048;

fn adopt(
    plane: &mut dyn Plane,
    connections: &[Connection],
    report: &mut SyncReport,
    now: Mono,
) -> Result<(), PlaneError> {
    if !connections.is_empty() && plane.adopt(connections, now)? > 0 {
        let text = "the table is too full to hold all of the other directors' connections; the missing ones would break in a failover";
        report.record_incident(IncidentKind::Full, text.to_owned(), now);
    }
    Ok(())
}

impl SyncStateMachine {
    /// Applies received entries to the plane and collects entries to send. Both amounts are bounded.
    pub fn exchange_with_plane(&mut self, plane: &mut dyn Plane, now: Mono) {
        if self.has_left() {
            return;
        }

        if now >= self.backoff_until
            && let Err(error) = self.exchange(plane, now)
        {
            self.report.record_incident(
                IncidentKind::Plane,
                format!("cannot sync connections: {error}"),
                now,
            );
            self.backoff_until = now + PLANE_RETRY_DELAY;
        }

        for peer in self.peers.values_mut().filter(|peer| !peer.is_alive(now)) {
            if peer.session.inbound.deadline() == Mono::NEVER && std::mem::take(&mut peer.has_forwarded) {
                self.extend_walk_cursor = Some(0);
            }
        }

        self.peers.retain(|_, peer| now.since(peer.last_received_at) < PEER_EXPIRY || peer.has_forwarded);
        self.update_join_progress(now);

        if let RunPhase::Leaving(until) = self.phase {
            let has_pending_data =
                |peer: &Peer| peer.session.walk.is_some() || !peer.session.outbound.is_empty();
            if now >= until || !self.peers.values().any(|peer| peer.is_alive(now) && has_pending_data(peer)) {
                self.phase = RunPhase::Left;
                self.next_hello_at = now;

                if let Err(error) = plane.track_changes(false) {
                    self.report
                        .push_notice(true, format!("cannot stop tracking connection changes: {error}"));
                }
            }
        }

        if now >= self.next_hello_at {
            self.entries = plane.path().entries;
            self.send_hello(now);
            self.report.log(self.problems(now));
        }
    }

    fn exchange(&mut self, plane: &mut dyn Plane, now: Mono) -> Result<(), PlaneError> {
        if !self.is_tracking_changes {
            plane.track_changes(true)?;
            self.is_tracking_changes = true;
        }

        if now >= self.next_change_poll_at {
            let has_peers = self.peers.values().any(Peer::accepts_sync_data);
            self.next_change_poll_at =
                now + if has_peers { CHANGE_POLL_INTERVAL } else { IDLE_CHANGE_POLL_INTERVAL };
            self.send_changes(plane, now)?;
        }

        self.adopt_streams(plane, now)?;
        if !self.ipvs_queue.is_empty() {
            self.services.refresh(plane, now)?;
            let connections: Vec<_> =
                self.ipvs_queue.drain(..).filter_map(|entry| entry.connection(&self.services)).collect();
            self.report.received += connections.len() as u64;
            adopt(plane, &connections, &mut self.report, now)?;
        }

        if now >= self.next_walk_step_at {
            self.next_walk_step_at = now + WALK_INTERVAL;
            self.walk(plane, now)?;
            self.extend_expiry(plane, now)?;
        }
        Ok(())
    }

    fn send_changes(&mut self, plane: &mut dyn Plane, now: Mono) -> Result<(), PlaneError> {
        let changes = plane.changes(now);
        let is_partial = changes.as_ref().map_or(true, |changes| changes.overflowed);
        let chunks = changes
            .as_ref()
            .map_or(Vec::new(), |changes| pack(&changes.connections, self.record_bytes_max()));
        let mut is_queued = false;

        for peer in self.peers.values_mut().filter(|peer| peer.accepts_sync_data()) {
            let fits = peer.session.outbound.has_backlog_space(chunks.len());
            if fits {
                for (records, _) in chunks.iter() {
                    peer.session.outbound.push(records.clone(), false, now);
                }
                is_queued = true;
            }

            if is_partial || !fits && !chunks.is_empty() {
                peer.mark_changes_missed();
            }
        }

        if is_queued {
            self.report.sent += chunks.iter().map(|(_, count)| *count as u64).sum::<u64>();
        }

        changes.map(drop)
    }

    fn adopt_streams(&mut self, plane: &mut dyn Plane, now: Mono) -> Result<(), PlaneError> {
        for peer in self.peers.values_mut() {
            let mut count = 0;
            while let Some(data) = peer.session.inbound.ready(now).filter(|_| count < ADOPT_MAX) {
                let number = data.number;
                let mut connections = data.connections.clone();

                // The peer only relays these connections, and may not know yet that the director that forwarded them has died. Extend
                // their timeouts in case it has.
                for relayed in connections.iter_mut().filter(|c| c.is_adopted) {
                    self.services.refresh(plane, now)?;
                    self.services.extend_expiry(relayed);
                }

                let received_count = connections.len();
                if connections.iter().any(ends_udp_or_template) {
                    self.services.refresh(plane, now)?;
                    connections.retain(|c| !self.services.is_premature_expiry(c));
                }

                adopt(plane, &connections, &mut self.report, now)?;
                peer.has_forwarded |= connections.iter().any(|c| !c.is_adopted);
                count += received_count.max(1);

                let Some(data) = peer.session.inbound.mark_applied(number) else { continue };
                peer.is_status_due = true;
                peer.session.received += received_count as u64;
                self.report.received += received_count as u64;

                if data.is_end_of_table && !std::mem::replace(&mut peer.session.is_complete, true) {
                    let entries = peer.session.received;
                    let from = peer.address.ip();
                    let ms = now.since(peer.peer_handshake_at).as_millis();
                    self.report.push_notice(
                        false,
                        format!("received {entries} entries from the director at {from} in {ms} ms"),
                    );

                    self.has_joined = true;
                }
            }
        }
        Ok(())
    }

    fn walk(&mut self, plane: &mut dyn Plane, now: Mono) -> Result<(), PlaneError> {
        let bytes_max = self.record_bytes_max();
        for session in
            self.peers.values_mut().filter(|peer| peer.can_continue_walk()).map(|peer| &mut peer.session)
        {
            let Some(walk) = session.walk else { continue };
            let mut found = Vec::new();
            let next = plane.walk(walk.from, now, &mut found)?;
            found.retain(|c| c.expires_ms > 0 && (walk.is_first || !c.is_adopted));
            self.report.sent += found.len() as u64;

            for (records, _) in pack(&found, bytes_max) {
                session.outbound.push(records, false, now);
            }

            session.walk = match next {
                Some(from) => Some(TableWalk { from, ..walk }),
                None if walk.is_stale => Some(TableWalk { from: 0, is_first: false, is_stale: false }),
                None => {
                    session.outbound.push(Arc::default(), true, now);
                    None
                }
            };
        }

        Ok(())
    }

    fn extend_expiry(&mut self, plane: &mut dyn Plane, now: Mono) -> Result<(), PlaneError> {
        let Some(from) = self.extend_walk_cursor else { return Ok(()) };
        self.services.refresh(plane, now)?;

        let mut found = Vec::new();
        let next = plane.walk(from, now, &mut found)?;
        found.retain_mut(|c| std::mem::take(&mut c.is_adopted) && self.services.extend_expiry(c));
        adopt(plane, &found, &mut self.report, now)?;
        self.extend_walk_cursor = next;
        Ok(())
    }
}
