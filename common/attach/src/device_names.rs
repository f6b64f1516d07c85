//! Resolves the names of devices in the registry.

use std::sync::Arc;

use block::{BlockDevice, Registry};

/// All names of the device `name`, starting with its canonical name. A disk has an alias for each path.
pub fn names_of(registry: &Registry, name: &str) -> Vec<String> {
    let address = |device: &Arc<dyn BlockDevice>| Arc::as_ptr(device).cast::<()>();
    let Some(wanted) = registry.get(name).map(|d| address(&d)) else { return Vec::new() };
    // The registry lists by-id names before by-path names.
    let mut names = registry.names();
    names.retain(|n| registry.get(n).is_some_and(|d| address(&d) == wanted));
    names
}

/// Returns a name as the registry spells it. A volume's `/dev/mapper/VG-LV` becomes `/dev/VG/LV`, and a remote disk's name becomes the
/// name under which the disk is registered. Other names are unchanged.
pub fn registered_name(registry: &Registry, name: String) -> String {
    if remote::is_name(&name) {
        return registry
            .names()
            .into_iter()
            .find(|registered| remote::is_same(registered, &name))
            .unwrap_or(name);
    }
    let Some(mapped) = name.strip_prefix("/dev/mapper/") else { return name };
    let is_match = |registered: &String| {
        let parts = registered.strip_prefix("/dev/").and_then(|rest| rest.split_once('/'));
        parts.is_some_and(|(group, lv)| [group, lv].map(|part| part.replace('-', "--")).join("-") == mapped)
    };
    registry.names().into_iter().find(is_match).unwrap_or(name)
}

#[cfg(test)]
mod tests {
    use block::NullDevice;

    use super::*;

    #[test]
    fn names_of_returns_all_aliases_of_a_device() {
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
