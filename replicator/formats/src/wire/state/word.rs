//! The state word, and requests to change parts of it.

use super::{ConnectionState, DiskState, Role};

/// A field of the state word: its shift and its mask.
type StateField = (u32, u32);
const ROLE: StateField = (0, 3);
const PEER: StateField = (2, 3);
const CONNECTION: StateField = (4, 31);
const DISK: StateField = (9, 15);
const PEER_DISK: StateField = (13, 15);
const SUSPENDED: StateField = (17, 1);
const PAUSED_AFTER: StateField = (18, 1);
const PAUSED_BY_PEER: StateField = (19, 1);
const PAUSED_BY_USER: StateField = (20, 1);
const SUSPENDED_NO_DATA: StateField = (21, 1);
const SUSPENDED_FENCING: StateField = (22, 1);

const fn extract_field(word: u32, (shift, mask): StateField) -> u32 {
    (word >> shift) & mask
}

const fn encode_field(value: u32, (shift, _): StateField) -> u32 {
    value << shift
}

/// An invalid field of a state word.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InvalidStateField {
    /// The field's name.
    pub field: &'static str,
    /// Its value.
    pub value: u32,
    /// The valid values.
    pub expected: &'static str,
}

const VALID_ROLES: &str = "0 to 2 (Unknown, Primary, Secondary)";
const VALID_DISK_STATES: &str = "0 to 8 (Diskless to UpToDate)";
const VALID_CONNECTION_STATES: &str = "0 to 23 (StandAlone to Behind)";

fn role(word: u32, field: StateField, name: &'static str) -> Result<Role, InvalidStateField> {
    let value = extract_field(word, field);
    Role::from_code(value).ok_or(InvalidStateField { field: name, value, expected: VALID_ROLES })
}

fn disk(word: u32, field: StateField, name: &'static str) -> Result<DiskState, InvalidStateField> {
    let value = extract_field(word, field);
    DiskState::from_code(value).ok_or(InvalidStateField { field: name, value, expected: VALID_DISK_STATES })
}

fn connection(word: u32) -> Result<ConnectionState, InvalidStateField> {
    let value = extract_field(word, CONNECTION);
    ConnectionState::from_code(value).ok_or(InvalidStateField {
        field: "connection state",
        value,
        expected: VALID_CONNECTION_STATES,
    })
}

/// A device's state from one node's point of view.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
pub struct ReplicaState {
    /// This node's role.
    pub role: Role,
    /// The peer's role.
    pub peer: Role,
    /// The connection state.
    pub connection: ConnectionState,
    /// The state of this node's disk.
    pub disk: DiskState,
    /// The state of the peer's disk.
    pub peer_disk: DiskState,
    /// I/O is suspended by the user.
    pub suspended: bool,
    /// The resync is paused until another device's resync has finished (resync-after).
    pub paused_after: bool,
    /// The resync is paused by the peer.
    pub paused_by_peer: bool,
    /// The resync is paused by the user.
    pub paused_by_user: bool,
    /// I/O is suspended because no up-to-date data is accessible.
    pub suspended_no_data: bool,
    /// I/O is suspended until the peer is fenced.
    pub suspended_fencing: bool,
}

impl ReplicaState {
    /// Decodes a state word. Undefined bits are ignored.
    ///
    /// # Errors
    /// The error names the first field with a value that DRBD does not define.
    pub fn unpack(word: u32) -> Result<ReplicaState, InvalidStateField> {
        let is_set = |field| extract_field(word, field) == 1;
        Ok(ReplicaState {
            role: role(word, ROLE, "role")?,
            peer: role(word, PEER, "peer role")?,
            connection: connection(word)?,
            disk: disk(word, DISK, "disk state")?,
            peer_disk: disk(word, PEER_DISK, "peer disk state")?,
            suspended: is_set(SUSPENDED),
            paused_after: is_set(PAUSED_AFTER),
            paused_by_peer: is_set(PAUSED_BY_PEER),
            paused_by_user: is_set(PAUSED_BY_USER),
            suspended_no_data: is_set(SUSPENDED_NO_DATA),
            suspended_fencing: is_set(SUSPENDED_FENCING),
        })
    }

    /// Encodes the state word.
    pub const fn pack(self) -> u32 {
        encode_field(self.role.code(), ROLE)
            | encode_field(self.peer.code(), PEER)
            | encode_field(self.connection.code(), CONNECTION)
            | encode_field(self.disk.code(), DISK)
            | encode_field(self.peer_disk.code(), PEER_DISK)
            | encode_field(self.suspended as u32, SUSPENDED)
            | encode_field(self.paused_after as u32, PAUSED_AFTER)
            | encode_field(self.paused_by_peer as u32, PAUSED_BY_PEER)
            | encode_field(self.paused_by_user as u32, PAUSED_BY_USER)
            | encode_field(self.suspended_no_data as u32, SUSPENDED_NO_DATA)
            | encode_field(self.suspended_fencing as u32, SUSPENDED_FENCING)
    }
}

