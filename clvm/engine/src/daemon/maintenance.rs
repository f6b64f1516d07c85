//! Starts and stops the engine's background worker, which runs while any volume is active or waiting to be reactivated.

use std::sync::{Arc, Mutex};

use base::lock;

use crate::{MaintenanceWorker, VolumeEngine};

/// The background worker, if it is running.
#[derive(Default)]
pub struct Maintenance(Mutex<Option<MaintenanceWorker>>);

impl Maintenance {
    /// Runs the worker if there are volumes, and stops it otherwise.
    pub fn update(&self, volumes: &Arc<VolumeEngine>) {
        if volumes.is_idle() {
            return self.stop();
        }

        let mut running = lock(&self.0);
        if running.is_none() {
            match MaintenanceWorker::start(volumes) {
                Ok(worker) => *running = Some(worker),
                Err(e) => {
                    tracing::error!(error = %e, "cannot start the volume maintenance worker; volumes are not monitored and pvmove operations will not finish");
                }
            }
        }
    }

    /// Stops the worker and waits for it.
    pub fn stop(&self) {
        let worker = lock(&self.0).take();
        // Drop the worker outside the lock, because dropping waits for its current task.
        drop(worker);
    }
}
