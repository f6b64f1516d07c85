//! Converts one host's replicas, volumes, file systems, targets, disks and load balancers for the web UI.

use gfs2_api::{MountState, MountStatus};
use lvs_api::{RealServerState, ServerReport, ServiceReport};
use replicator_api::{ResourceStatus, VolumeStatus};
use replicator_formats::wire::{ConnectionState, DiskState};

use crate::api::{
    Balancer, Disk, DiskPath, ExplainTopic, FileSystem, HealthLevel, Mount, Progress, Replica, ReplicaSide,
    Server, Target, TopicKind,
};
use crate::facts::{IdentifiedGroup, NodeFacts};

pub fn is_verifying(volume: &VolumeStatus) -> bool {
    matches!(volume.state.connection, ConnectionState::VerifyS | ConnectionState::VerifyT)
}

fn replica_side(resource: &ResourceStatus, volume: &VolumeStatus, me: &str) -> ReplicaSide {
    let state = &volume.state;
    let up_to_date_disks =
        [state.disk, state.peer_disk].iter().filter(|disk| **disk == DiskState::UpToDate).count();
    let is_connected = state.connection == ConnectionState::Connected || is_verifying(volume);

    ReplicaSide {
        machine: me.to_owned(),
        level: match up_to_date_disks {
            _ if volume.is_io_suspended() => HealthLevel::Bad,
            0 => HealthLevel::Bad,
            2 if is_connected && volume.out_of_sync_bytes == Some(0) => HealthLevel::Ok,
            _ => HealthLevel::Warn,
        },
        device: volume.device.clone(),
        role: state.role.to_string(),
        disk: state.disk.to_string(),
        connection: state.connection.to_string(),
        peer_role: state.peer.to_string(),
        peer_disk: state.peer_disk.to_string(),
        suspended: volume.is_io_suspended(),
        out_of_sync_bytes: volume.out_of_sync_bytes,
        progress: volume.progress.map(|progress| Progress {
            what: if is_verifying(volume) { "verify" } else { "resync" }.into(),
            ratio: progress.ratio(),
            bytes_per_second: progress.bytes_per_second,
            seconds_left: progress.seconds_left(),
        }),
        explain: ExplainTopic::new(TopicKind::Replica, me, &resource.name),
    }
}

pub fn replicas(facts: &NodeFacts, me: &str) -> Vec<Replica> {
    let to_replica = |(resource, volume): (&ResourceStatus, &VolumeStatus)| {
        let side = replica_side(resource, volume, me);
        Replica {
            resource: resource.name.clone(),
            volume: volume.number.into(),
            level: side.level,
            size_bytes: volume.size_bytes,
            sides: vec![side],
        }
    };
    facts.replicas.iter().flat_map(|r| r.volumes.iter().map(move |v| (r, v))).map(to_replica).collect()
}

pub fn groups(facts: &NodeFacts, me: &str) -> Vec<IdentifiedGroup> {
    let to_ratio = |hundredths: u32| f64::from(hundredths) / 10_000.0;
    let mut groups = facts.groups.clone();
    for IdentifiedGroup { group, .. } in &mut groups {
        group.machines = vec![me.to_owned()];
        group.explain = ExplainTopic::new(TopicKind::VolumeGroup, me, &group.name);

        for active in facts.active.iter().filter(|active| active.group == group.name) {
            let Some(volume) = group.volumes.iter_mut().find(|volume| volume.name == active.name) else {
                continue;
            };

            volume.active_on = vec![me.to_owned()];
            volume.full = active.data.map(to_ratio);
            volume.copied = active.sync.map(to_ratio).filter(|copied| *copied < 1.0);
            group.level =
                group.level.max(if active.problem.is_some() { HealthLevel::Warn } else { HealthLevel::Ok });
        }
    }

    groups
}

pub fn file_system_name(mount: &MountStatus) -> String {
    let table = mount.options.locktable.as_ref().filter(|table| !table.is_empty());
    table.unwrap_or(&mount.options.device).clone()
}

