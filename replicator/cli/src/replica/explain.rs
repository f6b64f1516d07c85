//! Explains in sentences why a device is in its state and what to do about it.

use base::shell_command;
use replicator_engine::api::{DisconnectKind, LastPeerState, ResourceStatus, SuspensionStatus, VolumeStatus};
use replicator_formats::wire::{ConnectionState as Conn, DiskState as Disk, Role};
use scrub::DiskContents;
use tool::time;

/// Explains a resource: first its connection, then each device.
pub fn explain(r: &ResourceStatus) -> Vec<String> {
    let name = &r.name;
    if r.volumes.is_empty() {
        return vec![format!(
            "{name} has no devices. Run `{}` to create those in drbd.conf.",
            shell_command!("drbdadm up {}", name)
        )];
    }

    if r.is_healthy() {
        let role =
            if r.role() == Role::Primary { "is primary on this node" } else { "is secondary on this node" };
        let cipher = r.connection.as_ref().and_then(|c| c.encryption.as_ref());
        let encryption = cipher.map_or_else(
            || "is not encrypted, because the peer is not in a cluster with this node".to_owned(),
            |cipher| format!("is encrypted with {cipher}"),
        );

        let same = if explain_skipped_sync(r).next().is_some() {
            "are assumed to have the same data"
        } else {
            "have the same data"
        };

        let mut sentences = vec![format!(
            "{name} {role}; both nodes are connected and {same}. Their connection {encryption}."
        )];

        if r.has_fenced {
            sentences.push(format!(
                "{name}: The peer cannot be promoted until the `unfence-peer` handler has succeeded. The handler is retried every 10 \
                 seconds; see the log for its messages."
            ));
        }

        sentences.extend(explain_dual_primary(r));
        sentences.extend(explain_skipped_sync(r));
        return sentences;
    }

    let mut sentences = vec![explain_connection(r)];
    sentences.extend(explain_dual_primary(r));
    sentences.extend(r.volumes.iter().flat_map(|v| explain_device(r, v)));
    sentences.extend(explain_skipped_sync(r));
    sentences
}

fn holds_pool(v: &VolumeStatus) -> bool {
    let settings = v.integrity.as_ref().and_then(|integrity| integrity.settings);
    settings.is_some_and(|settings| settings.contents != DiskContents::Opaque)
}

/// Explains the devices whose initial sync was skipped. A pool needs none, because it never reads what it has not written.
fn explain_skipped_sync(r: &ResourceStatus) -> impl Iterator<Item = String> {
    r.volumes.iter().filter(|v| v.is_unverified && !holds_pool(v)).map(|v| {
        format!(
            "{}: The disks were assumed to be identical without a comparison (new-current-uuid --clear-bitmap). Wherever they differ, \
             the nodes read different data. Run `{}` to compare them; this requires `verify-alg` in drbd.conf.", v.device, shell_command!("drbdadm verify {}/{}", r.name, v.number))
    })
}

/// Explains a temporary allowance for two primaries.
fn explain_dual_primary(r: &ResourceStatus) -> Option<String> {
    let name = &r.name;
    let grant = r.connection.as_ref()?.dual_primary_grant_status?;
    let since = time::iso(grant.since);
    Some(match grant.until {
        _ if grant.is_expiring => format!(
            "{name}: The migration for which two primaries were allowed has finished, so only one primary is allowed again."
        ),
        Some(until) => format!(
            "{name}: Both nodes may be primary for a migration (allowed by net-options at {since}). This ends when one of them is \
             demoted, or at {} if they have not both been primary by then.",
            time::iso(until)
        ),
        None => format!(
            "{name}: Both nodes may be primary for a migration (allowed by net-options at {since}). This ends when one of them is demoted."
        ),
    })
}

