//! Explains in sentences why a device is in its state and what to do about it.

use replicator_engine::api::{ComplaintKind, LastPeerState, ResourceStatus, SuspensionStatus, VolumeStatus};
use replicator_wire::{ConnectionState as Conn, DiskState as Disk, Role};
use tool::time;

/// Explains a resource: first its connection, then each device.
pub fn explain(r: &ResourceStatus) -> Vec<String> {
    let name = &r.name;
    if r.volumes.is_empty() {
        return vec![format!("{name} has no devices. `drbdadm up {name}` makes those of drbd.conf.")];
    }
    if r.is_well() {
        let role =
            if r.role() == Role::Primary { "is written to on this node" } else { "is not written to here" };
        let cipher = r.connection.as_ref().and_then(|c| c.encryption.as_ref());
        let how = cipher.map_or_else(
            || "is not encrypted: the peer is no node of a cluster with this one".to_owned(),
            |cipher| format!("is encrypted with {cipher}"),
        );
        let same = if explain_skipped_sync(r).next().is_some() {
            "count as having the same data"
        } else {
            "have the same data"
        };
        let mut said =
            vec![format!("{name} {role}; both nodes are connected and {same}. Their connection {how}.")];
        if r.has_fenced {
            said.push(format!(
                "{name}: the peer cannot be promoted before the handler `unfence-peer` has worked. It runs again every 10 seconds; its messages \
                 are in the log."
            ));
        }
        said.extend(lent(r));
        said.extend(explain_skipped_sync(r));
        return said;
    }
    let mut said = vec![connection(r)];
    said.extend(lent(r));
    said.extend(r.volumes.iter().flat_map(|v| device(r, v)));
    said.extend(explain_skipped_sync(r));
    said
}

/// Explains the devices whose initial sync was skipped.
fn explain_skipped_sync(r: &ResourceStatus) -> impl Iterator<Item = String> {
    r.volumes.iter().filter(|v| v.is_uncompared).map(|v| {
        format!(
            "{}: Both disks were taken as equal without a comparison (new-current-uuid --clear-bitmap). Where they were not, the nodes read \
             different data. `drbdadm verify {}/{}` compares them; it needs a `verify-alg` in drbd.conf.",
            v.device, r.name, v.number
        )
    })
}

/// Explains a temporary allowance for two primaries.
fn lent(r: &ResourceStatus) -> Option<String> {
    let (name, loan) = (&r.name, r.connection.as_ref()?.two_primaries_lent?);
    let since = time::iso(loan.since);
    Some(match loan.until {
        _ if loan.is_over => format!(
            "{name}: The migration for which two primaries were allowed is over: there is one at most again."
        ),
        Some(until) => format!(
            "{name}: Both nodes may be primary, for a migration (net-options, at {since}). That ends once one of them is secondary again, and \
             at {} if they never both were primary.",
            time::iso(until)
        ),
        None => format!(
            "{name}: Both nodes may be primary, for a migration (net-options, at {since}). That ends once one of them is secondary again."
        ),
    })
}

/// Classifies a complaint from a daemon of the previous release, which sends only the text.
fn complaint_kind_from_previous_release(text: &str) -> ComplaintKind {
    const RELEASED_TEXTS: [(&str, ComplaintKind); 6] = [
        ("Split-Brain", ComplaintKind::SplitBrain),
        ("asked for", ComplaintKind::Requested),
        ("the connection ended", ComplaintKind::Inconclusive),
        ("in time", ComplaintKind::Inconclusive),
        ("Connection refused", ComplaintKind::Inconclusive),
        ("timed out", ComplaintKind::Inconclusive),
    ];
    RELEASED_TEXTS
        .iter()
        .find(|(part, _)| text.contains(part))
        .map_or(ComplaintKind::Other, |(_, kind)| *kind)
}