pub fn file_systems(facts: &NodeFacts, me: &str) -> Vec<FileSystem> {
    let to_file_system = |mount: &MountStatus| {
        let reason = mount
            .withdraw_reason
            .clone()
            .or_else(|| mount.blocked_by.as_ref().map(|blocker| format!("waiting for {blocker}")));

        let reason =
            reason.or_else(|| mount.corruption.as_ref().map(|fault| format!("corruption detected: {fault}")));
        let level = match (&reason, mount.mount_state()) {
            (Some(_), _) => HealthLevel::Bad,
            (None, Some(MountState::Mounted)) => HealthLevel::Ok,
            (None, _) => HealthLevel::Warn,
        };

        FileSystem {
            name: file_system_name(mount),
            level,
            size_bytes: mount.end.saturating_mul(mount.superblock.block_bytes.into()),
            free_bytes: mount
                .free_blocks
                .map(|free| free.saturating_mul(mount.superblock.block_bytes.into())),
            journals: mount.journals as u32,
            mounts: vec![Mount {
                machine: me.to_owned(),
                level,
                path: mount.options.path.clone(),
                device: mount.options.device.clone(),
                state: mount.state.clone(),
                journal: mount.jid.map(|jid| jid as u32),
                why: reason,
                glocks: mount.glocks as u64,
                open_files: mount.open_files,
                explain: ExplainTopic::new(TopicKind::FileSystem, me, &mount.options.path),
            }],
        }
    };
    facts.mounts.iter().flatten().map(to_file_system).collect()
}

pub fn targets(facts: &NodeFacts, me: &str) -> Vec<Target> {
    let to_target = |target: &Target| Target {
        machine: me.to_owned(),
        level: if target.units.iter().all(|unit| unit.online) { HealthLevel::Ok } else { HealthLevel::Bad },
        explain: ExplainTopic::new(TopicKind::Target, me, &target.name),
        ..target.clone()
    };
    facts.targets.iter().flatten().map(|served| to_target(&served.target)).collect()
}

pub fn disks(facts: &NodeFacts, me: &str) -> Vec<Disk> {
    let sessions = || facts.status.iter().flat_map(|status| &status.sessions);
    let path = |path: &initiator_api::PathView| DiskPath {
        target: sessions()
            .find(|session| session.sid == path.sid)
            .map(|s| s.target.clone())
            .unwrap_or_default(),
        portal: path.portal.clone(),
        lun: path.lun.into(),
        state: path.state.clone(),
    };

    let to_disk = |disk: &initiator_api::DiskView| Disk {
        machine: me.to_owned(),
        device: disk.device.clone(),
        level: match disk.paths.iter().filter(|path| path.is_usable()).count() {
            0 => HealthLevel::Bad,
            usable if usable < disk.paths.len() => HealthLevel::Warn,
            _ => HealthLevel::Ok,
        },
        size_bytes: disk.size_bytes,
        paths: disk.paths.iter().map(path).collect(),
        explain: ExplainTopic::new(TopicKind::Device, me, &disk.device),
    };

    facts.disks.iter().flatten().map(to_disk).collect()
}

pub fn is_up(server: &ServerReport) -> bool {
    !matches!(server.state, RealServerState::Down | RealServerState::Unchecked)
}

pub fn balancers(facts: &NodeFacts, me: &str) -> Vec<Balancer> {
    let server = |server: &ServerReport| Server {
        address: server.view.server.address.to_string(),
        up: is_up(server),
        weight: server.view.server.weight,
        connections: server.view.active.into(),
    };

    let to_balancer = |report: &ServiceReport| Balancer {
        machine: me.to_owned(),
        name: report.service.key.to_string(),
        level: match report.servers.iter().all(is_up) {
            _ if !report.is_served() => HealthLevel::Bad,
            true => HealthLevel::Ok,
            false => HealthLevel::Warn,
        },
        scheduler: report.service.scheduler.name().into(),
        servers: report.servers.iter().map(server).collect(),
        explain: ExplainTopic::new(TopicKind::Balancer, me, &report.service.key.to_string()),
    };

    facts.balancers.iter().flatten().map(to_balancer).collect()
}
