//! The information about local services that sync needs.

use std::collections::BTreeMap;
use std::time::Duration;

use base::Mono;

use crate::model::{Connection, FlowState, Plane, PlaneError, ServiceKey, ServiceStats, Timeouts};

pub(crate) fn ends_udp_or_template(received: &Connection) -> bool {
    received.expires_ms == 0 && (received.is_template || received.state == FlowState::Udp)
}

/// A copy of the local services, at most one second old when it is used.
#[derive(Default)]
pub(crate) struct ServiceCache {
    pub by_key: BTreeMap<ServiceKey, ServiceStats>,
    pub timeouts: Timeouts,
    fresh_until: Mono,
}

impl ServiceCache {
    pub fn refresh(&mut self, plane: &mut dyn Plane, now: Mono) -> Result<(), PlaneError> {
        if now >= self.fresh_until {
            self.by_key = plane.stats()?.into_iter().map(|stats| (stats.service.key, stats)).collect();
            self.fresh_until = now + Duration::from_secs(1);
        }
        Ok(())
    }

    /// Whether `received` ends a UDP connection or a template whose server still accepts clients here. The other director ended
    /// the entry because it considers the server down, but that director may itself be cut off from the server. The entry is kept
    /// so that the client still reaches the same server after a failover.
    pub fn is_premature_expiry(&self, received: &Connection) -> bool {
        let mut servers = self.by_key.get(&received.service).into_iter().flat_map(|stats| &stats.servers);
        ends_udp_or_template(received)
            && servers.any(|stats| stats.server.address == received.server && stats.server.weight > 0)
    }

    /// Gives a connection the lifetime that it would have if a packet had just arrived. Returns whether this extended the
    /// lifetime. Closing connections are left to expire.
    pub fn extend_expiry(&self, connection: &mut Connection) -> bool {
        let timeout_s = match connection.state {
            _ if connection.is_template => {
                let persistence =
                    self.by_key.get(&connection.service).and_then(|stats| stats.service.persistence);
                persistence.map_or(0, |persistence| persistence.timeout_s)
            }
            FlowState::Established | FlowState::Udp => self.timeouts.of(connection.state),
            _ => 0,
        };

        let is_longer = connection.expires_ms != 0 && timeout_s.saturating_mul(1000) > connection.expires_ms;
        if is_longer {
            connection.expires_ms = timeout_s.saturating_mul(1000);
        }
        is_longer
    }
}
