//! Finds the resource and the volume for a request that arrives in one of the engine's inboxes.

use std::collections::BTreeMap;
use std::rc::Rc;

use reactor::DeviceInbox;
use slab::Slab;

/// The devices in the registry.
#[derive(Default)]
pub(crate) struct DeviceIndex {
    pub inbox: Rc<DeviceInbox>,
    /// The resource and volume of each device.
    pub volumes: Slab<(u32, u16)>,
}

/// The promoting devices. See [`crate::auto_promote`].
#[derive(Default)]
pub(crate) struct PromotingIndex {
    /// The requests of all promoting devices, by device ID.
    pub inbox: Rc<DeviceInbox>,
    /// The resource and volume of each device.
    volumes: BTreeMap<u32, (u32, u16)>,
    /// IDs are not reused, so that the requests of a fenced device cannot reach its successor.
    last_id: u32,
}

impl PromotingIndex {
    /// Returns the new device's ID, unless all IDs have been used.
    pub fn insert(&mut self, resource: u32, volume: u16) -> Option<u32> {
        self.last_id = self.last_id.checked_add(1)?;
        self.volumes.insert(self.last_id, (resource, volume));

        Some(self.last_id)
    }

    /// Returns `None` if the device was fenced.
    pub fn get(&self, id: u32) -> Option<(u32, u16)> {
        self.volumes.get(&id).copied()
    }

    pub fn remove(&mut self, id: u32) {
        self.volumes.remove(&id);
    }
}
