//! Runs the drbd.conf handlers: external programs that react to events. Each runs on its own thread, and operations that depend
//! on it continue when it exits.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use base::shell_command;
use replicator_conf::options::Fencing;
use replicator_wire::{ConnectionState, DiskState};

use crate::cluster::ReplicaEvent;
use crate::disk_watch::DiskPolicy;
use crate::divergence::StoreCreation;
use crate::engine::ReplicationEngine;
use crate::event_log::unix_us;
use crate::resource::EngineResource;
use crate::show;

/// Retry delay for a handler that must eventually succeed.
const HANDLER_RETRY_DELAY: Duration = Duration::from_secs(10);

/// What the exit code of `fence-peer` means, by DRBD's rules.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FencePeerResult {
    PeerIsInconsistent,
    PeerIsOutdated,
    /// The peer is unreachable, and this node does not know whether it has newer data.
    Unknown,
    PeerIsPrimary,
    Failed,
}

impl FencePeerResult {
    /// `disks` are the states of this node's disks.
    fn of(code: Option<i32>, disks: &[DiskState]) -> FencePeerResult {
        let is_current = disks.contains(&DiskState::UpToDate) && !disks.contains(&DiskState::Consistent);
        match code {
            Some(3) => FencePeerResult::PeerIsInconsistent,
            Some(4 | 7) => FencePeerResult::PeerIsOutdated,
            Some(5) if is_current => FencePeerResult::PeerIsOutdated,
            Some(5) => FencePeerResult::Unknown,
            Some(6) => FencePeerResult::PeerIsPrimary,
            _ => FencePeerResult::Failed,
        }
    }
}

impl EngineResource {
    fn disk_states(&self) -> Vec<DiskState> {
        self.volumes.keys().filter_map(|&number| Some(self.state_machine.state(number)?.disk)).collect()
    }
}

impl ReplicationEngine {
    /// Runs `local-io-error` at most once per attached disk, and only if `on-io-error` requests it, because the handler often
    /// halts the host.
    pub fn report_io_error(&mut self, key: u32, number: u16) {
        let Some(volume) = self.volume(key, number) else { return };
        let minor = volume.minor;

        if DiskPolicy::of(&volume.options).runs_error_handler
            && volume.disk.as_mut().is_some_and(|disk| !std::mem::replace(&mut disk.has_run_handler, true))
        {
            self.spawn_handler("local-io-error", minor);
        }
    }

    /// If fencing is configured, arranges for `unfence-peer` to run once the peer is up to date. As in DRBD, the handler runs after
    /// each resync from this node.
    pub fn expect_unfencing(&mut self, key: u32) {
        if let Some(resource) = self.resources.get_mut(key as usize) {
            resource.may_have_fenced |=
                resource.volumes.values().any(|v| v.options.fencing != Fencing::DontCare);
        }
    }

    /// Runs a handler, and calls `then` with its exit code on the reactor thread.
    pub fn run_handler(
        &self,
        name: &'static str,
        minor: u32,
        then: impl FnOnce(&mut ReplicationEngine, Option<i32>) + Send + 'static,
    ) {
        let run_handler = Arc::clone(&self.handler_runner);
        let me = self.me.clone();
        let event_log = Arc::clone(&self.event_log);

        // The minor may have been deleted while an earlier handler ran. The handler still runs, but emits no events.
        let subject = self.find_minor(minor).ok().and_then(|(key, number)| {
            self.resources.get(key as usize).map(|r| (r.name.clone(), (number, minor)))
        });
        let then = Mutex::new(Some(then));

        let finish = Arc::new(move |code| {
            let Some(then) = base::lock(&then).take() else { return };
            me.post_unbounded(move |engine: &mut ReplicationEngine| {
                engine.refresh_now();
                then(engine, code);
            });
        });

        let fail = Arc::clone(&finish);
        let body = move || {
            if let Some((resource, volume)) = &subject {
                event_log.append(vec![show::handler_call_event(resource, *volume, name, unix_us())]);
            }

            let code = run_handler(name, minor);
            if let Some((resource, volume)) = &subject {
                event_log.append(vec![show::response(resource, *volume, name, code, unix_us())]);
            }

            match code {
                Some(0) => {}
                Some(code) => {
                    tracing::info!(
                        "block drbd{minor}: helper command: drbdadm {name} minor-{minor} exit code {code}"
                    );
                }
                None => tracing::error!(minor, handler = name, "handler did not exit normally"),
            }

            finish(code);
        };

        if let Err(e) = task::detach(name, body) {
            tracing::error!(minor, handler = name, error = %e, "cannot start the handler");
            fail(None);
        }
    }