fn connection(r: &ResourceStatus) -> String {
    let name = &r.name;
    let Some(c) = &r.connection else {
        return format!("{name} has no connection: nobody asked for one. `drbdadm connect {name}` does.");
    };
    let why = c.complaint.as_deref().map(|why| why.trim_end_matches(['.', '!']));
    let why = why.map_or(String::new(), |why| format!(" The last connection ended so: {why}."));
    let kind = c.complaint_kind.or_else(|| c.complaint.as_deref().map(complaint_kind_from_previous_release));
    match c.state {
        Conn::StandAlone if matches!(kind, Some(ComplaintKind::Inconclusive | ComplaintKind::Other)) => {
            format!(
                "{name} does not try to reach its peer any more.{why} Once the reason is gone, `drbdadm connect {name}` on this node tries again."
            )
        }
        Conn::StandAlone => format!(
            "{name} does not try to reach its peer any more.{why} Once the reason is gone, `drbdadm connect {name}` on this node tries again. \
             If both nodes wrote while they were apart (split brain), `plinth replica diff {name}` on each of them lists what. Choose the one \
             whose changes are to go: `drbdadm secondary {name}` and `drbdadm connect --discard-my-data {name}` there, and \
             `drbdadm connect {name}` on the other one. What goes stays readable there: `plinth replica kept`."
        ),
        // A peer answered, or the cluster's files give a more specific reason.
        state if state < Conn::Connected && !why.is_empty() && kind != Some(ComplaintKind::Inconclusive) => {
            format!(
                "{name} waits for its peer at {}; this node listens at {}.{why} It is tried again.",
                c.peer, c.local
            )
        }
        state if state < Conn::Connected => format!(
            "{name} waits for its peer at {}; this node listens at {}.{why} Is the peer up (`drbdadm up {name}` there), and does the \
             network let both ports through?",
            c.peer, c.local
        ),
        _ => format!("{name} is connected to {}.", c.peer),
    }
}

fn device(r: &ResourceStatus, v: &VolumeStatus) -> Vec<String> {
    let mut said: Vec<String> = Vec::new();
    said.extend(suspended(r, v));
    said.extend(stalled(r, v));
    said.extend(disk(r, v));
    said.extend(peer_disk(r, v));
    said.extend(sync(v));
    let behind = v.out_of_sync_bytes.unwrap_or_default();
    if behind > 0 && v.state.connection < Conn::Connected {
        let size = tool::size::text(behind);
        let then = match v.state.connection {
            // The next connection may be refused.
            Conn::StandAlone => "A connection that both agree on copies them",
            _ => "The next connection copies them",
        };
        said.push(format!("{size} may differ from the peer's disk. {then}."));
    } else if behind > 0 && v.state.connection == Conn::Connected && v.state.disk == Disk::UpToDate {
        let (size, name) = (tool::size::text(behind), &r.name);
        let what = format!("{size} differ although both are connected, as after a verify.");
        let source = match (v.state.role, v.state.peer) {
            (Role::Primary, Role::Primary) => None,
            (Role::Primary, _) => Some("this node"),
            (_, Role::Primary) => Some("the primary"),
            _ => None,
        };
        said.push(match source {
            Some(source) => format!(
                "{what} Either copy may be the damaged one: the log lists the sectors, so check which side is right first. If it is \
                 {source}, `drbdadm disconnect {name}` and `drbdadm connect {name}` overwrite the other side. If not, make the other node \
                 primary before you run them."
            ),
            None => format!(
                "{what} Nobody says which side is right: on the one whose data are wrong, `drbdadm invalidate {name}` gets all of the other's."
            ),
        });
    }
    said.into_iter().map(|sentence| format!("{}: {sentence}", v.device)).collect()
}

