//! Runs a resource's handlers, and continues the operations that depend on them.

use std::time::Duration;

use base::invariant::Checked;
use replicator_core::peer::sync_decision::SyncDecision;
use replicator_formats::wire::{ConnectionState, DiskState};
use runtime::task;

use super::Router;
use crate::disk::DiskPolicy;
use crate::engine::{EngineRef, ReplicationEngine};
use crate::handlers::{HandlerRunner, handlers_for_decision};

/// Retry delay for a handler that must eventually succeed.
const HANDLER_RETRY_DELAY: Duration = Duration::from_secs(10);

/// Runs handlers one after the other. They notify an administrator, so they all run even if the device is deleted meanwhile.
fn run_in_order(
    engine: EngineRef,
    runner: &HandlerRunner,
    minor: u32,
    subject: Option<(String, u16)>,
    mut names: Vec<&'static str>,
) {
    if names.is_empty() {
        return;
    }

    let name = names.remove(0);
    let run_rest = move |engine: &mut ReplicationEngine| {
        engine.env.refresh_now();
        let subject = engine.find_minor(minor).ok().and_then(|(router, _)| router.handler_subject(minor));
        run_in_order(engine.me.clone(), &engine.env.shared.handlers, minor, subject, names);
    };
    runner.run(name, minor, subject, move |_| engine.post_unbounded(run_rest));
}

impl Router<'_> {
    fn handler_subject(&self, minor: u32) -> Option<(String, u16)> {
        self.cx.resource.number_of_minor(minor).map(|number| (self.cx.resource.name.clone(), number))
    }

    /// Runs a handler, and calls `then` with its exit code on the reactor thread, unless the resource has been deleted by then.
    fn run_handler(
        &self,
        name: &'static str,
        minor: u32,
        then: impl FnOnce(&mut Router<'_>, Option<i32>) + Send + 'static,
    ) {
        let me = self.me.clone();
        let resume = move |code| me.resume(move |router| then(router, code));

        self.cx.env.shared.handlers.run(name, minor, self.handler_subject(minor), resume);
    }

    /// Runs a handler and ignores its result.
    pub(super) fn spawn_handler(&self, name: &'static str, minor: u32) {
        self.run_handler(name, minor, |_, _| ());
    }

    /// Runs the handlers for the decision that a handshake reached, unless the connection has been removed since.
    pub(super) fn run_handshake_handlers(&self, minor: u32, decision: &SyncDecision) {
        if let Some(net) = &self.cx.resource.net {
            let names = handlers_for_decision(decision, &net.options);
            run_in_order(
                self.me.engine.clone(),
                &self.cx.env.shared.handlers,
                minor,
                self.handler_subject(minor),
                names,
            );
        }
    }

    /// Runs `local-io-error` at most once per attached disk, and only if `on-io-error` requests it, because the handler often
    /// halts the host.
    pub(super) fn report_io_error(&mut self, number: u16) -> Checked {
        let volume = self.cx.volume(number)?.volume;
        let minor = volume.minor;

        if DiskPolicy::of(&volume.options).runs_error_handler
            && volume.disk.as_mut().is_some_and(|disk| disk.claim_error_handler())
        {
            self.spawn_handler("local-io-error", minor);
        }

        Ok(())
    }

    /// Fences the peer after a primary has lost its connection. I/O resumes once it is safe to continue alone.
    pub(super) fn fence_peer(&mut self, number: u16, minor: u32) {
        let guarded = self.cx.resource.is_guarded();
        // All volumes lose the peer together, and the handler runs once for the resource.
        if !guarded && self.fencing.is_running() {
            return;
        }

        self.outdate_peer(minor, move |router, is_fenced| {
            let state = router.cx.resource.state(number);
            // A peer that has reconnected in the meantime needs no fencing.
            if !is_fenced && !guarded && state.connection < ConnectionState::Connected {
                let consequence = if state.suspended_fencing {
                    "I/O stays suspended until the peer reconnects or you run `drbdadm resume-io`"
                } else {
                    "the peer may become primary with its current data"
                };
                tracing::error!(minor, consequence, "the fence-peer handler did not fence the peer");
            }
        });
    }

    /// Runs `fence-peer`, and calls `then` with whether the peer is fenced.
    pub(super) fn outdate_peer(
        &mut self,
        minor: u32,
        then: impl FnOnce(&mut Router<'_>, bool) + Send + 'static,
    ) {
        let Some(attempt) = self.fencing.begin(&self.cx) else { return then(self, false) };

        self.run_handler("fence-peer", minor, move |router, code| {
            let is_fenced = router.fencing.finish(&mut router.cx, attempt, code);
            // If the peer reconnected while the handler ran, unfence it now, because nothing else would.
            router.unfence_peer(minor);
            then(router, is_fenced);
        });
    }

    /// Runs `unfence-peer` once a fenced peer is up to date again, so that it can be promoted.
    pub(super) fn unfence_peer(&mut self, minor: u32) {
        if !self.fencing.begin_unfencing(self.cx.resource) {
            return;
        }

        // The failure is logged on the handler's thread, because it matters even if the resource has been deleted.
        let me = self.me.clone();
        self.cx.env.shared.handlers.run("unfence-peer", minor, self.handler_subject(minor), move |code| {
            if code == Some(0) {
                return;
            }
            me.resume(|router| router.fencing.on_unfencing_failed());
            tracing::error!(
                minor, exit_code = ?code, retry_in = ?HANDLER_RETRY_DELAY,
                "the unfence-peer handler failed; the peer cannot be promoted until it succeeds"
            );

            let retry = move || {
                std::thread::sleep(HANDLER_RETRY_DELAY);
                me.resume(move |router| router.unfence_peer(minor));
            };
            if let Err(e) = task::detach("unfence-peer", retry) {
                tracing::error!(minor, error = %e, "cannot schedule the retry of unfence-peer");
            }
        });
    }

    /// Runs the `before-resync-source` or `before-resync-target` handler, which may snapshot the data that will be overwritten. The
    /// resync starts when the handler has succeeded.
    pub(in crate::engine) fn before_resync(&mut self, number: u16) -> Checked {
        let (parts, cx) = self.cx.parts(number)?;
        if parts.divergence.delays_resync() {
            return Ok(());
        }

        let minor = cx.volume.minor;
        let is_source = cx.state()?.disk == DiskState::UpToDate;
        let name = if is_source { "before-resync-source" } else { "before-resync-target" };
        self.run_handler(name, minor, move |router, code| {
            // As in DRBD, exit code 3 on the source means that the tools do not know this handler.
            if code == Some(0) || is_source && code == Some(3) {
                return router.cx.with_state_machine(|m, cx| m.allow_resync_start(cx, number));
            }

            let exit_code = code.map_or("nothing".to_owned(), |code| code.to_string());
            let reason = format!("{name} handler returned {exit_code}, dropping connection.");
            router.connection.close_link(&mut router.cx, reason, true);
        });

        Ok(())
    }
}
