//! Calls a resource's state machine, so that its read fast paths and the engine's loop always follow.

use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use reactor::SystemEntropy;
use replicator_core::peer::{CallContext, ReplicatedResource};

use crate::environment::Environment;
use crate::read_fast_path::FastPathDevice;

/// A resource's state machine. It dereferences to the state machine for everything that needs no [`CallContext`].
pub(crate) struct StateMachine {
    /// The resource's index in the engine's table.
    key: u32,
    inner: ReplicatedResource,
    read_paths: BTreeMap<u16, Arc<FastPathDevice>>,
}

impl StateMachine {
    pub fn new(key: u32) -> StateMachine {
        StateMachine { key, inner: ReplicatedResource::new(), read_paths: BTreeMap::new() }
    }

    pub fn key(&self) -> u32 {
        self.key
    }

    /// Lets the state machine control the fast path of a volume.
    pub fn control_read_path(&mut self, volume: u16, read_path: Arc<FastPathDevice>) {
        self.read_paths.insert(volume, read_path);
    }

    pub fn remove_volume(&mut self, volume: u16) {
        self.inner.remove(volume);
        self.read_paths.remove(&volume);
    }

    /// Calls the state machine and schedules the execution of its outputs.
    pub fn call<T>(
        &mut self,
        env: &mut Environment,
        call: impl FnOnce(&mut ReplicatedResource, &mut CallContext<'_>) -> T,
    ) -> T {
        let mut cx = CallContext { now: env.now, entropy: &mut SystemEntropy, pool: env.ring.pool() };
        let result = call(&mut self.inner, &mut cx);

        // Update the read fast path before any output is executed.
        for (&volume, read_path) in &self.read_paths {
            read_path.allow(self.inner.fast_path_readable_bytes(volume));
        }
        env.resources_to_poll.push(self.key);

        result
    }
}

impl Deref for StateMachine {
    type Target = ReplicatedResource;

    fn deref(&self) -> &ReplicatedResource {
        &self.inner
    }
}

impl DerefMut for StateMachine {
    fn deref_mut(&mut self) -> &mut ReplicatedResource {
        &mut self.inner
    }
}
