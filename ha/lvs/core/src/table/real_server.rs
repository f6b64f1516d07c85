//! A real server and its load.

use slab::Slab;

use crate::model::{Counters, Server, ServerStats, ServiceKey};

/// Whether `server` is overloaded with this many `connections`, active or inactive. `was_overloaded` is its previous overload
/// state.
pub fn is_overloaded(server: &Server, was_overloaded: bool, connections: u32) -> bool {
    let lower = if server.lower == 0 { server.upper - server.upper / 4 } else { server.lower };
    server.upper != 0 && connections >= if was_overloaded { lower } else { server.upper }
}

/// A real server. It is retained after its removal for as long as entries refer to it.
pub(crate) struct RealServer {
    pub key: ServiceKey,
    /// The server's service, or `None` once the server is removed.
    pub service: Option<usize>,
    pub stats: ServerStats,
    /// The last nonzero weight, for mh.
    pub last_weight: u32,
}

impl RealServer {
    pub fn removed(key: ServiceKey, server: Server) -> RealServer {
        let counters = Counters::default();
        let stats =
            ServerStats { server, active: 0, inactive: 0, templates: 0, is_overloaded: false, counters };
        RealServer { key, service: None, stats, last_weight: 0 }
    }

    pub fn update_overload(&mut self) {
        let stats = &mut self.stats;
        stats.is_overloaded =
            is_overloaded(&stats.server, stats.is_overloaded, stats.active + stats.inactive);
    }

    pub fn is_unused(&self) -> bool {
        let stats = &self.stats;
        self.service.is_none() && stats.active == 0 && stats.inactive == 0 && stats.templates == 0
    }

    /// Whether clients with a template are still sent to the server.
    pub fn honors_templates(&self) -> bool {
        self.service.is_some() && (self.stats.server.weight > 0 || self.stats.active > 0)
    }
}

/// The servers of a service, addressed by their index in its list.
#[derive(Clone, Copy)]
pub(crate) struct ServerPool<'a> {
    pub list: &'a [usize],
    pub reals: &'a Slab<RealServer>,
}

impl ServerPool<'_> {
    pub fn at(&self, index: usize) -> &ServerStats {
        &self.reals[self.list[index]].stats
    }

    /// The server's weight, or 0 if it accepts no new connections.
    pub fn weight(&self, index: usize) -> u32 {
        let stats = self.at(index);
        if stats.is_overloaded { 0 } else { stats.server.weight }
    }

    /// The servers that accept new connections.
    pub fn available(&self) -> impl Iterator<Item = usize> {
        (0..self.list.len()).filter(|index| self.weight(*index) > 0)
    }
}
