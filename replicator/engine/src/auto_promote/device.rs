//! The state of one promoting device.

use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;

use base::Mono;
use block::{BlockDevice, CompletionQueue, Features, Geometry, IoErrorKind, Request};
use reactor::{LocalChannel, ServedDevice};

use crate::environment::Environment;
use crate::io_gate::GatedVolume;
use crate::volume::VolumeState;

/// When a promoting device was created. That decides whether an existing block device may continue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeviceOrigin {
    /// On a secondary. An existing block device may have cached stale data.
    Secondary,
    /// On a primary. A block device that this daemon is serving has cached only current data.
    Primary,
    /// For a former primary, at the start of the daemon. The previous daemon's block device may continue on this device.
    Inherited,
}

/// Whether a promoting device passes its requests on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    Serving,
    /// All requests wait until the volume is primary again after a daemon restart.
    Restoring,
    /// All requests wait for the end of an automatic demotion.
    Demoting,
}

/// The device behind the kernel's block device of a volume with `auto-promote`. Dropping it fences it.
pub(super) struct PromotingDevice {
    pub id: u32,
    pub minor: u32,
    /// The I/O gate of its volume.
    pub gate: Arc<GatedVolume>,
    pub origin: DeviceOrigin,
    pub served: Arc<ServedDevice>,
    port: Rc<LocalChannel>,
    completions: CompletionQueue,
    pub stage: Stage,
    /// The kernel may have cached data of the volume.
    pub has_served_data: bool,
    /// A write has requested a promotion, and the daemon has not reported the result.
    pub awaits_promotion: bool,
    /// The requests that cannot proceed yet, each with its arrival time.
    pub held: VecDeque<(Request, Mono)>,
    /// The number of writes that were passed on.
    pub writes: u64,
    /// Until this time, a read that cannot be served fails without waiting.
    pub fails_reads_until: Mono,
}

fn writable(features: Features) -> Features {
    Features { read_only: false, ..features }
}

impl PromotingDevice {
    pub fn new(id: u32, origin: DeviceOrigin, volume: &VolumeState, env: &Environment) -> PromotingDevice {
        let device = &volume.device;
        let served =
            ServedDevice::new(device.name(), &env.reactor, device.geometry(), writable(device.features()));
        PromotingDevice {
            id,
            minor: volume.minor,
            gate: Arc::clone(&volume.gate),
            origin,
            port: LocalChannel::open(&served, id, &env.promoting.inbox, &env.ring),
            served,
            completions: env.ring.completions().clone(),
            stage: if origin == DeviceOrigin::Inherited { Stage::Restoring } else { Stage::Serving },
            has_served_data: origin != DeviceOrigin::Secondary,
            awaits_promotion: false,
            held: VecDeque::new(),
            writes: 0,
            fails_reads_until: Mono::ZERO,
        }
    }

    /// Publishes the volume's current geometry and features.
    pub fn update(&self, geometry: Geometry, features: Features) {
        self.served.update(geometry, writable(features));
    }
}

impl Drop for PromotingDevice {
    fn drop(&mut self) {
        self.port.close();
        for (request, _) in self.held.drain(..) {
            self.completions.push(request, Err(IoErrorKind::Fenced.into()));
        }
    }
}
