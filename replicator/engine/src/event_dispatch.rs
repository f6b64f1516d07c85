//! Dispatches state machine events to the log, handlers, listeners and waiting callers. Log messages use DRBD's wording, because
//! people grep for it.

use base::shell_command;
use block::BlockDevice as _;
use replicator_peer::VolumeEvent;
use replicator_peer::sync_decision::{ResyncDirection, SyncDecision, SyncVerdict};
use replicator_wire::{ConnectionState, DiskState, ReplicaState};

use crate::admin_actions::{AwaitedResult, WRITE_ACKS_ADVICE, final_reply};
use crate::cluster::ReplicaEvent;
use crate::engine::ReplicationEngine;
use crate::requests::ok;
use crate::resource::DiskChannels;
use crate::sync_progress::SyncSpeedMeter;

impl ReplicationEngine {
    /// Handles an event of a volume.
    pub fn on_volume_event(&mut self, key: u32, number: u16, event: VolumeEvent) {
        let Some(resource) = self.resources.get_mut(key as usize) else { return };
        let Some(volume) = resource.volumes.get_mut(&number) else { return };
        let minor = volume.minor;

        match event {
            VolumeEvent::State { old, new } => self.on_state_change(key, number, old, new),
            VolumeEvent::HandshakeDecided(decision) => {
                tracing::info!(
                    "block drbd{minor}: uuid_compare() by rule {}: {:?}",
                    decision.comparison.rule,
                    decision.comparison.relation
                );

                self.handle_divergence(key, number, &decision);
                self.run_handshake_handlers(key, minor, &decision);
            }
            VolumeEvent::DryRunDecided(decision) => {
                tracing::info!("block drbd{minor}: dry-run connect: {}", describe_dry_run(&decision));
            }
            VolumeEvent::AdminResult(result) => self.complete_or_fence_peer(key, (number, minor), result),
            VolumeEvent::Returned => {
                tracing::info!(minor, "restored the primary role");
                self.cluster.report_event(ReplicaEvent::Changed { device: volume.device.name().to_owned() });
            }
            VolumeEvent::ReturnAbandoned(recovery) => self.begin_revocation(minor, recovery),
            VolumeEvent::StalenessChanged(staleness) => self.save_staleness(minor, staleness),
            VolumeEvent::WritesLost => self.revoke_after_lost_writes(minor),
            VolumeEvent::Stopped(violation) => {
                tracing::error!(minor, %violation, "stopping the device because of a bug in Plinth");
                self.cluster.report_event(ReplicaEvent::DiskFailed { minor });
            }
            VolumeEvent::OnlyCopyMissing => tracing::error!(
                minor,
                "the peer's data is older than the lost disk's; not connecting until `drbdadm attach` or `drbdadm down`"
            ),
            // The connection closes next, and the caller gets its reply then.
            VolumeEvent::DisconnectResult(Ok(())) => {}
            VolumeEvent::PeerRestarting => {
                if let Some(connection) = &mut resource.connection {
                    connection.waiting_for_peer_since = Some(self.now);
                }
            }
            VolumeEvent::DisconnectResult(refused) => {
                self.complete_admin_action(key, AwaitedResult::Disconnected, minor, refused);
            }
            VolumeEvent::Grew { sectors } => {
                tracing::info!("block drbd{minor}: size = {} KB ({sectors} sectors)", sectors / 2);
                self.update_device(key, number);
                self.report_changes(key);
            }
            VolumeEvent::DiskGrew { layout, disk_bytes } => {
                self.adopt_grown_disk(key, number, layout, disk_bytes);
            }
            VolumeEvent::PeerGrew => self.growth_sender.notify(minor),
            VolumeEvent::Limited { sectors } => {
                tracing::info!("block drbd{minor}: Peer sets u_size to {sectors} sectors");
                volume.options.size_sectors = sectors;
            }
            VolumeEvent::BeforeResync => self.before_resync(key, number, minor),
            VolumeEvent::FencePeer => self.fence_peer(key, minor),
            VolumeEvent::InitialSyncSkipped => tracing::warn!(
                resource = %resource.name, minor, compare_with = %format_args!("`{}`", shell_command!("drbdadm verify {}", resource.name)),
                "both disks were declared identical (new-current-uuid --clear-bitmap) without being copied or compared"
            ),
            other => self.handle_data_event(key, number, minor, &other),
        }
    }

