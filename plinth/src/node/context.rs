//! What the parts of the node have in common. It is made before them and outlives them.

use std::any::{Any, TypeId};
use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use base::{Root, lock};
use block::{BlockDevice, Registry};
use reactor::Home;

/// What the command line says to parts.
#[derive(Clone, Debug, Default)]
pub struct Settings {
    /// Where clusters are served; none: their port at all addresses.
    pub witness: Option<SocketAddr>,
    /// Where the page is served; none: nowhere.
    pub web: Option<SocketAddr>,
    /// Where pages of other machines are; none: their port at all addresses.
    pub web_peers: Option<SocketAddr>,
    /// The target's driver options.
    pub iscsi: String,
    /// The target's threads.
    pub threads: usize,
}

/// See the module.
pub struct Context {
    /// Stands for `/` in every path of configuration and state.
    pub root: Root,
    /// What the command line says.
    pub settings: Settings,
    /// The thread of the initiator and of attached devices.
    pub home: Home,
    /// Devices by name: who makes one puts it there, who needs one takes it by name.
    pub registry: Arc<Registry>,
    /// Why a part that should run does not.
    stopped: Mutex<Vec<(&'static str, String)>>,
    /// What parts keep, and offer each other.
    states: Mutex<HashMap<TypeId, Arc<dyn Any + Send + Sync>>>,
}

impl Context {
    /// Starts the thread; nothing else runs yet.
    pub fn new(root: Root, settings: Settings) -> std::io::Result<Context> {
        Ok(Context {
            root,
            settings,
            home: Home::start("node")?,
            registry: Arc::default(),
            stopped: Mutex::default(),
            states: Mutex::default(),
        })
    }

    /// The node's only `T`, which is made when somebody asks for it first. A part keeps its state in one, and offers others what
    /// they may ask of it as a public type with few methods.
    pub fn state<T: Any + Default + Send + Sync>(&self) -> Arc<T> {
        let mut states = lock(&self.states);
        let state = states.entry(TypeId::of::<T>()).or_insert_with(|| Arc::new(T::default()));
        // It is what its key says.
        Arc::clone(state).downcast().unwrap_or_default()
    }

    /// Remembers why the part called `name` does not run.
    pub fn set_stopped(&self, name: &'static str, why: String) {
        let mut stopped = lock(&self.stopped);
        stopped.retain(|(other, _)| *other != name);
        stopped.push((name, why));
    }

    /// The part called `name` runs.
    pub fn set_running(&self, name: &'static str) {
        lock(&self.stopped).retain(|(other, _)| *other != name);
    }

    /// Parts that should run and do not, and why.
    pub fn stopped(&self) -> Vec<(&'static str, String)> {
        lock(&self.stopped).clone()
    }
}

/// All names of the device called `name`, the one that it is known by first: a disk has an alias for each path.
pub fn names_of(registry: &Registry, name: &str) -> Vec<String> {
    let place = |device: &Arc<dyn BlockDevice>| Arc::as_ptr(device).cast::<()>();
    let Some(wanted) = registry.get(name).map(|d| place(&d)) else { return Vec::new() };
    // Names by id stand before names by path.
    let mut names = registry.names();
    names.retain(|n| registry.get(n).is_some_and(|d| place(&d) == wanted));
    names
}

#[cfg(test)]
mod tests {
    use block::NullDevice;

    use super::*;

    #[test]
    fn a_device_is_one_under_all_of_its_names() {
        let registry = Registry::default();
        let disk: Arc<dyn BlockDevice> = Arc::new(NullDevice::new(4096, 512));
        for name in ["/dev/disk/by-path/p", "/dev/disk/by-id/i"] {
            registry.insert(name, Arc::clone(&disk)).unwrap();
        }
        registry.insert("/dev/disk/by-id/a", Arc::new(NullDevice::new(4096, 512))).unwrap();
        assert_eq!(names_of(&registry, "/dev/disk/by-path/p"), ["/dev/disk/by-id/i", "/dev/disk/by-path/p"]);
        assert!(names_of(&registry, "/dev/disk/by-id/x").is_empty());
    }
}