fn explain_connection(r: &ResourceStatus) -> String {
    let name = &r.name;
    let Some(c) = &r.connection else {
        return format!(
            "{name} has no connection configured. Run `{}` to connect it.",
            shell_command!("drbdadm connect {}", name)
        );
    };

    let reason = c.last_error.as_deref().map(|reason| reason.trim_end_matches(['.', '!']));
    let reason = reason.map_or(String::new(), |reason| format!(" The last connection ended with: {reason}."));
    let kind = c.disconnect_kind;

    match c.state {
        Conn::StandAlone if matches!(kind, Some(DisconnectKind::Inconclusive | DisconnectKind::Other)) => {
            format!(
                "{name} has stopped trying to connect to its peer.{reason} After you fix the cause, run `{}` on this node.",
                shell_command!("drbdadm connect {}", name)
            )
        }
        Conn::StandAlone => format!(
            "{name} has stopped trying to connect to its peer.{reason} After you fix the cause, run `{}` on this \
             node. If both nodes accepted writes while disconnected (split brain), run `{}` on each node to \
             list its changes. On the node whose changes you want to discard, run `{}` and `{}`; on the other node, run `{}`. The discarded data remains readable on its \
             node; see `plinth replica snapshots`.",
            shell_command!("drbdadm connect {}", name),
            shell_command!("plinth replica diff {}", name),
            shell_command!("drbdadm secondary {}", name),
            shell_command!("drbdadm connect --discard-my-data {}", name),
            shell_command!("drbdadm connect {}", name)
        ),
        // The reason is conclusive: it comes from the peer's reply or from the cluster's configuration files.
        state
            if state < Conn::Connected
                && !reason.is_empty()
                && kind != Some(DisconnectKind::Inconclusive) =>
        {
            format!(
                "{name} is waiting for its peer at {}; this node listens at {}.{reason} The connection will be retried.",
                c.peer, c.local
            )
        }
        state if state < Conn::Connected => format!(
            "{name} is waiting for its peer at {}; this node listens at {}.{reason} Check that the peer is up (`{}` on the \
             peer) and that the network allows both ports.",
            c.peer,
            c.local,
            shell_command!("drbdadm up {}", name)
        ),
        _ => format!("{name} is connected to {}.", c.peer),
    }
}

fn explain_device(r: &ResourceStatus, v: &VolumeStatus) -> Vec<String> {
    let mut sentences: Vec<String> = Vec::new();
    sentences.extend(explain_suspension(r, v));
    sentences.extend(explain_stalled_disk(r, v));
    sentences.extend(explain_local_disk(r, v));
    sentences.extend(explain_peer_disk(r, v));
    sentences.extend(explain_resync(v));

    let out_of_sync_bytes = v.out_of_sync_bytes.unwrap_or_default();
    if out_of_sync_bytes > 0 && v.state.connection < Conn::Connected {
        let size = tool::size::text(out_of_sync_bytes);
        let outlook = match v.state.connection {
            // The next connection may be refused.
            Conn::StandAlone => "It will be resynced once both nodes accept a connection",
            _ => "It will be resynced on the next connection",
        };

        sentences.push(format!("{size} may differ from the peer's disk. {outlook}."));
    } else if out_of_sync_bytes > 0 && v.state.connection == Conn::Connected && v.state.disk == Disk::UpToDate
    {
        let size = tool::size::text(out_of_sync_bytes);
        let name = &r.name;
        let summary =
            format!("{size} is out of sync although the nodes are connected, as can happen after a verify.");

        let source = match (v.state.role, v.state.peer) {
            (Role::Primary, Role::Primary) => None,
            (Role::Primary, _) => Some("this node"),
            (_, Role::Primary) => Some("the primary"),
            _ => None,
        };

        sentences.push(match source {
            Some(source) => format!(
                "{summary} Either copy may be the corrupt one, so first check which is correct; the log lists the sectors. If {source} \
                 has the correct data, run `{}` and `{}` to overwrite the other side. If \
                 not, promote the other node before you run these commands.", shell_command!("drbdadm disconnect {}", name), shell_command!("drbdadm connect {}", name)),
            None => format!(
                "{summary} Plinth cannot tell which side is correct. On the node with the wrong data, run `{}` to \
                 resync all data from its peer.", shell_command!("drbdadm invalidate {}", name)),
        });
    }

    sentences.into_iter().map(|sentence| format!("{}: {sentence}", v.device)).collect()
}