fn suspended(r: &ResourceStatus, v: &VolumeStatus) -> Option<String> {
    let s = &v.state;
    let minor = v.minor;
    if s.suspended_fencing {
        return Some(format!(
            "Requests wait until the peer is known to be harmless. In a cluster of Plinth the cluster says so (`plinth cluster explain`); \
             without one it is the handler `fence-peer`, which has not succeeded yet: look at its messages in the log. If you know that \
             the peer is off, `drbdadm resume-io {}` goes on.",
            r.name
        ));
    }
    if s.suspended_no_data {
        return Some("Requests wait since no disk with current data can be reached (on-no-data-accessible suspend-io). They go on once \
                     this node's disk or the peer is back.".to_owned());
    }
    if v.asks_to_return && s.connection < Conn::Connected {
        return Some(format!(
            "Requests wait: this node was primary before its daemon restarted, and the peer, which cannot be reached, may have taken over \
             since. If you know that it has not, `drbdadm primary {}` goes on.",
            r.name
        ));
    }
    let who = |one: &SuspensionStatus| {
        format!("{} at {}; it ends by itself at {}", one, time::iso(one.since), time::iso(one.until))
    };
    let who: Vec<String> = v.suspensions.iter().map(who).collect();
    let each = if who.len() > 1 { " They go on when each of these has resumed." } else { "" };
    s.suspended.then(|| {
        format!(
            "Requests wait since somebody asked for it (suspend-io): {}.{each} `drbdadm resume-io minor-{minor}` goes on.",
            if who.is_empty() { "nobody knows who".to_owned() } else { who.join(", and ") }
        )
    })
}

fn stalled(r: &ResourceStatus, v: &VolumeStatus) -> Option<String> {
    let (seconds, disk, name) = (v.disk_stalled_seconds?, v.disk.as_ref()?, &r.name);
    let advice = if v.state.connection >= Conn::Connected && v.state.peer_disk == Disk::UpToDate {
        format!(
            "It is detached after `disk-timeout` (30 s by default). `drbdadm detach --force {name}` does that now."
        )
    } else {
        format!(
            "No other copy is up to date, so requests wait for it. `drbdadm detach --force {name}` makes them fail instead."
        )
    };
    Some(format!("The disk {disk} has not answered for {seconds} s. {advice}"))
}

fn peer_disk(r: &ResourceStatus, v: &VolumeStatus) -> Option<String> {
    (v.state.connection >= Conn::Connected && v.state.peer_disk == Disk::Diskless).then(|| {
        format!("The peer has no disk. Once its disk works, run `drbdadm attach {}` on the peer.", r.name)
    })
}

fn disk(r: &ResourceStatus, v: &VolumeStatus) -> Option<String> {
    let name = &r.name;
    let alone = v.state.connection < Conn::Connected;
    Some(match v.state.disk {
        Disk::UpToDate => return None,
        Disk::Diskless if v.state.peer_disk == Disk::UpToDate => format!(
            "It has no disk here, and works with the peer's. If the disk failed and works again, run `drbdadm attach {name}`. If you \
             replaced it or rolled it back, run `drbdadm create-md {name}` first."
        ),
        Disk::Diskless => format!("It has no disk here. `drbdadm attach {name}` gives it one."),
        Disk::Failed => "Its disk failed, and is being given up.".to_owned(),
        Disk::Attaching | Disk::Negotiating => "Its disk is being attached.".to_owned(),
        Disk::Inconsistent if v.state.peer_disk == Disk::Inconsistent => format!(
            "Neither disk has data that count yet. On the node whose data are to be kept, run `drbdadm primary --force {name}`; the other \
             one is overwritten. Where both are empty, `drbdadm new-current-uuid --clear-bitmap {name}/{}` spares the copy.",
            v.number
        ),
        Disk::Inconsistent if alone && v.out_of_sync_bytes == Some(0) => format!(
            "There are no data on its disk yet: they come from the peer. If this node is the one to begin with, `drbdadm primary --force {name}` \
             says so."
        ),
        Disk::Inconsistent if alone => {
            "Old and new data stand side by side on its disk: a copy from the peer was cut off. It goes on once the peer is back.".to_owned()
        }
        Disk::Inconsistent => "Its disk gets its data from the peer.".to_owned(),
        Disk::Outdated => {
            format!(
                "The peer has newer data. This node cannot become primary before it has them: bring the peer back. If the peer's data are \
                 lost for good, `drbdadm primary --force {name}` goes on with the older data here."
            )
        }
        Disk::Consistent => {
            let peer = match v.peer_was {
                LastPeerState::Outdated => "the peer had older ones",
                LastPeerState::Away | LastPeerState::There => "the peer may have newer ones",
            };
            format!(
                "Its data are whole, and {peer}: that is known once both have met. If the peer is off and will not come back, \
                 `drbdadm primary --force {name}` goes on with the data here, without any writes that only the peer has."
            )
        }
        Disk::DUnknown => return None,
    })
}