    /// Runs a handler and ignores its result.
    pub fn spawn_handler(&self, name: &'static str, minor: u32) {
        self.run_handler(name, minor, |_, _| ());
    }

    /// Fences the peer after a primary has lost its connection. I/O resumes once it is safe to continue alone.
    pub fn fence_peer(&mut self, key: u32, minor: u32) {
        let guarded = self.resources.get(key as usize).is_some_and(EngineResource::is_guarded);

        // All volumes lose the peer together, and the handler runs once for the resource.
        if !guarded && self.resources.get(key as usize).is_some_and(|r| r.fencing_since == Some(r.since)) {
            return;
        }

        self.outdate_peer(key, minor, move |engine, is_fenced| {
            let state = engine.find_minor(minor).ok().and_then(|(key, number)| {
                engine.resources.get(key as usize).and_then(|r| r.state_machine.state(number))
            });

            // A peer that has reconnected in the meantime needs no fencing.
            let is_disconnected = state.is_none_or(|state| state.connection < ConnectionState::Connected);
            if !is_fenced && !guarded && is_disconnected {
                let consequence = if state.is_some_and(|state| state.suspended_fencing) {
                    "I/O stays suspended until the peer reconnects or you run `drbdadm resume-io`"
                } else {
                    "the peer may become primary with its current data"
                };
                tracing::error!(minor, consequence, "the fence-peer handler did not fence the peer");
            }
        });
    }

    /// Runs `fence-peer` and notifies the state machine if it succeeded. For a guarded resource the handler still runs, but the
    /// cluster decides which node continues.
    pub fn outdate_peer(
        &mut self,
        key: u32,
        minor: u32,
        then: impl FnOnce(&mut ReplicationEngine, bool) + Send + 'static,
    ) {
        let guarded = self.resources.get(key as usize).filter(|r| r.is_guarded()).map(|r| r.name.clone());
        let is_unguarded = guarded.is_none();
        let since = self.resources.get(key as usize).map(|r| r.since);

        if let Some(resource) = guarded {
            self.cluster.report_event(ReplicaEvent::PeerLost { resource });
        }

        let Some(resource) = self.resources.get_mut(key as usize) else { return };
        if resource.disk_states().iter().all(|disk| *disk < DiskState::Consistent) {
            // The peer may have the only usable data.
            tracing::warn!("drbd {}: Not fencing peer, I'm not even Consistent myself.", resource.name);
            return then(self, false);
        }

        resource.fencing_since = since;
        self.run_handler("fence-peer", minor, move |engine, code| {
            let Some(resource) = engine.resources.get_mut(key as usize) else { return then(engine, false) };
            resource.fencing_since.take_if(|running| Some(*running) == since);

            let fenced = FencePeerResult::of(code, &resource.disk_states());

            // Ignore the result if the peer has reconnected since the handler started. The peer may have caught up and been lost
            // again, in which case another handler runs.
            let is_authoritative = is_unguarded && Some(resource.since) == since;
            resource.has_fenced |=
                !matches!(fenced, FencePeerResult::PeerIsPrimary | FencePeerResult::Failed);

            match fenced {
                _ if !is_authoritative => {}
                FencePeerResult::PeerIsInconsistent => {
                    engine.with_state_machine(key, replicator_peer::ReplicatedResource::mark_peer_inconsistent);
                }
                FencePeerResult::PeerIsOutdated => {
                    engine.with_state_machine(key, replicator_peer::ReplicatedResource::mark_peer_fenced);
                }
                FencePeerResult::Unknown => tracing::warn!(
                    resource = %resource.name, recovery = %format_args!("`{}`", shell_command!("drbdadm primary --force {}", resource.name)),
                    "the peer is unreachable and may have newer data; if it will not return, force this node to use its own data"
                ),
                FencePeerResult::PeerIsPrimary => {
                    tracing::warn!("drbd {}: Peer is primary, outdating myself.", resource.name);
                    engine.with_state_machine(key, replicator_peer::ReplicatedResource::outdate_self);
                }
                FencePeerResult::Failed => {}
            }

            // If the peer reconnected while the handler ran, unfence it now, because nothing else would.
            engine.unfence_peer(key, minor);
            then(
                engine,
                is_authoritative
                    && matches!(
                        fenced,
                        FencePeerResult::PeerIsInconsistent | FencePeerResult::PeerIsOutdated
                    ),
            );
        });
    }

