//! Tells a LUN's initiators since when its device has kept every completed write.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use base::Mono;
use target_core::scsi::ContinuitySource;

use super::BackedUnit;

#[derive(Debug)]
struct UnitContinuity(Weak<BackedUnit>);

impl ContinuitySource for UnitContinuity {
    fn intact_since(&self) -> Mono {
        self.0.upgrade().and_then(|unit| unit.intact_since()).unwrap_or(Mono::NEVER)
    }

    fn wall_clock(&self, _: Mono) -> Duration {
        reactor::clock::unix_time()
    }
}

impl BackedUnit {
    /// Gives the LUN its cache continuity page.
    pub fn report_continuity(self: &Arc<Self>) {
        self.lu.report_continuity(Box::new(UnitContinuity(Arc::downgrade(self))));
    }

    /// Records that the device is being opened again. This process knows nothing about the writes that it had before.
    pub fn restart_continuity(&self) {
        self.opened_at.store(reactor::clock::now().as_nanos(), Ordering::Release);
    }

    fn intact_since(&self) -> Option<Mono> {
        let device = self.device().filter(|device| device.write_loss().is_none())?;

        // An open disk says nothing about the writes that another node has completed.
        let opened_at = if self.lu.config().is_shared {
            Mono::NEVER
        } else {
            Mono::from_nanos(self.opened_at.load(Ordering::Acquire))
        };

        Some(device.intact_since(opened_at))
    }
}