fn sync(v: &VolumeStatus) -> Option<String> {
    let s = &v.state;
    let why: Vec<&str> = [
        (s.paused_by_user, "somebody on this node asked for it (`drbdadm resume-sync` ends that)"),
        (s.paused_by_peer, "the peer wants it so"),
        (s.paused_after, "another device comes first (resync-after)"),
    ]
    .into_iter()
    .filter_map(|(holds, why)| holds.then_some(why))
    .collect();
    Some(match s.connection {
        Conn::PausedSyncS | Conn::PausedSyncT => format!("The copy is paused: {}.", why.join(", and ")),
        Conn::SyncSource => "What differs is copied to the peer. Until then this node alone has all of the data.".to_owned(),
        Conn::SyncTarget => "What differs is copied from the peer. Until then the data here are worth nothing without it.".to_owned(),
        Conn::VerifyS | Conn::VerifyT => "Both disks are compared. The device can be used meanwhile.".to_owned(),
        Conn::Ahead => "The link takes less than is written: changes are noted, and copied later (on-congestion pull-ahead).".to_owned(),
        Conn::Behind => "The peer writes faster than the link: this node's data are old until it has caught up.".to_owned(),
        _ => return None,
    })
}

#[cfg(test)]
pub(crate) mod tests {
    use replicator_engine::api::{ConnectionStatus, DualPrimaryStatus, PendingCounts, VolumeCounters};
    use replicator_wire::ReplicaState;

    use super::*;