fn explain_suspension(r: &ResourceStatus, v: &VolumeStatus) -> Option<String> {
    let s = &v.state;
    let minor = v.minor;
    if s.suspended_fencing {
        return Some(format!(
            "I/O is suspended until the peer has been fenced. In a Plinth cluster, the cluster confirms this (see `plinth cluster \
             explain`). Otherwise, it is up to the `fence-peer` handler, which has not succeeded yet; see the log for its messages. If \
             you are sure that the peer is powered off, run `{}` to resume I/O.",
            shell_command!("drbdadm resume-io {}", r.name)
        ));
    }

    if s.suspended_no_data {
        return Some("I/O is suspended because no disk with up-to-date data is accessible (on-no-data-accessible suspend-io). It resumes \
                 when this node's disk or the peer is available again.".to_owned());
    }

    if v.is_resuming_primary && s.connection < Conn::Connected {
        return Some(format!(
            "I/O is suspended because this node was primary before its daemon restarted, and the unreachable peer may have taken over \
             since then. If you are sure that it has not, run `{}` to resume I/O.",
            shell_command!("drbdadm primary {}", r.name)
        ));
    }

    if v.is_resuming_primary && s.disk == Disk::Diskless {
        return Some(format!(
            "I/O is suspended because this node was primary before its daemon restarted, and without its disk it cannot tell whether the \
             peer has written since then. Run `{}` when the disk is available. To continue without it, run \
             `{}`; existing mounts then get I/O errors, and you must mount the device again. If the peer's data is older, \
             that needs `--force`, and gives up the newer data.",
            shell_command!("drbdadm attach {}", r.name),
            shell_command!("drbdadm primary {}", r.name)
        ));
    }

    let describe = |suspension: &SuspensionStatus| {
        format!(
            "{} at {}, which expires at {}",
            suspension,
            time::iso(suspension.since),
            time::iso(suspension.until)
        )
    };

    let callers: Vec<String> = v.suspensions.iter().map(describe).collect();
    let each = if callers.len() > 1 { " It resumes when each of these callers has resumed it." } else { "" };
    s.suspended.then(|| {
        format!(
            "I/O was suspended (suspend-io) by {}.{each} Run `{}` to resume it.",
            if callers.is_empty() { "an unknown caller".to_owned() } else { callers.join(", and ") },
            shell_command!("drbdadm resume-io minor-{}", minor)
        )
    })
}

fn explain_stalled_disk(r: &ResourceStatus, v: &VolumeStatus) -> Option<String> {
    let seconds = v.disk_stalled_seconds?;
    let disk = v.disk.as_ref()?;
    let name = &r.name;

    let advice = if v.state.connection >= Conn::Connected && v.state.peer_disk == Disk::UpToDate {
        format!(
            "It will be detached after `disk-timeout` (30 s by default). To detach it now, run `{}`.",
            shell_command!("drbdadm detach --force {}", name)
        )
    } else {
        format!(
            "No other copy is up to date, so I/O waits for this disk. To fail the I/O instead, run `{}`.",
            shell_command!("drbdadm detach --force {}", name)
        )
    };

    Some(format!("The disk {disk} has not responded for {seconds} s. {advice}"))
}

fn explain_peer_disk(r: &ResourceStatus, v: &VolumeStatus) -> Option<String> {
    (v.state.connection >= Conn::Connected && v.state.peer_disk == Disk::Diskless).then(|| {
        format!(
            "The peer is diskless. Once its disk works, run `{}` on the peer.",
            shell_command!("drbdadm attach {}", r.name)
        )
    })
}

