//! The interface through which a change waits for the block devices of its volumes.

/// The volumes that a change has activated.
#[derive(Clone, Copy, Debug)]
pub struct ActivatedVolumes<'a> {
    /// The name of the VG.
    pub group: &'a str,
    /// The names of the LVs.
    pub volumes: &'a [String],
}

/// The part of the node daemon that presents volumes as block devices.
pub trait BlockDeviceHost: Send + Sync {
    /// Ends a change that the calling thread has made or attempted. Restores the block devices that were removed for a refused change,
    /// and waits until the block devices match their volumes. The caller must not hold any of the engine's locks.
    fn finish_change(&self, activated: Option<ActivatedVolumes<'_>>);
}
