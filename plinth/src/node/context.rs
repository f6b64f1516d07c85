//! The state that the node's subsystems share. This state is created before the subsystems and outlives them.

use std::any::{Any, TypeId};
use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

pub use attach::names_of;
use base::{Root, lock};
use block::Registry;
use reactor::ReactorThread;

/// The command-line settings for the subsystems.
#[derive(Clone, Debug, Default)]
pub struct NodeSettings {
    /// The witness's listen address. `None` means its default port on all addresses.
    pub witness: Option<SocketAddr>,
    /// The administration channel's listen address. `None` means all addresses.
    pub admin: Option<std::net::IpAddr>,
    /// The web UI's listen address. `None` disables the web UI.
    pub web: Option<SocketAddr>,
    /// The address for exchanging status with other hosts' web UIs. `None` means the default port on all addresses.
    pub web_peers: Option<SocketAddr>,
    /// The listen address for metrics.
    pub metrics: Option<SocketAddr>,
    /// The target's driver options.
    pub iscsi: String,
    /// The TCP port for NVMe hosts. `None` means the standard one.
    pub nvme_port: Option<u16>,
    /// The number of target threads.
    pub threads: usize,
    /// Whether volumes and replicas get a block device only on request.
    pub no_automatic_devices: bool,
}

/// The shared context of the node daemon.
pub struct NodeContext {
    /// Replaces `/` in every configuration and state path.
    pub root: Root,
    /// The command-line settings.
    pub settings: NodeSettings,
    /// The reactor that the initiator and the attached devices share.
    pub reactor: ReactorThread,
    /// The device registry. Providers insert their devices, and users look them up by name.
    pub registry: Arc<Registry>,
    /// For each subsystem that should be running but is not, the reason.
    stopped: Mutex<Vec<(&'static str, String)>>,
    /// The subsystems' private and shared state, by type.
    states: Mutex<HashMap<TypeId, Arc<dyn Any + Send + Sync>>>,
}

impl NodeContext {
    /// Creates the context and starts its reactor. Nothing else is running yet.
    pub fn new(root: Root, settings: NodeSettings) -> std::io::Result<NodeContext> {
        Ok(NodeContext {
            root,
            settings,
            reactor: ReactorThread::start("node")?,
            registry: Arc::default(),
            stopped: Mutex::default(),
            states: Mutex::default(),
        })
    }

    /// Returns the node's only instance of `T`, creating it on first use. A subsystem keeps its state in such an instance. If other
    /// subsystems need an interface to that state, `T` is a public type with a few methods.
    pub fn state<T: Any + Default + Send + Sync>(&self) -> Arc<T> {
        let mut states = lock(&self.states);
        let state = states.entry(TypeId::of::<T>()).or_insert_with(|| Arc::new(T::default()));
        Arc::clone(state).downcast().unwrap_or_else(|_| {
            let name = std::any::type_name::<T>();
            tracing::error!(state = name, "internal error: stored subsystem state has the wrong type");
            debug_assert!(false, "each state is keyed by its type");
            Arc::default()
        })
    }

    /// Records why the subsystem `name` is not running.
    pub fn set_stopped(&self, name: &'static str, reason: String) {
        let mut stopped = lock(&self.stopped);
        stopped.retain(|(other, _)| *other != name);
        stopped.push((name, reason));
    }

    /// Records that the subsystem `name` is running, or is no longer configured.
    pub fn clear_stopped(&self, name: &'static str) {
        lock(&self.stopped).retain(|(other, _)| *other != name);
    }

    /// The subsystems that should be running but are not, with the reason.
    pub fn stopped(&self) -> Vec<(&'static str, String)> {
        lock(&self.stopped).clone()
    }
}
