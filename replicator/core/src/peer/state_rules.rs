//! What a state implies, and which states are allowed.
//!
//! A peer that runs DRBD 8.4 acts on the state word that this node sends, so both nodes must draw the same conclusions from a state:
//! see [`sanitize_state`]. [`check`] validates a change that an administrator or the peer requests. Changes caused by a link or disk
//! failure are not validated.

use replicator_formats::wire::state::StateChangeReply;
use replicator_formats::wire::{ConnectionState as Conn, DiskState as Disk, ReplicaState, Role};

/// What to do if the peer's disk state is unknown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum FencingPolicy {
    /// Nothing.
    #[default]
    DontCare,
    /// A handler marks the peer's data as outdated.
    ResourceOnly,
    /// A handler marks the peer's data as outdated, and I/O is suspended until then.
    ResourceAndStonith,
}

/// The configuration and circumstances that constrain a state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StateRules {
    /// The fencing policy.
    pub fencing: FencingPolicy,
    /// Suspend I/O instead of failing it while no up-to-date data is accessible.
    pub suspend_without_data: bool,
    /// Both nodes may be primary.
    pub two_primaries: bool,
    /// A verify algorithm is configured.
    pub verifies: bool,
    /// The device is open.
    pub is_open: bool,
}

/// The state of a volume that is not configured.
pub const UNCONFIGURED_STATE: ReplicaState = ReplicaState {
    role: Role::Secondary,
    peer: Role::Unknown,
    connection: Conn::StandAlone,
    disk: Disk::Diskless,
    peer_disk: Disk::DUnknown,
    suspended: false,
    paused_after: false,
    paused_by_peer: false,
    paused_by_user: false,
    suspended_no_data: false,
    suspended_fencing: false,
};

/// Whether I/O is suspended.
pub const fn is_suspended(state: &ReplicaState) -> bool {
    state.suspended || state.suspended_no_data || state.suspended_fencing
}

/// The minimum and maximum disk states that a connection state allows, for the local disk and for the peer's disk.
const fn disk_state_bounds(connection: Conn) -> Option<[(Disk, Disk); 2]> {
    use Disk::{Consistent, Diskless, Inconsistent, Outdated, UpToDate};
    const ONLY_UP_TO_DATE: (Disk, Disk) = (UpToDate, UpToDate);

    match connection {
        Conn::WFBitMapT | Conn::PausedSyncT | Conn::StartingSyncT | Conn::WFSyncUUID | Conn::Behind => {
            Some([(Inconsistent, Outdated), ONLY_UP_TO_DATE])
        }
        Conn::VerifyS | Conn::VerifyT => Some([ONLY_UP_TO_DATE, ONLY_UP_TO_DATE]),
        Conn::Connected => Some([(Diskless, UpToDate), (Diskless, UpToDate)]),
        Conn::WFBitMapS | Conn::PausedSyncS | Conn::StartingSyncS | Conn::Ahead => {
            Some([ONLY_UP_TO_DATE, (Inconsistent, Consistent)])
        }
        Conn::SyncTarget => Some([(Inconsistent, Inconsistent), ONLY_UP_TO_DATE]),
        Conn::SyncSource => Some([ONLY_UP_TO_DATE, (Inconsistent, Inconsistent)]),
        _ => None,
    }
}

fn clamp_disk_state(state: Disk, (min, max): (Disk, Disk)) -> Disk {
    state.max(min).min(max)
}