    /// Runs `unfence-peer` once a fenced peer is up to date again, so that it can be promoted.
    pub fn unfence_peer(&mut self, key: u32, minor: u32) {
        let Some(resource) =
            self.resources.get_mut(key as usize).filter(|r| r.has_fenced || r.may_have_fenced)
        else {
            return;
        };

        let is_in_sync = |volume: &u16| {
            resource
                .state_machine
                .state(*volume)
                .is_some_and(|s| (s.disk, s.peer_disk) == (DiskState::UpToDate, DiskState::UpToDate))
        };
        if !resource.volumes.keys().all(is_in_sync) {
            return;
        }

        resource.has_fenced = false;
        resource.may_have_fenced = false;
        self.run_handler("unfence-peer", minor, move |engine, code| {
            if code == Some(0) {
                return;
            }

            if let Some(resource) = engine.resources.get_mut(key as usize) {
                resource.has_fenced = true;
            }

            tracing::error!(
                minor, exit_code = ?code, retry_in = ?HANDLER_RETRY_DELAY,
                "the unfence-peer handler failed; the peer cannot be promoted until it succeeds"
            );

            let me = engine.me.clone();
            let retry = move || {
                std::thread::sleep(HANDLER_RETRY_DELAY);
                me.post_unbounded(move |engine: &mut ReplicationEngine| {
                    engine.refresh_now();
                    engine.unfence_peer(key, minor);
                });
            };

            if let Err(e) = task::detach("unfence-peer", retry) {
                tracing::error!(minor, error = %e, "cannot schedule the retry of unfence-peer");
            }
        });
    }

    /// Runs the `before-resync-source` or `before-resync-target` handler, which may snapshot the data that will be overwritten. The
    /// resync starts when the handler has succeeded.
    pub fn before_resync(&mut self, key: u32, volume: u16, minor: u32) {
        let creation = self.resources.get_mut(key as usize).and_then(|r| r.volumes.get_mut(&volume));
        if let Some(creation) =
            creation.map(|v| &mut v.store_creation).filter(|creation| **creation != StoreCreation::No)
        {
            *creation = StoreCreation::Awaited;
            return;
        }

        let state = self.resources.get(key as usize).and_then(|r| r.state_machine.state(volume));
        let is_source = state.is_some_and(|s| s.disk == DiskState::UpToDate);
        let name = if is_source { "before-resync-source" } else { "before-resync-target" };
        self.run_handler(name, minor, move |engine, code| {
            // As in DRBD, exit code 3 on the source means that the tools do not know this handler.
            if code == Some(0) || is_source && code == Some(3) {
                return engine.with_state_machine(key, |m, cx| m.allow_resync_start(cx, volume));
            }

            let exit_code = code.map_or("nothing".to_owned(), |code| code.to_string());
            engine.close_peer_link(
                key,
                format!("{name} handler returned {exit_code}, dropping connection."),
                true,
            );
        });
    }
}

#[cfg(test)]
mod tests {
    use DiskState::{Consistent, Diskless, UpToDate};

    use super::*;

    #[test]
    fn unreachable_peer_counts_as_fenced_only_with_up_to_date_data() {
        for (disks, expected) in [
            (&[UpToDate][..], FencePeerResult::PeerIsOutdated),
            (&[UpToDate, Diskless], FencePeerResult::PeerIsOutdated),
            (&[Consistent], FencePeerResult::Unknown),
            (&[UpToDate, Consistent], FencePeerResult::Unknown),
            (&[Diskless], FencePeerResult::Unknown),
        ] {
            assert_eq!(FencePeerResult::of(Some(5), disks), expected, "{disks:?}");
        }
    }
}