    /// `Primary/Secondary Connected UpToDate/UpToDate`
    pub fn state(text: &str) -> ReplicaState {
        let words: Vec<&str> = text.split([' ', '/']).collect();
        let [role, peer, connection, disk, peer_disk] = words[..] else { panic!("{text}") };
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
            number: 0,
            minor: 0,
            device: "/dev/drbd0".into(),
            disk: None,
            size_bytes: 8 << 30,
            state,
            write_ordering: "flush".into(),
            peer_was: LastPeerState::There,
            out_of_sync_bytes: Some(0),
            done: VolumeCounters::default(),
            pending: PendingCounts::default(),
            progress: None,
            asks_to_return: false,
            suspensions: Vec::new(),
            is_uncompared: false,
            disk_stalled_seconds: None,
        };
        let connection = ConnectionStatus {
            local: "10.0.0.1:7789".into(),
            peer: "10.0.0.2:7789".into(),
            protocol: "C".into(),
            state: state.connection.min(Conn::Connected),
            complaint: None,
            complaint_kind: None,
            encryption: None,
            congested: false,
            epochs: 1,
            two_primaries_lent: None,
        };
        ResourceStatus {
            name: "r0".into(),
            volumes: vec![volume],
            connection: Some(connection),
            has_fenced: false,
        }
    }

    #[test]
    fn each_state_has_an_explanation() {
        for (words, said) in [
            (
                "Primary/Secondary Connected UpToDate/UpToDate",
                "both nodes are connected and have the same data",
            ),
            ("Secondary/Unknown WFConnection UpToDate/DUnknown", "waits for its peer at 10.0.0.2:7789"),
            ("Primary/Unknown StandAlone UpToDate/DUnknown", "--discard-my-data r0"),
            ("Secondary/Secondary Connected Inconsistent/Inconsistent", "`drbdadm primary --force r0`"),
            ("Primary/Secondary Connected Diskless/UpToDate", "works with the peer's"),
            ("Secondary/Unknown WFConnection Outdated/DUnknown", "The peer has newer data"),
            ("Secondary/Unknown WFConnection Consistent/DUnknown", "`drbdadm primary --force r0`"),
            ("Primary/Secondary Connected UpToDate/Diskless", "`drbdadm attach r0` on the peer"),
            ("Secondary/Primary SyncTarget Inconsistent/UpToDate", "copied from the peer"),
            ("Secondary/Primary VerifyT UpToDate/UpToDate", "Both disks are compared"),
        ] {
            let r0 = resource(state(words));
            let all = explain(&r0).join("\n");
            assert!(all.contains(said), "{words}: {all}");
            assert_eq!(r0.is_well(), words.ends_with("Connected UpToDate/UpToDate"), "{words}");
        }
    }

    #[test]
    fn stalled_disk_and_verify_result_come_with_advice() {
        let mut r0 = resource(state("Primary/Secondary Connected UpToDate/UpToDate"));
        (r0.volumes[0].disk, r0.volumes[0].disk_stalled_seconds) = (Some("/dev/sdb".into()), Some(12));
        assert!(!r0.is_well() && explain(&r0).join("\n").contains("/dev/sdb has not answered for 12 s"));
        r0.volumes[0].out_of_sync_bytes = Some(4096);
        assert!(explain(&r0).join("\n").contains("Either copy may be the damaged one"));
    }

    #[test]
    fn peer_that_remains_fenced_is_reported() {
        let mut r0 = resource(state("Primary/Secondary Connected UpToDate/UpToDate"));
        r0.has_fenced = true;
        assert!(explain(&r0).join("\n").contains("before the handler `unfence-peer` has worked"));
    }

    #[test]
    fn suspended_io_and_out_of_sync_data_are_reported() {
        let mut r0 = resource(state("Primary/Unknown WFConnection UpToDate/DUnknown"));
        r0.volumes[0].state.suspended_fencing = true;
        r0.volumes[0].out_of_sync_bytes = Some(8192);
        r0.connection.as_mut().unwrap().complaint = Some("PingAck did not arrive in time.".into());
        let all = explain(&r0).join("\n");
        for said in ["`fence-peer`, which has not succeeded", "8.0 KiB may differ", "PingAck did not arrive"]
        {
            assert!(all.contains(said), "{all}");
        }
        let mut r0 = resource(state("Secondary/Unknown WFConnection UpToDate/DUnknown"));
        r0.volumes[0].asks_to_return = true;
        assert!(explain(&r0).join("\n").contains("`drbdadm primary r0` goes on"));
        let mut r0 = resource(state("Primary/Secondary PausedSyncS UpToDate/Inconsistent"));
        (r0.volumes[0].state.paused_by_user, r0.volumes[0].state.paused_after) = (true, true);
        assert!(explain(&r0).join("\n").contains("resume-sync` ends that), and another device"));
    }

    #[test]
    fn suspension_is_reported_with_its_caller_and_expiry() {
        let mut r0 = resource(state("Primary/Secondary Connected UpToDate/UpToDate"));
        r0.volumes[0].state.suspended = true;
        let one = |pid| SuspensionStatus {
            command: "drbdadm suspend-io r0".into(),
            pid,
            caller: Some(("backup.sh".into(), 7)),
            since: 1_000_000_000,
            until: 1_000_000_025,
        };
        r0.volumes[0].suspensions = vec![one(8), one(9)];
        let all = explain(&r0).join("\n");
        for said in [
            "(suspend-io): `drbdadm suspend-io r0` (process 8, called by backup.sh, process 7) at 2001-09-",
            "it ends by itself at 2001-09-",
            "when each of these has resumed",
        ] {
            assert!(all.contains(said), "{all}");
        }
        let table = super::super::table::table(&[r0]);
        assert_eq!(
            table.matches("\n/dev/drbd0: requests wait for `drbdadm suspend-io r0` (process ").count(),
            2,
            "{table}"
        );
    }

    #[test]
    fn skipped_sync_and_dual_primary_grant_are_reported_while_healthy() {
        let mut r0 = resource(state("Primary/Secondary Connected UpToDate/UpToDate"));
        r0.volumes[0].is_uncompared = true;
        let loan = DualPrimaryStatus { since: 1_000_000_000, until: Some(1_000_000_600), is_over: false };
        r0.connection.as_mut().unwrap().two_primaries_lent = Some(loan);
        let all = explain(&r0).join("\n");
        for said in [
            "connected and count as having the same data",
            "without a comparison",
            "`drbdadm verify r0/0` compares them",
            "Both nodes may be primary, for a migration",
        ] {
            assert!(all.contains(said), "{all}");
        }
        assert!(r0.is_well());
    }
}
