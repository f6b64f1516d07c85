//! Which engine runs which resource.
//!
//! Resources share one engine on the node's reactor, so that their users need no thread switch. A resource with a `cpu-mask` gets an
//! engine and a thread of its own. A name keeps its engine until the daemon exits, because an engine remembers facts about a resource
//! beyond `down`, such as an unfinished revocation.

use std::collections::BTreeMap;
use std::io;
use std::sync::Mutex;

use base::lock;
use reactor::ReactorThread;
use replicator_formats::conf::HostAddress;
use replicator_formats::conf::request::{FailureCause, ReplicatorReply, ReplicatorRequest};
use runtime::task;
use rustix::thread::CpuSet;

use crate::engine::{EngineRef, ReplicationEngine};
use crate::environment::EngineShared;
use crate::error_code;
use crate::reply::{RequestRefusal, socket_address};
use crate::timeouts::ENGINE_CALL_TIMEOUT;

/// The maximum number of resources with their own thread. Further ones use the shared engine.
const THREADS_MAX: usize = 64;

type Setup = Box<dyn Fn(&EngineRef) -> io::Result<()> + Send>;

struct OwnThread {
    engine: EngineRef,
    _watcher: task::Worker,
}

#[derive(Default)]
struct Placement {
    /// Every resource that has existed, with its thread if it has one.
    resources: BTreeMap<String, Option<OwnThread>>,
    /// The minors that a resource with its own thread has used last.
    minors: BTreeMap<u32, String>,
}

impl Placement {
    fn own_engine(&self, resource: &str) -> Option<&EngineRef> {
        self.resources.get(resource)?.as_ref().map(|thread| &thread.engine)
    }

    fn own_engines(&self) -> impl Iterator<Item = &EngineRef> {
        self.resources.values().flatten().map(|thread| &thread.engine)
    }
}

/// All engines of one replicator.
pub(crate) struct Engines {
    shared_state: EngineShared,
    pub shared: EngineRef,
    placement: Mutex<Placement>,
    /// What each new engine needs before its first resource. The lock also serializes changes to `placement`.
    setup: Mutex<Vec<Setup>>,
}

fn install(reactor: &ReactorThread, shared: &EngineShared) -> io::Result<EngineRef> {
    let shared = shared.clone();

    reactor.install(ENGINE_CALL_TIMEOUT, move |context, token_range| {
        Ok(ReplicationEngine::new(context, token_range, shared))
    })
}

/// Parses a hexadecimal mask with optional commas. Returns `None` unless it selects a CPU.
pub(crate) fn parse_cpu_mask(mask: &str) -> Option<CpuSet> {
    let digits = mask.trim_start_matches("0x").chars().rev().filter(|character| *character != ',');
    let mut cpus = CpuSet::new();

    for (position, digit) in digits.enumerate() {
        let bits = digit.to_digit(16)?;
        let selected = (0..4).filter(|bit| bits >> bit & 1 == 1).map(|bit| position * 4 + bit);

        for cpu in selected.filter(|cpu| *cpu < CpuSet::MAX_CPU) {
            cpus.set(cpu);
        }
    }

    (cpus.count() > 0).then_some(cpus)
}

/// Prepares the calling thread to serve a resource.
fn prepare_thread(resource: &str, cpus: &CpuSet) {
    if let Err(error) = rustix::thread::sched_setaffinity(None, cpus) {
        tracing::warn!(resource, %error, "cpu-mask selects none of the daemon's CPUs; using all of them");
    }

    // The kernel may need this thread to write back a mounted file system, so its allocations must not wait for that.
    if let Err(error) = rustix::process::configure_io_flusher_behavior(true) {
        tracing::info!(resource, %error, "cannot mark the replica's thread as an I/O flusher");
    }
}

impl Engines {
    pub fn start(reactor: &ReactorThread, shared_state: EngineShared) -> io::Result<Engines> {
        let shared = install(reactor, &shared_state)?;

        Ok(Engines { shared_state, shared, placement: Mutex::default(), setup: Mutex::default() })
    }

    pub fn all(&self) -> Vec<EngineRef> {
        std::iter::once(&self.shared).chain(lock(&self.placement).own_engines()).cloned().collect()
    }

    /// The shared engine also answers for resources and minors that do not exist.
    pub fn of_resource(&self, resource: &str) -> EngineRef {
        lock(&self.placement).own_engine(resource).unwrap_or(&self.shared).clone()
    }

    pub fn of_minor(&self, minor: u32) -> EngineRef {
        let placement = lock(&self.placement);
        let own = placement.minors.get(&minor).and_then(|resource| placement.own_engine(resource));

        own.unwrap_or(&self.shared).clone()
    }

    fn of_connection(&self, local: &HostAddress, peer: &HostAddress) -> Result<EngineRef, RequestRefusal> {
        let ends = (socket_address(local)?, socket_address(peer)?);
        let own_engines = Vec::from_iter(lock(&self.placement).own_engines().cloned());

        for engine in own_engines {
            if engine.call(ENGINE_CALL_TIMEOUT, move |engine| engine.find_connection(ends).is_ok())? {
                return Ok(engine);
            }
        }
        Ok(self.shared.clone())
    }

