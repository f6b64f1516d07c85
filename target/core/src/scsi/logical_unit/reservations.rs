//! A LUN's reservations as the cluster installs them, and the LUN's persisted state.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::LogicalUnit;
use crate::scsi::api::NexusId;
use crate::scsi::config::ConfigError;
use crate::scsi::reservation::clustered::{ChangeCause, LegacyHolder, ReservationRegistry};
use crate::scsi::reservation::{AptplImage, ReservationAttention};
use crate::scsi::sanitize_state::InterruptedSanitize;

/// The state of a LUN that survives a restart of the daemon.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct DurableUnitState {
    persistent_reservations: Option<AptplImage>,
    /// An unfinished sanitize or format operation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    interrupted: Option<InterruptedSanitize>,
}

impl LogicalUnit {
    /// Installs the state that the cluster agreed on as `number`. `change` gives the kind of command that caused the change, and the
    /// command's nexus if that nexus is on this node. Returns the nexuses whose tasks must be aborted.
    pub fn install(
        &self,
        number: u64,
        (registry, reserver): (&ReservationRegistry, Option<LegacyHolder>),
        change: Option<(ChangeCause, Option<NexusId>)>,
    ) -> Vec<NexusId> {
        let shared = Arc::clone(&self.lock().reservations);

        let attentions = shared.lock().install(number, registry, reserver, change);

        shared.advance_epoch();
        shared.raise_attentions(&attentions);

        let aborts = matches!(change, Some((ChangeCause::PreemptAndAbort, _)));
        let preempted = attentions
            .into_iter()
            .filter(|&(_, attention)| aborts && attention == ReservationAttention::RegistrationsPreempted);
        preempted.map(|(id, _)| id).collect()
    }

    /// Records that everything installed so far is durable and known to all nodes.
    pub fn mark_committed(&self) {
        let shared = Arc::clone(&self.lock().reservations);
        shared.lock().mark_settled();

        shared.discard_pending();
    }

    /// The state that must be on stable storage before [`crate::scsi::TaskInput::Persisted`]: persistent reservations, if APTPL is set. The
    /// caller must write the states in the order in which it obtained them.
    pub fn durable_state(&self) -> Vec<u8> {
        let shared = Arc::clone(&self.lock().reservations);
        let image = shared.lock().image_to_persist();
        let interrupted = shared.activity().interrupted();

        // Cannot fail: serde_json accepts strings, numbers and lists.
        serde_json::to_vec(&DurableUnitState { persistent_reservations: image, interrupted })
            .unwrap_or_default()
    }

    /// Whether there is anything in [`LogicalUnit::durable_state`].
    pub fn has_durable_state(&self) -> bool {
        let shared = Arc::clone(&self.lock().reservations);
        shared.activity().interrupted().is_some() || shared.lock().image_to_persist().is_some()
    }

    /// Restores the output of [`LogicalUnit::durable_state`], before the first command.
    pub fn restore(&self, bytes: &[u8]) -> Result<(), ConfigError> {
        let durable: DurableUnitState = serde_json::from_slice(bytes)
            .map_err(|e| ConfigError::State(format!("invalid LUN state: {e}")))?;
        if let Some(interrupted) = durable.interrupted {
            let shared = Arc::clone(&self.lock().reservations);
            *shared.activity_lock() = interrupted.into();
            shared.advance_epoch();
        }

        if let Some(image) = durable.persistent_reservations {
            let shared = Arc::clone(&self.lock().reservations);
            shared.lock().restore(&image).map_err(|e| ConfigError::State(e.to_string()))?;
            self.advance_epoch();
        }
        Ok(())
    }
}
