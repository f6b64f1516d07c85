//! Dispatches state machine events to the log, handlers, listeners and waiting callers. Log messages use DRBD's wording, because
//! people grep for it.

use base::invariant::Checked;
use base::shell_command;
use block::BlockDevice as _;
use replicator_core::peer::VolumeEvent;
use replicator_core::peer::state_rules::is_suspended;
use replicator_core::peer::sync_decision::{ResyncDirection, SyncDecision, SyncVerdict};
use replicator_formats::conf::options::Protocol;
use replicator_formats::wire::{ConnectionState, DiskState, ReplicaState, Role};

use super::Router;
use crate::admin::{self, WRITE_ACKS_ADVICE};
use crate::cluster::ReplicaEvent;
use crate::continuity::{self, Replication};
use crate::sync_progress::SyncSpeedMeter;
use crate::waiters::AwaitedResult;

impl Router<'_> {
    /// Handles an event of a volume that exists.
    pub(super) fn on_volume_event(&mut self, number: u16, minor: u32, event: VolumeEvent) -> Checked {
        match event {
            VolumeEvent::State { old, new } => self.on_state_change(number, minor, &old, &new)?,
            VolumeEvent::HandshakeDecided(decision) => {
                tracing::info!(
                    "block drbd{minor}: uuid_compare() by rule {}: {:?}",
                    decision.comparison.rule,
                    decision.comparison.relation
                );
                let (parts, mut cx) = self.cx.parts(number)?;
                parts.divergence.on_handshake(&mut cx, &decision, self.catalog, self.me);
                self.run_handshake_handlers(minor, &decision);
            }
            VolumeEvent::DryRunDecided(decision) => {
                tracing::info!("block drbd{minor}: dry-run connect: {}", describe_dry_run(&decision));
            }
            VolumeEvent::AdminResult(result) => {
                if let Some(promotion) =
                    self.admin.handle_result(&mut self.cx, self.connection, number, result)?
                {
                    self.outdate_peer(minor, move |router, is_fenced| {
                        promotion.resume(&mut router.cx, is_fenced);
                    });
                }
            }
            VolumeEvent::Returned => {
                tracing::info!(minor, "restored the primary role");
                let device = self.cx.volume(number)?.volume.device.name().to_owned();
                self.cx.env.report_event(ReplicaEvent::Changed { device });
            }
            VolumeEvent::ReturnAbandoned(recovery) => self.begin_revocation(number, recovery)?,
            VolumeEvent::StalenessChanged(staleness) => {
                self.cx.env.stale_peers.set(minor, staleness.data);
                self.cx.env.revocations.save_staleness(minor, staleness);
            }
            VolumeEvent::WritesLost => self.revoke_after_lost_writes(number)?,
            VolumeEvent::Stopped(violation) => {
                tracing::error!(minor, %violation, "stopping the device because of a bug in Plinth");
                self.cx.env.report_event(ReplicaEvent::DiskFailed { minor });
            }
            VolumeEvent::OnlyCopyMissing => tracing::error!(
                minor,
                "the peer's data is older than the lost disk's; not connecting until `drbdadm attach` or `drbdadm down`"
            ),
            // The connection closes next, and the caller gets its reply then.
            VolumeEvent::DisconnectResult(Ok(())) => {}
            VolumeEvent::DisconnectResult(refused) => {
                admin::reply(&mut self.cx, AwaitedResult::Disconnected, (number, minor), refused);
            }
            VolumeEvent::PeerRestarting => self.connection.expect_peer(self.cx.env.now),
            VolumeEvent::Grew { sectors } => {
                tracing::info!("block drbd{minor}: size = {} KB ({sectors} sectors)", sectors / 2);
                self.update_device(number)?;
                self.report_changes()?;
            }
            VolumeEvent::DiskGrew { layout, disk_bytes } => {
                if let Some(disk) = &mut self.cx.volume(number)?.volume.disk {
                    disk.set_layout(layout, disk_bytes);
                }
                self.cx.env.persisted_config().disk_bytes.insert(minor, disk_bytes);
            }
            // The receiver is gone during shutdown.
            VolumeEvent::PeerGrew => _ = self.cx.env.shared.peer_growth.send(minor),
            VolumeEvent::Limited { sectors } => {
                tracing::info!("block drbd{minor}: Peer sets u_size to {sectors} sectors");
                self.cx.volume(number)?.volume.options.size_sectors = sectors;
            }
            VolumeEvent::BeforeResync => self.before_resync(number)?,
            VolumeEvent::FencePeer => self.fence_peer(number, minor),
            VolumeEvent::InitialSyncSkipped => {
                let name = &self.cx.resource.name;
                tracing::warn!(
                    resource = %name, minor, compare_with = %format_args!("`{}`", shell_command!("drbdadm verify {}", name)),
                    "both disks were declared identical (new-current-uuid --clear-bitmap) without being copied or compared"
                );
            }
            other => self.on_data_event(number, minor, &other)?,
        }

        Ok(())
    }

    fn on_state_change(
        &mut self,
        number: u16,
        minor: u32,
        old: &ReplicaState,
        new: &ReplicaState,
    ) -> Checked {
        let now = self.cx.env.now;
        let is_connected = new.connection >= ConnectionState::Connected;
        let replication = Replication {
            is_synchronous: self
                .cx
                .resource
                .net
                .as_ref()
                .is_some_and(|net| net.options.protocol == Protocol::C),
            is_guarded: self.cx.resource.is_guarded(),
        };

        let mut checksums = self.cx.checksums(number)?;
        continuity::track(&checksums.cx.volume.gate, now, old, new, replication);
        checksums.cx.volume.reported_state = *new;
        checksums.on_state_change();
        if !is_connected {
            checksums.cx.volume.speed_meter = None;
        } else if old.connection < ConnectionState::Connected {
            self.fencing.on_connected(now);
        }
        self.cx.env.needs_resync_order_check = true;

        // A promoting device is fenced before any user or listener learns of the change.
        tracing::info!("block drbd{minor}:{}", format_state_change(old, new));
        self.auto_promotion.on_state_change(&mut self.cx, number, old, new);
        self.update_device(number)?;
        self.report_changes()?;
        if is_degraded_primary(new) && !is_degraded_primary(old) {
            self.spawn_handler("pri-on-incon-degr", minor);
        }

        self.cx.checksums(number)?.follow_pairing();
        if (new.connection, new.peer_disk) != (old.connection, old.peer_disk) {
            self.review_integrity(number);
        }
        self.cx.track_roles();
        if new.role != old.role {
            self.cx.update_io_gates();
        }

        if new.connection == ConnectionState::SyncSource {
            self.fencing.expect_unfencing(self.cx.resource);
        }
        self.unfence_peer(minor);

        let volume = self.cx.volume(number)?.volume;
        let begins_to_detach = new.disk == DiskState::Failed && old.disk != new.disk;
        if begins_to_detach && volume.disk.as_ref().is_some_and(|disk| disk.has_timed_out()) {
            volume.abandon_hung_disk();
        }

        if is_connected {
            self.cx.resource.waiters.reply_success(AwaitedResult::Connected);
        }
        let due = self.connection.poll_dual_primary_grant(&mut self.cx);
        self.cx.env.wake_at(due);

        Ok(())
    }

    /// Publishes the device's current geometry and features to its users.
    pub(super) fn update_device(&mut self, number: u16) -> Checked {
        self.cx
            .volume(number)?
            .update_device(|geometry, features| self.auto_promotion.update_device(number, geometry, features))
    }

    /// Handles resync, verify and disk events.
    fn on_data_event(&mut self, number: u16, minor: u32, event: &VolumeEvent) -> Checked {
        let now = self.cx.env.now;
        let volume = self.cx.volume(number)?.volume;

        match event {
            VolumeEvent::ResyncStarted { blocks } => {
                volume.speed_meter = Some(SyncSpeedMeter::new(now, *blocks));
                tracing::info!(
                    "block drbd{minor}: Began resync (will sync {} KB [{blocks} bits set]).",
                    blocks * 4
                );

                if blocks * 4096 >= volume.device.geometry().size_bytes {
                    self.cx.with_state_machine(|m, cx| m.record_full_sync(cx, number));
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
                self.report_io_error(number)?;
            }
            VolumeEvent::DiskFailed => {
                tracing::error!("block drbd{minor}: Local IO failed: detaching the disk");
                self.cx.env.report_event(ReplicaEvent::DiskFailed { minor });
                self.report_io_error(number)?;
            }
            VolumeEvent::Detached => self.on_detached(number)?,
            _ => {}
        }

        Ok(())
    }
}

fn is_degraded_primary(state: &ReplicaState) -> bool {
    state.role == Role::Primary && state.disk < DiskState::UpToDate && state.peer_disk < DiskState::UpToDate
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

    let suspended = |state: &ReplicaState| u8::from(is_suspended(state)).to_string();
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
