//! Persistent reservation commands through one path to a LUN.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use ha_engine::cluster::VictimKeys;
use initiator_core::scsi::cdb::{self, Cdb, REGISTRANTS_ONLY, ReserveAction};
use initiator_core::scsi::parameter_data::{self, Reservation};
use initiator_core::scsi::{SenseKey, Status};
use initiator_engine::{Initiator, RawCommand, RawResponse};

use super::error::{LunError, LunFault, PathFault};

/// The timeout for one SCSI command.
pub(super) const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of attempts for a command. It is retried after a unit attention or a busy status.
const ATTEMPTS_MAX: u32 = 20;
/// The delay before retrying a busy LUN, and between searches for missing disks.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(200);
/// The buffer size for READ KEYS, which holds more than 500 registrations.
const KEYS_BYTES: u16 = 4096;
/// The reservation types that let only registrants write: held by one registrant (5) or by all (7).
const RESERVATION_TYPES: [u8; 2] = [REGISTRANTS_ONLY, 7];

/// A disk, accessed through one path.
pub(super) struct LunPath<'a> {
    pub initiator: &'a Initiator,
    pub name: String,
    pub sid: u32,
    pub lun: u32,
    pub was_registered: bool,
    /// The number of working paths to the disk.
    pub working_paths: usize,
}