fn explain_local_disk(r: &ResourceStatus, v: &VolumeStatus) -> Option<String> {
    let name = &r.name;
    let is_disconnected = v.state.connection < Conn::Connected;
    Some(match v.state.disk {
        Disk::UpToDate => return None,
        Disk::Diskless if v.state.peer_disk == Disk::UpToDate => format!(
            "This node is diskless and uses the peer's disk. If the local disk failed and works again, run `{}`. If \
             you replaced it or rolled it back, run `{}` first.", shell_command!("drbdadm attach {}", name), shell_command!("drbdadm create-md {}", name)),
        Disk::Diskless => format!("This node is diskless. Run `{}` to attach its disk.", shell_command!("drbdadm attach {}", name)),
        Disk::Failed => "The local disk has failed and is being detached.".to_owned(),
        Disk::Attaching | Disk::Negotiating => "The local disk is being attached.".to_owned(),
        Disk::Inconsistent if v.state.peer_disk == Disk::Inconsistent => format!(
            "Neither disk has consistent data yet. On the node whose data you want to keep, run `{}`; this \
             overwrites the other node's disk. If both disks are empty, run `{}` to \
             skip the initial sync.", shell_command!("drbdadm primary --force {}", name), shell_command!("drbdadm new-current-uuid --clear-bitmap {}/{}", name, v.number)),
        Disk::Inconsistent if is_disconnected && v.out_of_sync_bytes == Some(0) => format!(
            "The local disk has no data yet and will be synced from the peer. To use this node as the source of the initial sync \
             instead, run `{}`.", shell_command!("drbdadm primary --force {}", name)),
        Disk::Inconsistent if is_disconnected => {
            "The local disk has a mix of old and new data, because a resync from the peer was interrupted. The resync resumes when the \
             peer reconnects.".to_owned()
        }
        Disk::Inconsistent if v.state.peer_disk == Disk::Diskless => format!(
            "No usable data is available, because the resync's source has lost its disk. Run `{}` on the peer.", shell_command!("drbdadm attach {}", name)),
        Disk::Inconsistent => "The local disk receives its data from the peer.".to_owned(),
        Disk::Outdated => {
            format!(
                "The peer has newer data, and this node cannot become primary until it has been resynced. Bring the peer back. If the \
                 peer's data is permanently lost, run `{}` to continue with this node's older data.", shell_command!("drbdadm primary --force {}", name))
        }
        Disk::Consistent => {
            let peer = match v.last_peer_state {
                LastPeerState::Outdated => "the peer had older data",
                LastPeerState::Disconnected | LastPeerState::Connected => "the peer may have newer data",
            };
            format!(
                "The local data is consistent, and {peer}; this is verified when the nodes connect. If the peer is down and will not \
                 return, run `{}` to continue with this node's data, without any writes that only the peer \
                 has.", shell_command!("drbdadm primary --force {}", name))
        }
        Disk::DUnknown => return None,
    })
}

fn explain_resync(v: &VolumeStatus) -> Option<String> {
    let s = &v.state;
    let reasons: Vec<&str> = [
        (s.paused_by_user, "a user on this node paused it (resume it with `drbdadm resume-sync`)"),
        (s.paused_by_peer, "the peer paused it"),
        (s.paused_after, "another device must resync first (resync-after)"),
    ]
    .into_iter()
    .filter_map(|(holds, reason)| holds.then_some(reason))
    .collect();

    Some(match s.connection {
        Conn::PausedSyncS | Conn::PausedSyncT => format!("The resync is paused because {}.", reasons.join(", and ")),
        Conn::SyncSource => "Resyncing to the peer. Until the resync finishes, only this node has all of the data.".to_owned(),
        Conn::SyncTarget => "Resyncing from the peer. Until the resync finishes, this node's data is unusable without the peer.".to_owned(),
        Conn::VerifyS | Conn::VerifyT => "Online verification is comparing both disks. The device remains usable.".to_owned(),
        Conn::Ahead => "Writes arrive faster than the link can carry them, so changes are recorded and resynced later (on-congestion pull-ahead).".to_owned(),
        Conn::Behind => "The peer writes faster than the link can carry, so this node's data is stale until it has caught up.".to_owned(),
        _ => return None,
    })
}

