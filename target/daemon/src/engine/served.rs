//! Targets that are services of a cluster ([`target_control::served`]), on the workers.
//!
//! Whatever is wrong with such a target here may be right on another node in a moment. So an initiator is never told of it: a login
//! is to be tried again, and a session ends without a word, by a reset. A word would have it wait (`Time2Wait`), or give its disks up.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::Duration;

use block::{IoError, IoErrorKind};
use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};
use scsi::NexusId;
use target_control::backend::TargetSnapshot;
use target_control::error::Refusal;
use target_control::served::covers;
use target_session::{CloseHow, SessionId};

use super::backend::EngineBackend;
use super::mail::Mail;
use super::shared::Shared;
use super::worker::{Worker, with_machine};

/// Connections that wait for an accept.
const BACKLOG: i32 = 1024;
/// How long logins are put off after a device has refused a request as another node's. Only a request finds out that it is back; mostly
/// the service is stopped here before that.
const GIVEN_UP: Duration = Duration::from_secs(3);
/// Of a service's portal, for the node's own targets. The service has a tag of its own for it.
const PORTAL_GROUP: u16 = 1;

/// The node's cluster. Nothing of it waits.
pub trait Cluster: Send + Sync {
    /// Whether this node may act at this moment.
    fn may_act(&self) -> bool;
    /// The target of that name has other sessions.
    fn sessions_changed(&self, target: &str);
}

/// What a daemon and the cluster of its node know of each other.
#[derive(Default)]
pub struct Services {
    /// In small letters.
    names: RwLock<BTreeSet<String>>,
    cluster: RwLock<Option<Arc<dyn Cluster>>>,
    /// The target of each session, and where its first connection comes to and from.
    sessions: Mutex<BTreeMap<u64, (String, SocketAddr, SocketAddr)>>,
}

impl fmt::Debug for Services {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Services")
    }
}

impl Services {
    /// These targets are the cluster's, wherever they run: none of them is ever "not found".
    pub fn set_names<'a>(&self, names: impl Iterator<Item = &'a str>) {
        let names = names.map(str::to_lowercase).collect();
        *self.names.write().unwrap_or_else(PoisonError::into_inner) = names;
    }

    /// From now on that cluster is asked and told.
    pub fn set_cluster(&self, cluster: Arc<dyn Cluster>) {
        *self.cluster.write().unwrap_or_else(PoisonError::into_inner) = Some(cluster);
    }

    /// Both ends of a connection of each session of a target: this one first.
    pub fn connections(&self, target: &str) -> Vec<(SocketAddr, SocketAddr)> {
        let sessions = self.sessions.lock().unwrap_or_else(PoisonError::into_inner);
        sessions.values().filter(|(of, ..)| of == target).map(|&(_, local, peer)| (local, peer)).collect()
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.names.read().unwrap_or_else(PoisonError::into_inner).contains(&name.to_lowercase())
    }

    pub(super) fn may_act(&self) -> bool {
        self.cluster.read().unwrap_or_else(PoisonError::into_inner).as_ref().is_none_or(|c| c.may_act())
    }

    /// A session has come with these ends, or has gone.
    pub(super) fn note(&self, nexus: NexusId, target: &str, ends: Option<(SocketAddr, SocketAddr)>) {
        let mut sessions = self.sessions.lock().unwrap_or_else(PoisonError::into_inner);
        match ends {
            Some((local, peer)) => sessions.insert(nexus.0, (target.to_owned(), local, peer)),
            None => sessions.remove(&nexus.0),
        };
        drop(sessions);
        let cluster = self.cluster.read().unwrap_or_else(PoisonError::into_inner);
        cluster.iter().for_each(|cluster| cluster.sessions_changed(target));
    }
}

impl Shared {
    /// Whether a session with that service would end at its first request. Each such end has an initiator reset the unit by its other
    /// path, which aborts the tasks of all hosts.
    pub fn has_given_up(&self, target: &TargetSnapshot) -> bool {
        let now = reactor::clock::now().as_nanos();
        let mut units = target.luns.iter().filter_map(|&(_, handle)| self.unit(handle));
        target.served.is_some() && units.any(|unit| now < unit.given_up_until.load(Ordering::Acquire))
    }
}

impl Worker {
    /// Ends a session: as `how` says, or that of a service without a word.
    pub fn end_session(&mut self, id: SessionId, served: bool, how: CloseHow) {
        if !served {
            return with_machine!(self, close_session, id, how);
        }
        let connections = self.machine.session(id).into_iter().flat_map(|s| &s.connections);
        for conn in connections.filter_map(|c| self.conn(c.id)) {
            // A reset leaves nothing in the kernel, also where the address is gone. What cannot be reset is shut below.
            let _ = rustix::net::connect_unspec(&*conn.handle);
        }
        with_machine!(self, close_session, id, CloseHow::Cut);
    }

    /// Ends the session of a task, and the task, where its error says something about this node and nothing about the disk.
    pub fn withholds(&mut self, key: usize, error: IoError) -> bool {
        let Some(running) = self.tasks.get(key).filter(|running| running.place.unit.served) else {
            return false;
        };
        let is_ours = matches!(error.kind, IoErrorKind::Fenced | IoErrorKind::Frozen | IoErrorKind::Gone);
        if !is_ours && self.shared.config.services.may_act() {
            return false;
        }
        if error.kind == IoErrorKind::Fenced {
            running.place.unit.given_up_until.store((self.now + GIVEN_UP).as_nanos(), Ordering::Release);
        }
        self.end_session(running.session, true, CloseHow::Cut);
        self.end_tasks(&[key]);
        true
    }
}

impl EngineBackend {
    /// Listens at these portals of services, as far as it does not for other reasons, and at no others of theirs.
    pub fn listen_for_services(&mut self, wanted: &[SocketAddr]) -> Result<(), Refusal> {
        for address in self.for_services.extract_if(.., |own| !wanted.contains(own)).collect::<Vec<_>>() {
            self.ask(|answer| Mail::Unlisten { address, answer });
        }
        for &address in wanted {
            if self.listening.iter().chain(&self.for_services).any(|own| covers(*own, address)) {
                continue;
            }
            let socket = listen_ahead(address).map_err(|e| {
                let advice = "name the service's addresses as its portals, or another port";
                Refusal::invalid(format!("portal {address}: {e}; {advice}"))
            })?;
            self.listen_on_first(socket, address, PORTAL_GROUP);
            self.for_services.push(address);
        }
        Ok(())
    }
}

/// Listens at an address that may be still to come.
fn listen_ahead(address: SocketAddr) -> io::Result<OwnedFd> {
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