/// A request to change the fields that are `Some`, from the requester's point of view.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct StateChange {
    /// This node's role.
    pub role: Option<Role>,
    /// The peer's role.
    pub peer: Option<Role>,
    /// The connection state.
    pub connection: Option<ConnectionState>,
    /// The state of this node's disk.
    pub disk: Option<DiskState>,
    /// The state of the peer's disk.
    pub peer_disk: Option<DiskState>,
}

const CHANGEABLE_MASK: u32 = encode_field(3, ROLE)
    | encode_field(3, PEER)
    | encode_field(31, CONNECTION)
    | encode_field(15, DISK)
    | encode_field(15, PEER_DISK);

impl StateChange {
    /// Decodes a mask and the values that it selects.
    ///
    /// # Errors
    /// The error names a field that is only partly masked, cannot be requested, or has an invalid value.
    pub fn unpack(mask: u32, value: u32) -> Result<StateChange, InvalidStateField> {
        if mask & !CHANGEABLE_MASK != 0 {
            let expected = "only roles, disk states and the connection state";
            return Err(InvalidStateField { field: "mask", value: mask, expected });
        }

        let is_selected = |field: StateField| match extract_field(mask, field) {
            0 => Ok(false),
            all if all == field.1 => Ok(true),
            _ => Err(InvalidStateField { field: "mask", value: mask, expected: "whole fields" }),
        };

        Ok(StateChange {
            role: is_selected(ROLE)?.then(|| role(value, ROLE, "role")).transpose()?,
            peer: is_selected(PEER)?.then(|| role(value, PEER, "peer role")).transpose()?,
            connection: is_selected(CONNECTION)?.then(|| connection(value)).transpose()?,
            disk: is_selected(DISK)?.then(|| disk(value, DISK, "disk state")).transpose()?,
            peer_disk: is_selected(PEER_DISK)?
                .then(|| disk(value, PEER_DISK, "peer disk state"))
                .transpose()?,
        })
    }

    /// Encodes the mask and the values.
    pub fn pack(self) -> (u32, u32) {
        let parts = [
            (ROLE, self.role.map(Role::code)),
            (PEER, self.peer.map(Role::code)),
            (CONNECTION, self.connection.map(ConnectionState::code)),
            (DISK, self.disk.map(DiskState::code)),
            (PEER_DISK, self.peer_disk.map(DiskState::code)),
        ];
        parts.iter().fold((0, 0), |(mask, value), &(field, code)| match code {
            Some(code) => (mask | encode_field(field.1, field), value | encode_field(code, field)),
            None => (mask, value),
        })
    }

    /// The same change from the other node's point of view.
    #[must_use]
    pub fn mirrored(self) -> StateChange {
        StateChange {
            role: self.peer,
            peer: self.role,
            connection: self.connection.map(ConnectionState::mirrored),
            disk: self.peer_disk,
            peer_disk: self.disk,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_word_encoding_matches_drbd() {
        let state = ReplicaState::unpack(0x0000_c882).unwrap();
        assert_eq!((state.role, state.peer), (Role::Secondary, Role::Unknown));
        assert_eq!(state.connection, ConnectionState::WFConnection);
        assert_eq!((state.disk, state.peer_disk), (DiskState::Inconsistent, DiskState::DUnknown));

        let state = ReplicaState::unpack(0x0000_f0d9).unwrap();
        assert_eq!((state.role, state.connection), (Role::Primary, ConnectionState::WFBitMapS));
        assert_eq!((state.disk, state.peer_disk), (DiskState::UpToDate, DiskState::Consistent));
        assert_eq!(state.pack(), 0x0000_f0d9);

        let all = ReplicaState::unpack(0x007f_110a | 0xff80_0000).unwrap();
        assert!(all.suspended && all.suspended_fencing && all.paused_by_user);
        assert_eq!(all.pack(), 0x007f_110a, "undefined bits must be dropped");
    }

    #[test]
    fn unpack_error_names_the_invalid_field() {
        for (word, field) in [
            (0x3, "role"),
            (0xc, "peer role"),
            (24 << 4, "connection state"),
            (9 << 9, "disk state"),
            (15 << 13, "peer disk state"),
        ] {
            assert_eq!(ReplicaState::unpack(word).unwrap_err().field, field);
        }
    }

    #[test]
    fn state_change_mask_must_cover_whole_fields() {
        let promote = StateChange { role: Some(Role::Primary), ..StateChange::default() };
        assert_eq!((promote.pack(), StateChange::unpack(3, 1)), ((3, 1), Ok(promote)));

        let force = StateChange { disk: Some(DiskState::UpToDate), ..promote };
        assert_eq!((force.pack(), StateChange::unpack(0x1e03, 0x1001)), ((0x1e03, 0x1001), Ok(force)));

        let verify = StateChange::unpack(0x1f0, 0x120).unwrap();
        assert_eq!(verify.mirrored().connection, Some(ConnectionState::VerifyT));
        assert_eq!(force.mirrored().peer_disk, Some(DiskState::UpToDate));
        assert_eq!(StateChange::unpack(1, 1).unwrap_err().expected, "whole fields");
        assert!(StateChange::unpack(1 << 17, 0).is_err() && StateChange::unpack(0x1f0, 0x1f0).is_err());
    }
}