/// Applies everything that a state implies.
#[must_use]
pub fn sanitize_state(mut state: ReplicaState, rules: &StateRules) -> ReplicaState {
    if state.connection < Conn::Connected {
        state.paused_by_peer = false;
        state.peer = Role::Unknown;

        if state.peer_disk > Disk::DUnknown || state.peer_disk < Disk::Inconsistent {
            state.peer_disk = Disk::DUnknown;
        }
    }

    if state.connection == Conn::StandAlone && state.disk == Disk::Diskless && state.role == Role::Secondary {
        state.paused_after = false;
    }

    if state.connection > Conn::Connected && (state.disk <= Disk::Failed || state.peer_disk <= Disk::Failed) {
        // The resync target has not received the newer data. DRBD would treat such a disk as UpToDate.
        match state.connection {
            Conn::WFBitMapT
            | Conn::StartingSyncT
            | Conn::WFSyncUUID
            | Conn::SyncTarget
            | Conn::PausedSyncT
            | Conn::Behind => state.disk = state.disk.min(Disk::Inconsistent),
            Conn::WFBitMapS | Conn::StartingSyncS | Conn::SyncSource | Conn::PausedSyncS | Conn::Ahead => {
                state.peer_disk = state.peer_disk.min(Disk::Inconsistent);
            }
            _ => {}
        }
        state.connection = Conn::Connected;
    }

    let paused = state.paused_after || state.paused_by_peer || state.paused_by_user;
    state.connection = match (state.connection, paused) {
        (Conn::SyncSource, true) => Conn::PausedSyncS,
        (Conn::SyncTarget, true) => Conn::PausedSyncT,
        (Conn::PausedSyncS, false) => Conn::SyncSource,
        (Conn::PausedSyncT, false) => Conn::SyncTarget,
        (other, _) => other,
    };

    if (Conn::Connected..Conn::Ahead).contains(&state.connection) {
        // An Outdated disk stays Outdated if the other node is diskless. DRBD would treat it as UpToDate.
        let both_have_disks = state.disk >= Disk::Inconsistent && state.peer_disk >= Disk::Inconsistent;
        for disk in [&mut state.disk, &mut state.peer_disk] {
            if *disk == Disk::Consistent || *disk == Disk::Outdated && both_have_disks {
                *disk = Disk::UpToDate;
            }
        }
    }

    if let Some([local, peer]) = disk_state_bounds(state.connection) {
        state.disk = clamp_disk_state(state.disk, local);
        state.peer_disk = clamp_disk_state(state.peer_disk, peer);
    }

    let primary = state.role == Role::Primary;
    let needs_fencing = state.connection < Conn::Connected && state.peer_disk > Disk::Outdated;

    // A node without consistent data does not fence its peer. It cannot continue anyway, and the peer may be the only node that can.
    let needs_fencing = needs_fencing && state.disk >= Disk::Consistent;
    if rules.fencing == FencingPolicy::ResourceAndStonith && primary && needs_fencing {
        state.suspended_fencing = true;
    }

    let no_data = state.disk < Disk::UpToDate && state.peer_disk < Disk::UpToDate;
    state.suspended_no_data = rules.suspend_without_data && primary && no_data;
    state
}

/// Checks whether a state, as returned by [`sanitize_state`], may be requested.
///
/// # Errors
/// DRBD's code for the reason.
pub fn check(state: &ReplicaState, rules: &StateRules) -> Result<(), StateChangeReply> {
    let local = state.disk;
    let peer = state.peer_disk;
    let conn = state.connection;
    let primary = state.role == Role::Primary;
    let refused = |reply| Err(reply);
    let verifying = matches!(conn, Conn::VerifyS | Conn::VerifyT);

    if conn >= Conn::Connected && !rules.two_primaries && primary && state.peer == Role::Primary {
        return refused(StateChangeReply::TWO_PRIMARIES);
    }
    if state.role == Role::Secondary && rules.is_open {
        return refused(StateChangeReply::DEVICE_IN_USE);
    }
    if primary && conn < Conn::Connected && local < Disk::UpToDate {
        return refused(StateChangeReply::NO_UP_TO_DATE_DISK);
    }

    if rules.fencing >= FencingPolicy::ResourceOnly
        && primary
        && conn < Conn::Connected
        && peer >= Disk::DUnknown
    {
        return refused(StateChangeReply::PRIMARY_NOP);
    }

    if conn > Conn::Connected && local < Disk::Inconsistent {
        return refused(StateChangeReply::NO_LOCAL_DISK);
    }
    if conn > Conn::Connected && peer < Disk::Inconsistent {
        return refused(StateChangeReply::NO_REMOTE_DISK);
    }
    if (primary || conn > Conn::Connected) && local < Disk::UpToDate && peer < Disk::UpToDate {
        return refused(StateChangeReply::NO_UP_TO_DATE_DISK);
    }

    let must_be_up_to_date =
        matches!(conn, Conn::Connected | Conn::WFBitMapS | Conn::SyncSource | Conn::PausedSyncS);
    if must_be_up_to_date && local == Disk::Outdated {
        return refused(StateChangeReply::CONNECTED_OUTDATES);
    }
    if verifying && !rules.verifies {
        return refused(StateChangeReply::NO_VERIFY_ALG);
    }
    if matches!(conn, Conn::StartingSyncS | Conn::StartingSyncT) && peer == Disk::DUnknown {
        return refused(StateChangeReply::NEED_CONNECTION);
    }
    if conn >= Conn::Connected && peer == Disk::DUnknown {
        return refused(StateChangeReply::CONNECTED_OUTDATES);
    }

    Ok(())
}