#[cfg(test)]
pub(crate) mod tests {
    use replicator_engine::api::{ConnectionStatus, DualPrimaryStatus, PendingCounts, VolumeCounters};
    use replicator_formats::wire::ReplicaState;

    use super::*;

    /// Parses a state such as `Primary/Secondary Connected UpToDate/UpToDate`.
    pub fn state(text: &str) -> ReplicaState {
        let states: Vec<&str> = text.split([' ', '/']).collect();
        let [role, peer, connection, disk, peer_disk] = states[..] else { panic!("{text}") };
        ReplicaState {
            role: Role::from_word(role).unwrap(),
            peer: Role::from_word(peer).unwrap(),
            connection: Conn::from_word(connection).unwrap(),
            disk: Disk::from_word(disk).unwrap(),
            peer_disk: Disk::from_word(peer_disk).unwrap(),
            ..ReplicaState::unpack(0).unwrap()
        }
    }

    pub fn resource(state: ReplicaState) -> ResourceStatus {
        let volume = VolumeStatus {
            integrity: None,
            number: 0,
            minor: 0,
            device: "/dev/drbd0".into(),
            disk: None,
            size_bytes: 8 << 30,
            state,
            write_ordering: "flush".into(),
            last_peer_state: LastPeerState::Connected,
            out_of_sync_bytes: Some(0),
            done: VolumeCounters::default(),
            pending: PendingCounts::default(),
            progress: None,
            is_resuming_primary: false,
            suspensions: Vec::new(),
            is_unverified: false,
            lacks_disk_caches: false,
            disk_stalled_seconds: None,
            stopped_by: None,
        };

        let connection = ConnectionStatus {
            local: "10.0.0.1:7789".into(),
            peer: "10.0.0.2:7789".into(),
            protocol: "C".into(),
            state: state.connection.min(Conn::Connected),
            last_error: None,
            disconnect_kind: None,
            encryption: None,
            congested: false,
            epochs: 1,
            dual_primary_grant_status: None,
        };

        ResourceStatus {
            name: "r0".into(),
            volumes: vec![volume],
            connection: Some(connection),
            has_fenced: false,
            lacks_quorum: false,
        }
    }

    #[test]
    fn each_state_has_an_explanation() {
        for (states, expected) in [
            (
                "Primary/Secondary Connected UpToDate/UpToDate",
                "both nodes are connected and have the same data",
            ),
            ("Secondary/Unknown WFConnection UpToDate/DUnknown", "is waiting for its peer at 10.0.0.2:7789"),
            ("Primary/Unknown StandAlone UpToDate/DUnknown", "--discard-my-data r0"),
            ("Secondary/Secondary Connected Inconsistent/Inconsistent", "`drbdadm primary --force r0`"),
            ("Primary/Secondary Connected Diskless/UpToDate", "uses the peer's disk"),
            ("Secondary/Unknown WFConnection Outdated/DUnknown", "The peer has newer data"),
            ("Secondary/Unknown WFConnection Consistent/DUnknown", "`drbdadm primary --force r0`"),
            ("Primary/Secondary Connected UpToDate/Diskless", "`drbdadm attach r0` on the peer"),
            ("Secondary/Primary SyncTarget Inconsistent/UpToDate", "Resyncing from the peer"),
            ("Secondary/Primary VerifyT UpToDate/UpToDate", "is comparing both disks"),
        ] {
            let r0 = resource(state(states));
            let all = explain(&r0).join("\n");
            assert!(all.contains(expected), "{states}: {all}");
            assert_eq!(r0.is_healthy(), states.ends_with("Connected UpToDate/UpToDate"), "{states}");
        }
    }

