//! The control plane's operations for targets that are cluster services. See [`crate::engine::service_targets`].

use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;

use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};
use target_config::error::MgmtError;
use target_config::service_targets::covers;

use super::EngineBackend;
use crate::engine::message::{Protocol, WorkerMessage};

const BACKLOG: i32 = 1024;
/// The portal group tag of a service's portal, as the node's own targets see it. The service has its own tag for the portal.
const PORTAL_GROUP: u16 = 1;

impl EngineBackend {
    pub(crate) fn has_reservations(&self, unit: target_config::backend::LunHandle) -> bool {
        self.shared.units.get(unit).is_some_and(|unit| unit.lu.has_reservations())
    }

    pub(crate) fn save_reservations(&self, target: &str) -> Result<(), MgmtError> {
        let snapshot = self.shared.snapshot();
        let luns = snapshot.target_by_name(target).into_iter().flat_map(|target| &target.luns);

        luns.filter_map(|&(_, handle)| self.shared.units.get(handle))
            .try_for_each(|unit| self.shared.units.save_reservations(&unit))
    }

    /// Listens on each service portal in `wanted` that no existing listener covers. Closes the service-only listeners that are not in
    /// `wanted`.
    pub fn listen_for_services(&mut self, wanted: &[SocketAddr]) -> Result<(), MgmtError> {
        for address in self
            .service_only_portals
            .extract_if(.., |listener| !wanted.contains(listener))
            .collect::<Vec<_>>()
        {
            self.query_workers(|reply| WorkerMessage::Unlisten { address, reply });
        }

        for &address in wanted {
            if self
                .listening
                .iter()
                .chain(&self.service_only_portals)
                .any(|listener| covers(*listener, address))
            {
                continue;
            }

            let socket = listen_freebind(address).map_err(|e| {
                let advice = "use the service's addresses as its portals, or use another port";
                MgmtError::invalid(format!("cannot listen on portal {address}: {e}; {advice}"))
            })?;

            self.listen_on_first_worker(socket, address, Protocol::Iscsi(PORTAL_GROUP));
            self.service_only_portals.push(address);
        }

        Ok(())
    }
}

/// Listens on an address that may not be assigned yet.
pub(super) fn listen_freebind(address: SocketAddr) -> io::Result<OwnedFd> {
    let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let socket = rustix::net::socket_with(family, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
    sockopt::set_socket_reuseaddr(&socket, true)?;

    if address.is_ipv4() {
        sockopt::set_ip_freebind(&socket, true)?;
    } else {
        sockopt::set_ipv6_v6only(&socket, true)?;
        sockopt::set_ipv6_freebind(&socket, true)?;
    }

    rustix::net::bind(&socket, &address)?;
    rustix::net::listen(&socket, BACKLOG)?;
    Ok(socket)
}
