//! The ways in which stored or replicated reservations can be inconsistent.

/// A reservation state that no sequence of commands could have produced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidReservations {
    /// There are more registrations than the LUN can hold.
    #[error("the number of registrations exceeds the LUN's capacity")]
    OverCapacity,
    /// There are more registrations than any LUN can hold.
    #[error("the number of registrations exceeds the limit for any LUN")]
    OverLimit,
    /// A registration has the key 0, which means "unregistered".
    #[error("a registration has the key 0")]
    ZeroKey,
    /// Two registrations have the same I_T nexus.
    #[error("a nexus is registered twice")]
    DuplicateNexus,
    /// A registration has an invalid initiator name.
    #[error("an initiator name is not a valid iSCSI name")]
    InitiatorName,
    /// There is a reservation, but no registration.
    #[error("a reservation exists without any registrant")]
    NoRegistrants,
    /// The reservation's holder has no registration.
    #[error("the reservation holder is not registered")]
    UnregisteredHolder,
    /// A replicated reservation cannot be restored.
    #[error("the reservation has an unknown type, or its holder is not registered")]
    InvalidReservation,
    /// A SCSI-2 reservation coexists with registrations.
    #[error("a SCSI-2 reservation coexists with registrations")]
    LegacyReservation,
}