    #[test]
    fn stalled_disk_and_verify_result_come_with_advice() {
        let mut r0 = resource(state("Primary/Secondary Connected UpToDate/UpToDate"));
        (r0.volumes[0].disk, r0.volumes[0].disk_stalled_seconds) = (Some("/dev/sdb".into()), Some(12));
        assert!(!r0.is_healthy() && explain(&r0).join("\n").contains("/dev/sdb has not responded for 12 s"));

        r0.volumes[0].out_of_sync_bytes = Some(4096);
        assert!(explain(&r0).join("\n").contains("Either copy may be the corrupt one"));
    }

    #[test]
    fn peer_that_remains_fenced_is_reported() {
        let mut r0 = resource(state("Primary/Secondary Connected UpToDate/UpToDate"));
        r0.has_fenced = true;
        assert!(explain(&r0).join("\n").contains("until the `unfence-peer` handler has succeeded"));
    }

    #[test]
    fn suspended_io_and_out_of_sync_data_are_reported() {
        let mut r0 = resource(state("Primary/Unknown WFConnection UpToDate/DUnknown"));
        r0.volumes[0].state.suspended_fencing = true;
        r0.volumes[0].out_of_sync_bytes = Some(8192);
        r0.connection.as_mut().unwrap().last_error = Some("PingAck did not arrive in time.".into());

        let all = explain(&r0).join("\n");
        for expected in
            ["`fence-peer` handler, which has not succeeded", "8.0 KiB may differ", "PingAck did not arrive"]
        {
            assert!(all.contains(expected), "{all}");
        }

        let mut r0 = resource(state("Secondary/Unknown WFConnection UpToDate/DUnknown"));
        r0.volumes[0].is_resuming_primary = true;
        assert!(explain(&r0).join("\n").contains("`drbdadm primary r0` to resume I/O"));

        let mut r0 = resource(state("Primary/Secondary PausedSyncS UpToDate/Inconsistent"));
        (r0.volumes[0].state.paused_by_user, r0.volumes[0].state.paused_after) = (true, true);
        assert!(explain(&r0).join("\n").contains("resume-sync`), and another device"));
    }

    #[test]
    fn suspension_is_reported_with_its_caller_and_expiry() {
        let mut r0 = resource(state("Primary/Secondary Connected UpToDate/UpToDate"));
        r0.volumes[0].state.suspended = true;

        let suspension = |pid| SuspensionStatus {
            command: "drbdadm suspend-io r0".into(),
            pid,
            caller: Some(("backup.sh".into(), 7)),
            since: 1_000_000_000,
            until: 1_000_000_025,
        };

        r0.volumes[0].suspensions = vec![suspension(8), suspension(9)];
        let all = explain(&r0).join("\n");

        for expected in [
            "(suspend-io) by `drbdadm suspend-io r0` (process 8, called by backup.sh, process 7) at 2001-09-",
            "which expires at 2001-09-",
            "when each of these callers has resumed",
        ] {
            assert!(all.contains(expected), "{all}");
        }

        let table = super::super::table::table(&[r0]);
        assert_eq!(
            table.matches("\n/dev/drbd0: I/O suspended by `drbdadm suspend-io r0` (process ").count(),
            2,
            "{table}"
        );
    }

    #[test]
    fn skipped_sync_and_dual_primary_grant_are_reported_while_healthy() {
        let mut r0 = resource(state("Primary/Secondary Connected UpToDate/UpToDate"));
        r0.volumes[0].is_unverified = true;

        let grant =
            DualPrimaryStatus { since: 1_000_000_000, until: Some(1_000_000_600), is_expiring: false };
        r0.connection.as_mut().unwrap().dual_primary_grant_status = Some(grant);

        let all = explain(&r0).join("\n");
        for expected in [
            "connected and are assumed to have the same data",
            "without a comparison",
            "`drbdadm verify r0/0` to compare them",
            "Both nodes may be primary for a migration",
        ] {
            assert!(all.contains(expected), "{all}");
        }

        assert!(r0.is_healthy());
    }
}