    fn on_state_change(&mut self, key: u32, number: u16, old: ReplicaState, new: ReplicaState) {
        let Some(resource) = self.resources.get_mut(key as usize) else { return };
        resource.track_continuity(self.now, number, &old, &new);

        let Some(volume) = resource.volumes.get_mut(&number) else { return };
        let minor = volume.minor;
        volume.reported_state = new;
        volume.retry_repairs();

        if old.connection < ConnectionState::Connected && new.connection >= ConnectionState::Connected {
            resource.since = self.now;
        }

        self.needs_resync_order_check = true;
        tracing::info!("block drbd{minor}:{}", format_state_change(&old, &new));
        self.check_promoting_device(key, number, &old, &new);
        self.update_device(key, number);

        let Some(volume) = self.volume(key, number) else { return };
        if new.connection < ConnectionState::Connected {
            volume.speed_meter = None;
        }

        self.report_changes(key);
        self.run_state_change_handlers(minor, &old, &new);
        self.follow_pairing(key, number);

        if (new.connection, new.peer_disk) != (old.connection, old.peer_disk) {
            self.review_integrity(key, number);
        }

        if new.role != old.role {
            self.update_io_gates(key);
        }

        if new.connection == ConnectionState::SyncSource {
            self.expect_unfencing(key);
        }

        self.unfence_peer(key, minor);
        let disk = self.volume(key, number).and_then(|volume| volume.disk.as_ref());
        let begins_to_detach = new.disk == DiskState::Failed && old.disk != new.disk;
        if begins_to_detach && disk.is_some_and(|disk| disk.progress.has_timed_out()) {
            self.abandon_hung_disk(minor);
        }

        if new.connection >= ConnectionState::Connected {
            self.reply_to_waiters(key, AwaitedResult::Connected, &final_reply(ok(String::new())));
        }

        let due = self.poll_dual_primary_grant(key);
        self.next_deadline = self.next_deadline.min(due);
    }

    /// Publishes the device's current geometry and features to its users.
    pub fn update_device(&mut self, key: u32, number: u16) {
        let Some(resource) = self.resources.get(key as usize) else { return };
        let (Some(volume), Some(geometry), Some(features)) = (
            resource.volumes.get(&number),
            resource.state_machine.geometry(number),
            resource.state_machine.features(number),
        ) else {
            return;
        };

        let has_appeared = volume.device.geometry().size_bytes == 0 && geometry.size_bytes > 0;
        let features_changed = volume.device.features() != features;
        volume.device.update(geometry, features);

        for device in volume.promoting_device.iter() {
            device.update(geometry, features);
        }

        if has_appeared {
            self.cluster.report_event(ReplicaEvent::DeviceReady { minor: volume.minor });
        }

        if features_changed {
            self.cluster.report_event(ReplicaEvent::Changed { device: volume.device.name().to_owned() });
        }
    }