    /// The engine that must execute a request. A new resource is assigned to it.
    pub fn route(&self, request: &ReplicatorRequest) -> Result<EngineRef, RequestRefusal> {
        match request {
            ReplicatorRequest::NewResource { resource, options } => {
                self.place_resource(resource, &options.cpu_mask).map_err(|error| {
                    RequestRefusal::new(error_code::NOMEM, format!("cannot start its thread: {error}"))
                        .of(resource)
                })?;
                Ok(self.of_resource(resource))
            }
            ReplicatorRequest::NewMinor { resource, .. }
            | ReplicatorRequest::ResourceOptions { resource, .. }
            | ReplicatorRequest::AutoPromote { resource, .. }
            | ReplicatorRequest::Connect { resource, .. }
            | ReplicatorRequest::Down { resource }
            | ReplicatorRequest::DelResource { resource }
            | ReplicatorRequest::Status { resource: Some(resource) } => Ok(self.of_resource(resource)),
            ReplicatorRequest::Attach { minor, .. }
            | ReplicatorRequest::DiskOptions { minor, .. }
            | ReplicatorRequest::Detach { minor, .. }
            | ReplicatorRequest::DelMinor { minor, .. }
            | ReplicatorRequest::Device { minor, .. } => Ok(self.of_minor(*minor)),
            ReplicatorRequest::NetOptions { local, peer, .. }
            | ReplicatorRequest::Disconnect { local, peer, .. } => self.of_connection(local, peer),
            ReplicatorRequest::Status { resource: None } => Ok(self.shared.clone()),
        }
    }

    fn place_resource(&self, resource: &str, cpu_mask: &str) -> io::Result<()> {
        let setup = lock(&self.setup);
        if lock(&self.placement).resources.contains_key(resource) {
            return Ok(());
        }

        let mut cpus = parse_cpu_mask(cpu_mask);
        if cpus.is_none() && cpu_mask.contains(|character| !matches!(character, '0' | 'x' | ',')) {
            tracing::error!(
                resource,
                cpu_mask,
                "cpu-mask has no effect: expected hexadecimal digits, such as ff"
            );
        }
        if cpus.is_some() && self.all().len() > THREADS_MAX {
            tracing::warn!(resource, "cpu-mask has no effect: {THREADS_MAX} resources have their own thread");
            cpus = None;
        }

        let thread = match cpus {
            Some(cpus) => {
                let reactor = ReactorThread::start(&format!("replica-{resource}"))?;
                Some(self.start_on(&reactor, resource, cpus, &setup).inspect_err(|_| reactor.stop())?)
            }
            None => None,
        };

        lock(&self.placement).resources.insert(resource.to_owned(), thread);
        Ok(())
    }

    fn start_on(
        &self,
        reactor: &ReactorThread,
        resource: &str,
        cpus: CpuSet,
        setup: &[Setup],
    ) -> io::Result<OwnThread> {
        let name = resource.to_owned();
        reactor.call(ENGINE_CALL_TIMEOUT, move |_| prepare_thread(&name, &cpus)).map_err(io::Error::other)?;

        let engine = install(reactor, &self.shared_state)?;
        for step in setup {
            step(&engine)?;
        }

        Ok(OwnThread { engine, _watcher: reactor.watch(&format!("the I/O thread of replica {resource}"))? })
    }

    /// Runs `create` unless another engine still needs the minor, and assigns the minor to the resource's engine if that succeeds.
    pub fn add_minor(
        &self,
        resource: &str,
        minor: u32,
        create: impl FnOnce() -> ReplicatorReply,
    ) -> Result<ReplicatorReply, RequestRefusal> {
        let _serialized = lock(&self.setup);
        let placement = lock(&self.placement);
        let owner = placement.minors.get(&minor).cloned();
        let new_owner = placement.own_engine(resource).map(|_| resource.to_owned());
        drop(placement);

        let is_needed = move |engine: &mut ReplicationEngine| {
            engine.find_minor(minor).is_ok() || engine.env.revocations.is_pending(minor)
        };
        if owner != new_owner && self.of_minor(minor).call(ENGINE_CALL_TIMEOUT, is_needed)? {
            return Err(RequestRefusal::minor_exists(minor));
        }

        // A request that has timed out may still be executed.
        let reply = create();
        if reply.code == 0 || reply.cause == Some(FailureCause::Timeout) {
            let minors = &mut lock(&self.placement).minors;
            match new_owner {
                Some(resource) => minors.insert(minor, resource),
                None => minors.remove(&minor),
            };
        }

        Ok(reply)
    }

    /// Runs `step` for each engine, including those that start later.
    pub fn set_up(&self, step: impl Fn(&EngineRef) -> io::Result<()> + Send + 'static) -> io::Result<()> {
        let mut setup = lock(&self.setup);
        for engine in self.all() {
            step(&engine)?;
        }

        setup.push(Box::new(step));
        Ok(())
    }

    /// Like [`Engines::set_up`], for a change that cannot fail.
    pub fn configure(&self, change: impl FnOnce(&mut ReplicationEngine) + Clone + Send + 'static) {
        let mut setup = lock(&self.setup);
        for engine in self.all() {
            engine.post_unbounded(change.clone());
        }

        setup.push(Box::new(move |engine| {
            engine.post_unbounded(change.clone());
            Ok(())
        }));
    }

    /// Stops the resources' own threads. The shared engine ends with its reactor.
    pub fn stop(&self) {
        lock(&self.setup).clear();

        for engine in lock(&self.placement).own_engines() {
            engine.reactor().stop();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_mask_is_hexadecimal_with_optional_commas() {
        let cpus =
            |mask| parse_cpu_mask(mask).map(|set| Vec::from_iter((0..64).filter(|cpu| set.is_set(*cpu))));

        assert_eq!(cpus("A"), Some(vec![1, 3]));
        assert_eq!(cpus("1,00000010"), Some(vec![4, 32]));
        assert_eq!([cpus(""), cpus("0"), cpus("00,0"), cpus("all")], [None, None, None, None]);
    }
}