/// Checks whether a transition between two states may be requested.
///
/// # Errors
/// DRBD's code for the reason.
pub fn check_state_transition(old: &ReplicaState, wanted: &ReplicaState) -> Result<(), StateChangeReply> {
    let connection_changes = wanted.connection != old.connection;
    let resync = matches!(wanted.connection, Conn::StartingSyncS | Conn::StartingSyncT) && connection_changes;
    let verify = matches!(wanted.connection, Conn::VerifyS | Conn::VerifyT) && connection_changes;
    if (resync || verify) && old.connection < Conn::Connected {
        return Err(StateChangeReply::NEED_CONNECTION);
    }
    if (resync || verify) && old.connection > Conn::Connected {
        return Err(StateChangeReply::RESYNC_RUNNING);
    }

    // Check for missing disks here. `check` would not detect them, because `sanitize_state` first removes the resync or verify from
    // the state.
    if (resync || verify) && old.disk < Disk::Inconsistent {
        return Err(StateChangeReply::NO_LOCAL_DISK);
    }
    if (resync || verify) && old.peer_disk < Disk::Inconsistent {
        return Err(StateChangeReply::NO_REMOTE_DISK);
    }

    // `sanitize_state` would declare both disks up to date.
    if verify && old.disk.min(old.peer_disk) < Disk::UpToDate {
        return Err(StateChangeReply::NO_UP_TO_DATE_DISK);
    }
    if wanted.disk > Disk::Attaching && old.disk == Disk::Diskless {
        return Err(StateChangeReply::IS_DISKLESS);
    }
    if wanted.disk == Disk::Outdated && old.disk < Disk::Outdated {
        return Err(StateChangeReply::LOWER_THAN_OUTDATED);
    }
    if wanted.disk == Disk::Outdated && old.disk != Disk::Outdated && old.connection >= Conn::Connected {
        return Err(StateChangeReply::CONNECTED_OUTDATES);
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const RULES: StateRules = StateRules {
        fencing: FencingPolicy::DontCare,
        suspend_without_data: false,
        two_primaries: false,
        verifies: true,
        is_open: false,
    };

    fn connected(role: Role, connection: Conn, disk: Disk, peer_disk: Disk) -> ReplicaState {
        ReplicaState { role, peer: Role::Secondary, connection, disk, peer_disk, ..UNCONFIGURED_STATE }
    }

    #[test]
    fn settled_states_match_drbd_recordings() {
        let sanitized = |connection, disk, peer| {
            let state = sanitize_state(connected(Role::Secondary, connection, disk, peer), &RULES);
            (state.connection, state.disk, state.peer_disk)
        };

        let up_to_date = Disk::UpToDate;
        let inconsistent = Disk::Inconsistent;

        // From recordings of a DRBD pair: before a resync, during it, and connected.
        assert_eq!(
            sanitized(Conn::WFBitMapT, up_to_date, up_to_date),
            (Conn::WFBitMapT, Disk::Outdated, up_to_date)
        );
        assert_eq!(
            sanitized(Conn::WFBitMapS, up_to_date, up_to_date),
            (Conn::WFBitMapS, up_to_date, Disk::Consistent)
        );
        assert_eq!(
            sanitized(Conn::SyncTarget, Disk::Outdated, up_to_date),
            (Conn::SyncTarget, inconsistent, up_to_date)
        );
        assert_eq!(
            sanitized(Conn::Connected, Disk::Consistent, up_to_date),
            (Conn::Connected, up_to_date, up_to_date)
        );

        // A disk failure ends a resync and leaves the target with the data that it had.
        assert_eq!(
            sanitized(Conn::WFBitMapT, Disk::Outdated, Disk::Failed),
            (Conn::Connected, inconsistent, Disk::Failed)
        );
        assert_eq!(
            sanitized(Conn::PausedSyncS, Disk::Failed, up_to_date),
            (Conn::Connected, Disk::Failed, inconsistent)
        );
        assert_eq!(
            sanitized(Conn::SyncSource, Disk::Failed, inconsistent),
            (Conn::Connected, Disk::Failed, inconsistent)
        );
    }

    #[test]
    fn outdated_disk_stays_outdated_if_other_node_has_no_data() {
        for (disk, peer) in [(Disk::Outdated, Disk::Diskless), (Disk::Failed, Disk::Outdated)] {
            let state = sanitize_state(connected(Role::Primary, Conn::Connected, disk, peer), &RULES);
            assert_eq!((state.disk, state.peer_disk), (disk, peer));
        }
    }

    #[test]
    fn peer_loss_suspends_primary_with_resource_and_stonith() {
        let rules = StateRules { fencing: FencingPolicy::ResourceAndStonith, ..RULES };
        let lost = ReplicaState { role: Role::Primary, disk: Disk::UpToDate, ..UNCONFIGURED_STATE };
        assert!(is_suspended(&sanitize_state(lost, &rules)) && !is_suspended(&sanitize_state(lost, &RULES)));

        let outdated = ReplicaState { peer_disk: Disk::Outdated, ..lost };
        assert!(!is_suspended(&sanitize_state(outdated, &rules)));

        let inconsistent = ReplicaState { disk: Disk::Inconsistent, ..lost };
        assert!(
            !is_suspended(&sanitize_state(inconsistent, &rules)),
            "an inconsistent node must not fence the peer that has the data"
        );
        assert_eq!(check(&lost, &rules), Err(StateChangeReply::PRIMARY_NOP));
        assert_eq!(check(&outdated, &rules), Ok(()));
    }

    #[test]
    fn resync_pauses_and_resumes() {
        let sync = connected(Role::Primary, Conn::SyncSource, Disk::UpToDate, Disk::Inconsistent);
        let paused = sanitize_state(ReplicaState { paused_by_user: true, ..sync }, &RULES);
        assert_eq!(paused.connection, Conn::PausedSyncS);
        assert_eq!(sanitize_state(ReplicaState { paused_by_user: false, ..paused }, &RULES), sync);
    }

    #[test]
    fn rejected_state_change_reports_reason() {
        let up_to_date = Disk::UpToDate;
        let inconsistent = Disk::Inconsistent;
        let primary = connected(Role::Primary, Conn::Connected, up_to_date, up_to_date);
        let both = ReplicaState { peer: Role::Primary, ..primary };

        assert_eq!(check(&both, &RULES), Err(StateChangeReply::TWO_PRIMARIES));
        assert_eq!(check(&both, &StateRules { two_primaries: true, ..RULES }), Ok(()));

        let bad = connected(Role::Primary, Conn::Connected, inconsistent, inconsistent);
        assert_eq!(check(&bad, &RULES), Err(StateChangeReply::NO_UP_TO_DATE_DISK));

        let open = ReplicaState { role: Role::Secondary, ..primary };
        assert_eq!(
            check(&open, &StateRules { is_open: true, ..RULES }),
            Err(StateChangeReply::DEVICE_IN_USE)
        );

        let verify = connected(Role::Primary, Conn::VerifyS, up_to_date, up_to_date);
        assert_eq!(
            check(&verify, &StateRules { verifies: false, ..RULES }),
            Err(StateChangeReply::NO_VERIFY_ALG)
        );

        let diskless = ReplicaState { disk: Disk::Diskless, ..primary };
        let wanted = ReplicaState { connection: Conn::VerifyS, ..diskless };
        assert_eq!(check_state_transition(&diskless, &wanted), Err(StateChangeReply::NO_LOCAL_DISK));
    }

    proptest! {
        #[test]
        fn settle_is_idempotent(word in any::<u32>(), fencing in 0u8..3, suspend in any::<bool>()) {
            let fencing = match fencing {
                0 => FencingPolicy::DontCare,
                1 => FencingPolicy::ResourceOnly,
                _ => FencingPolicy::ResourceAndStonith,
            };
            let rules = StateRules { fencing, suspend_without_data: suspend, ..RULES };
            if let Ok(state) = ReplicaState::unpack(word) {
                let once = sanitize_state(state, &rules);
                prop_assert_eq!(sanitize_state(once, &rules), once);
            }
        }
    }
}