    /// Handles resync, verify and disk events.
    fn handle_data_event(&mut self, key: u32, number: u16, minor: u32, event: &VolumeEvent) {
        let now = self.now;
        let volume = self.resources.get_mut(key as usize).and_then(|r| r.volumes.get_mut(&number));
        let Some(volume) = volume else { return };

        match event {
            VolumeEvent::ResyncStarted { blocks } => {
                volume.speed_meter = Some(SyncSpeedMeter::new(now, *blocks));
                tracing::info!(
                    "block drbd{minor}: Began resync (will sync {} KB [{blocks} bits set]).",
                    blocks * 4
                );

                if blocks * 4096 >= volume.device.geometry().size_bytes {
                    self.with_state_machine(key, |m, cx| m.record_full_sync(cx, number));
                }
            }
            VolumeEvent::ResyncFinished { as_target } => {
                volume.speed_meter = None;
                tracing::info!("block drbd{minor}: Resync done");

                if *as_target {
                    self.spawn_handler("after-resync-target", minor);
                }
            }
            VolumeEvent::ResyncFailed { blocks, retry_delay: None } => {
                volume.speed_meter = None;
                tracing::error!("block drbd{minor}: Resync ended: {blocks} failed blocks");
            }
            VolumeEvent::ResyncFailed { blocks, retry_delay: Some(retry_delay) } => tracing::error!(
                minor,
                failed_blocks = *blocks,
                retry_in_seconds = retry_delay.as_secs(),
                "resync failed: the peer cannot read some blocks; retrying"
            ),
            VolumeEvent::WriteAcksUnsupported => tracing::error!(minor, "{WRITE_ACKS_ADVICE}"),
            VolumeEvent::Differs { sectors } => {
                let start = sectors.start;
                let size = sectors.end - sectors.start;
                tracing::warn!("block drbd{minor}: Out of sync: start={start}, size={size} (sectors)");
            }
            VolumeEvent::VerifyFinished { differing } => {
                volume.speed_meter = None;
                tracing::info!("block drbd{minor}: Online verify done");

                if *differing > 0 {
                    tracing::error!(
                        "block drbd{minor}: Online verify found {differing} 4k block{} out of sync!",
                        if *differing == 1 { "" } else { "s" }
                    );
                    self.spawn_handler("out-of-sync", minor);
                }
            }
            VolumeEvent::VerifyAborted { unverified } => {
                volume.speed_meter = None;
                tracing::warn!(
                    "block drbd{minor}: Online verify aborted: {unverified} 4k blocks were not compared"
                );
            }
            VolumeEvent::DiskIoError => {
                tracing::error!(
                    "block drbd{minor}: Local IO failed: the disk stays attached, because no other node has the data"
                );
                self.report_io_error(key, number);
            }
            VolumeEvent::DiskFailed => {
                tracing::error!("block drbd{minor}: Local IO failed: detaching the disk");
                self.cluster.report_event(ReplicaEvent::DiskFailed { minor });
                self.report_io_error(key, number);
            }
            VolumeEvent::Detached => {
                volume.read_path.set_disk(None);
                self.stop_scrubber(key, number);

                let disk = self.volume(key, number).and_then(|volume| volume.disk.take());
                self.disk_watch.detached(disk.map(DiskChannels::close).unwrap_or_default());
                self.reply_to_waiters(key, AwaitedResult::Detached(number), &final_reply(ok(String::new())));
            }
            _ => {}
        }
    }
}

/// Formats a state change as DRBD does.
fn format_state_change(old: &ReplicaState, new: &ReplicaState) -> String {
    let mut line = String::new();
    let mut put = |name: &str, old: &str, new: &str| {
        if old != new {
            line += &format!(" {name}( {old} -> {new} )");
        }
    };

    put("role", old.role.word(), new.role.word());
    put("peer", old.peer.word(), new.peer.word());
    put("conn", old.connection.word(), new.connection.word());
    put("disk", old.disk.word(), new.disk.word());
    put("pdsk", old.peer_disk.word(), new.peer_disk.word());

    let suspended = |state: &ReplicaState| u8::from(crate::show::is_suspended(state)).to_string();
    put("susp", &suspended(old), &suspended(new));
    line
}

/// Describes the result of a dry-run connect as DRBD does.
fn describe_dry_run(decision: &SyncDecision) -> String {
    match decision.verdict {
        Err(refusal) => refusal.to_string(),
        Ok(SyncVerdict::Equal) => "No resync, would become Connected immediately.".to_owned(),
        Ok(SyncVerdict::Resync { direction, full }) => {
            let role = if direction == ResyncDirection::Source { "SyncSource" } else { "SyncTarget" };
            let how = if full { "full" } else { "bit-map based" };
            format!("Would become {role}, doing a {how} resync.")
        }
    }
}