impl LunPath<'_> {
    fn send(&self, cdb: Cdb, data_out: &[u8], response_bytes: u16) -> Result<RawResponse, LunError> {
        let raw = RawCommand {
            cdb,
            out: data_out.to_vec(),
            data_in_len: response_bytes.into(),
            limit: COMMAND_TIMEOUT,
        };

        let mut last_fault = PathFault::NoPath;
        for attempts in 1..=ATTEMPTS_MAX {
            let response = self.initiator.command(self.sid, self.lun, raw.clone());
            let response = response.map_err(|e| self.error(LunFault::Path(PathFault::Transport(e))))?;
            match (response.status, response.sense.key) {
                (Status::Good, _) => return Ok(response),
                (Status::CheckCondition, SenseKey::UnitAttention) => {}
                (Status::CheckCondition, SenseKey::IllegalRequest) if response.sense.asc == 0x2000 => {
                    return Err(self.error(LunFault::Unsupported));
                }
                (Status::Busy | Status::TaskSetFull, _) => std::thread::sleep(RETRY_DELAY),
                (Status::CheckCondition, _) => {
                    return Err(self.error(LunFault::CheckCondition(response.sense)));
                }
                // Another path may be registered.
                (Status::ReservationConflict, _) => {
                    return Err(self.error(LunFault::Path(PathFault::ReservationConflict)));
                }
                (status, _) => return Err(self.error(LunFault::Status(status))),
            }

            last_fault = PathFault::Retries { status: response.status, sense: response.sense, attempts };
        }

        Err(self.error(LunFault::Path(last_fault)))
    }

    fn error(&self, fault: LunFault) -> LunError {
        LunError { lun: self.name.clone(), fault }
    }

    pub fn keys(&self) -> Result<Vec<u64>, LunError> {
        let response = self.send(cdb::read_keys(KEYS_BYTES), &[], KEYS_BYTES)?;
        let (keys, full_length) = parameter_data::parse_read_keys(&response.data)
            .ok_or_else(|| self.error(LunFault::ShortResponse))?;

        // Reject a truncated list, because a key that is cut off would appear to have been removed.
        if full_length > response.data.len() {
            return Err(self.error(LunFault::TooManyKeys));
        }

        Ok(keys)
    }

    fn reservation(&self) -> Result<Option<Reservation>, LunError> {
        let response = self.send(cdb::read_reservation(64), &[], 64)?;
        let held =
            parameter_data::reservation(&response.data).ok_or_else(|| self.error(LunFault::ShortResponse))?;
        match held {
            Some(r) if !RESERVATION_TYPES.contains(&r.kind) => {
                Err(self.error(LunFault::ReservationType { key: r.key, kind: r.kind }))
            }
            held => Ok(held),
        }
    }

    pub fn reserve(
        &self,
        action: ReserveAction,
        local_key: u64,
        action_key: u64,
        aptpl: bool,
    ) -> Result<(), LunError> {
        let list = cdb::reserve_list(local_key, action_key, aptpl);
        self.send(cdb::persistent_reserve_out(action), &list, 0).map(drop)
    }

    pub fn register(&self, key: u64, aptpl: bool) -> Result<(), LunError> {
        self.reserve(ReserveAction::RegisterAndIgnore, 0, key, aptpl)?;
        self.check_registered(key)
    }

    /// Ensures that a reservation exists.
    pub fn ensure_reserved(&self, local_key: u64) -> Result<(), LunError> {
        if self.reservation()?.is_none()
            && let Err(e) = self.reserve(ReserveAction::Reserve, local_key, 0, false)
            // The failure can be ignored if another node reserved the disk first.
            && self.reservation()?.is_none()
        {
            return Err(e);
        }
        Ok(())
    }

    fn check_registered(&self, local_key: u64) -> Result<(), LunError> {
        if self.keys()?.contains(&local_key) {
            return Ok(());
        }
        if self.was_registered {
            return Err(self.error(LunFault::Fenced(local_key)));
        }

        Err(self.error(LunFault::NotRegistered))
    }

    /// Checks that this node could fence another node from the disk.
    pub fn check(&self, local_key: u64) -> Result<(), LunError> {
        // Report `KeyLost` instead of `Fenced`, because `Fenced` would evict this node and a status request must not do that.
        self.check_registered(local_key).map_err(|error| match error.fault {
            LunFault::Fenced(key) => self.error(LunFault::KeyLost(key)),
            _ => error,
        })?;

        let registered = self.keys()?.iter().filter(|&&key| key == local_key).count();
        if registered < self.working_paths {
            return Err(self.error(LunFault::UnregisteredPaths { registered, paths: self.working_paths }));
        }

        self.check_reserved()
    }

    fn check_reserved(&self) -> Result<(), LunError> {
        match self.reservation()? {
            Some(_) => Ok(()),
            None => Err(self.error(LunFault::NotReserved)),
        }
    }

    /// Removes the victim's keys and aborts its outstanding commands.
    pub fn preempt(&self, local_key: u64, victim: &VictimKeys, deadline: Instant) -> Result<(), LunError> {
        // An empty key list means that the target lost all registrations. It cannot mean that this node was fenced, because the
        // fencing node would then still be registered.
        if self.was_registered && self.keys()?.is_empty() {
            tracing::warn!(lun = %self.name, "fence_scsi: all registrations were lost; registering this node again");
            self.reserve(ReserveAction::RegisterAndIgnore, 0, local_key, false)?;
        }

        self.check_registered(local_key)?;
        self.ensure_reserved(local_key)?;

        let to_remove = || -> Result<BTreeSet<u64>, LunError> {
            let keys = victim.to_remove(&self.keys()?);
            let mut keys = keys.map_err(|e| self.error(LunFault::Key(e)))?;
            keys.remove(&local_key);
            Ok(keys)
        };

        for key in to_remove()? {
            // Remove no key after the deadline, because the cluster then lets absent nodes register again.
            if Instant::now() >= deadline {
                return Err(self.error(LunFault::TimedOut));
            }

            tracing::info!(lun = %self.name, key = %format_args!("{key:#x}"), "fence_scsi: removing key");
            self.reserve(ReserveAction::PreemptAndAbort, local_key, key, false)?;
        }

        if let Some(key) = to_remove()?.first() {
            return Err(self.error(LunFault::StillRegistered(*key)));
        }

        self.check_registered(local_key)?;
        self.check_reserved()
    }
}
