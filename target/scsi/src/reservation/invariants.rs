//! The ways in which stored or replicated reservations can be inconsistent.

/// A reservation state that no sequence of commands could have produced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidReservations {
    /// There are more registrations than the LUN can hold.
    #[error("more registrations than the capacity")]
    OverCapacity,
    /// There are more registrations than any LUN can hold.
    #[error("more registrations than a unit has")]
    OverLimit,
    /// A registration has the key 0, which means "unregistered".
    #[error("a registration has the key 0")]
    ZeroKey,
    /// Two registrations have the same I_T nexus.
    #[error("a nexus is registered twice")]
    DuplicateNexus,
    /// A registration has an invalid initiator name.
    #[error("an initiator's name is not an iSCSI name")]
    InitiatorName,
    /// There is a reservation, but no registration.
    #[error("a reservation without registrants")]
    NoRegistrants,
    /// The reservation's holder has no registration.
    #[error("the holder is not registered")]
    UnregisteredHolder,
    /// A replicated reservation cannot be restored.
    #[error("a reservation of an unknown type, or whose holder is not registered")]
    InvalidReservation,
    /// A SCSI-2 reservation coexists with registrations.
    #[error("a SCSI-2 reservation beside registrations")]
    LegacyReservation,
}
