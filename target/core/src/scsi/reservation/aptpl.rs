//! The state that survives a power loss when APTPL is set (SPC-4 5.12.4): the registrations and the reservation, but not the
//! generation (6.15.2).

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{PersistentReservation, Registrant, ReservationType, Reservations, TargetPortId};
use crate::scsi::InitiatorPort;

const VERSION: u32 = 1;
/// Maximum length of an iSCSI name in bytes (RFC 7143 4.2.7.1).
const NAME_BYTES_MAX: usize = 223;

/// The persisted form of the reservations.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AptplImage {
    version: u32,
    registrations: Vec<RegistrationImage>,
    reservation: Option<ReservationImage>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct RegistrationImage {
    initiator: String,
    /// Six bytes, as 12 hexadecimal digits.
    isid: String,
    portal_group: u16,
    /// The target's name, if several targets export the disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    target: Option<String>,
    /// Hexadecimal.
    key: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct ReservationImage {
    #[serde(rename = "type")]
    kind: u8,
    /// The index of the holder's registration. For the all registrants types, it is the registration of the nexus that made the
    /// reservation.
    holder: usize,
}

/// Why an image cannot be restored.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ImageError {
    /// Written by another version.
    #[error("persistent reservations: unknown format version {0} (this release writes version {VERSION})")]
    Version(u32),
    /// More registrations than fit.
    #[error("persistent reservations: {0} registrations exceed the limit of {1}")]
    TooManyRegistrations(usize, usize),
    /// A registration has an invalid field.
    #[error("persistent reservations: registration {0}: {1}")]
    Registration(usize, InvalidRegistration),
    /// The reservation has an unknown type.
    #[error("persistent reservations: the reservation has an unknown type")]
    UnknownType,
    /// The reservation's holder has no registration.
    #[error("persistent reservations: the reservation holder is not registered")]
    UnregisteredHolder,
    /// The LUN already has reservations.
    #[error("persistent reservations: cannot restore an image because the LUN is already in use")]
    InUse,
}

/// What is wrong with a registration in an image.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidRegistration {
    /// The initiator name is invalid.
    #[error("the initiator name is not a valid iSCSI name")]
    InitiatorName,
    /// The ISID is malformed.
    #[error("isid is not 12 hexadecimal digits")]
    Isid,
    /// The key is malformed.
    #[error("key is not 16 hexadecimal digits")]
    Key,
    /// The key is 0, which means "unregistered".
    #[error("the key is 0")]
    ZeroKey,
    /// An earlier registration has the same I_T nexus.
    #[error("the same nexus is already registered")]
    DuplicateNexus,
}

impl Reservations {
    /// The state to persist. `None` while APTPL is not set, because no state has to survive a power loss in that case.
    pub fn image(&self) -> Option<AptplImage> {
        if !self.aptpl {
            return None;
        }

        let registrations = self
            .registrants
            .iter()
            .map(|r| RegistrationImage {
                initiator: r.initiator.name.clone(),
                isid: base::hex::encode(&r.initiator.isid),
                portal_group: r.target_port.group,
                target: self.targets.get(r.target_port.target).filter(|_| self.targets.len() > 1).cloned(),
                key: format!("{:016x}", r.key),
            })
            .collect();

        let reservation = self.reservation.as_ref().map(|h| ReservationImage {
            kind: h.kind as u8,
            // The nexus that created an all registrants reservation may have unregistered. The first registrant is then recorded
            // as the holder.
            holder: self.position(&h.initiator, h.target_port).unwrap_or(0),
        });

        Some(AptplImage { version: VERSION, registrations, reservation })
    }

    /// Restores a persisted image, before the first command.
    pub fn restore(&mut self, image: &AptplImage) -> Result<(), ImageError> {
        if !self.registrants.is_empty() || self.legacy.is_some() {
            return Err(ImageError::InUse);
        }
        if image.version != VERSION {
            return Err(ImageError::Version(image.version));
        }
        if image.registrations.len() > self.capacity {
            return Err(ImageError::TooManyRegistrations(image.registrations.len(), self.capacity));
        }

        let mut registrants: Vec<Registrant> = Vec::with_capacity(image.registrations.len());
        let mut targets = self.targets.clone();
        if targets.is_empty() {
            targets.push(String::new());
        }

        for (i, r) in image.registrations.iter().enumerate() {
            let target = r.target.as_ref().map_or(0, |name| super::intern_target(&mut targets, name));
            let r = r.check(target).map_err(|error| ImageError::Registration(i, error))?;
            if registrants.iter().any(|other| other.is(&r.initiator, r.target_port)) {
                return Err(ImageError::Registration(i, InvalidRegistration::DuplicateNexus));
            }

            registrants.push(r);
        }

        let held = match &image.reservation {
            None => None,
            Some(h) => {
                let kind = ReservationType::from_code(h.kind).ok_or(ImageError::UnknownType)?;
                let r = registrants.get(h.holder).ok_or(ImageError::UnregisteredHolder)?;
                Some(PersistentReservation {
                    kind,
                    initiator: Arc::clone(&r.initiator),
                    target_port: r.target_port,
                })
            }
        };

        self.targets = targets;
        self.registrants = registrants;
        self.reservation = held;
        self.aptpl = true;
        self.has_stored_registrations = true;
        self.epoch += 1;
        Ok(())
    }
}

pub(super) fn is_name(name: &str) -> bool {
    !name.is_empty() && name.len() <= NAME_BYTES_MAX && !name.chars().any(char::is_control)
}

impl RegistrationImage {
    fn check(&self, target: usize) -> Result<Registrant, InvalidRegistration> {
        let name = &self.initiator;
        if !is_name(name) {
            return Err(InvalidRegistration::InitiatorName);
        }

        let hex = |s: &str, digits: usize| {
            (s.len() == digits && s.bytes().all(|b| b.is_ascii_hexdigit()))
                .then(|| u64::from_str_radix(s, 16).ok())
                .flatten()
        };

        let [_, _, isid @ ..] = hex(&self.isid, 12).ok_or(InvalidRegistration::Isid)?.to_be_bytes();
        let key = hex(&self.key, 16).ok_or(InvalidRegistration::Key)?;
        if key == 0 {
            return Err(InvalidRegistration::ZeroKey);
        }

        let initiator = Arc::new(InitiatorPort { name: name.clone(), isid });
        Ok(Registrant { initiator, target_port: TargetPortId { target, group: self.portal_group }, key })
    }
}
