//! The information about local services that sync needs.

use std::collections::BTreeMap;
use std::time::Duration;

use base::Mono;
use lvs_model::{Connection, FlowState, Plane, PlaneError, ServiceKey, ServiceStats, Timeouts};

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

    /// Whether `received` ends a UDP connection or a template whose server still accepts clients here. Such an end reflects the other
    /// director's verdict on the server, and that director may be the one that is cut off. Its clients must find their server
    /// after the failover.
    pub fn is_premature_expiry(&self, received: &Connection) -> bool {
        let mut servers = self.by_key.get(&received.service).into_iter().flat_map(|own| &own.servers);
        ends_udp_or_template(received)
            && servers.any(|own| own.server.address == received.server && own.server.weight > 0)
    }

    /// Gives a connection the lifetime that it would have if a packet had just arrived. Returns false if that is no longer than
    /// its current lifetime. Closing connections are left to expire.
    pub fn extend_expiry(&self, connection: &mut Connection) -> bool {
        let timeout_s = match connection.state {
            _ if connection.is_template => {
                let persistence =
                    self.by_key.get(&connection.service).and_then(|own| own.service.persistence);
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
