//! The guard: a process that stops the resources that no fence covers when this node's lease is not renewed. It is separate from the
//! daemon, so it also acts if the daemon hangs or is killed. [`ha_services::manager::GuardPlan`] says what it stops and when.
//!
//! This module is the daemon's side. The two sides share only files, so the next daemon takes over a running guard.

mod files;
pub mod process;

use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::{fs, io};

use base::{Mono, Root};
use ha_services::manager::GuardPlan;
use ha_services::manager::agent::AgentCall;
use reactor::clock;
use runtime::service::lock::LockError;
use runtime::{service, state, task};

use self::files::{GuardFiles, Lease};

/// Why the guard is not watching.
#[derive(Debug, thiserror::Error)]
enum GuardError {
    #[error(transparent)]
    Plan(#[from] state::StateError),
    #[error(transparent)]
    Lock(#[from] LockError),
    #[error("{0}: {1}")]
    Io(&'static str, io::Error),
}

/// Keeps the guard running and informed.
pub(crate) struct Guard {
    root: Root,
    files: GuardFiles,
    /// The current plan, and whether the guard has it.
    plan: Option<(GuardPlan, bool)>,
    /// The end of the last lease, or `None` before the first one. A predecessor's guard keeps its own deadline until then.
    lease_expiry: Option<Mono>,
    child: Option<Child>,
    error: Option<String>,
}

impl Guard {
    pub fn new(root: &Root) -> Guard {
        Guard {
            root: root.clone(),
            files: GuardFiles::of(root),
            plan: None,
            lease_expiry: None,
            child: None,
            error: None,
        }
    }

    /// Replaces the plan. It takes effect before this returns.
    pub fn set_plan(&mut self, plan: GuardPlan, lease_expiry: Mono) {
        if self.plan.as_ref().is_none_or(|(current, _)| *current != plan) {
            self.plan = Some((plan, false));
            self.renew(lease_expiry);
        }
    }

    /// Passes on the group's lease, and starts the guard if it is needed and not running.
    pub fn renew(&mut self, lease_expiry: Mono) {
        let now = clock::now();
        let has_lease = now < lease_expiry;

        // An eviction ends a lease early.
        self.lease_expiry =
            if has_lease { Some(lease_expiry) } else { self.lease_expiry.map(|end| end.min(now)) };

        let error = self.publish().err().map(|error| error.to_string());
        if let Some(error) = error.as_ref().filter(|_| self.error != error) {
            tracing::error!(%error, "cannot arm the guard; resources that no fence covers will not start on this node");
        }

        self.error = error;
    }

    fn publish(&mut self) -> Result<(), GuardError> {
        let Some((plan, is_written)) = &mut self.plan else { return Ok(()) };
        let is_needed = !plan.sequences.is_empty();

        if !*is_written && (is_needed || self.files.plan.exists()) {
            state::write(&self.files.plan, plan, 0o600)?;
        }
        *is_written = true;

        self.child.take_if(|child| !matches!(child.try_wait(), Ok(None)));
        let Some(expiry) = self.lease_expiry.filter(|_| is_needed) else { return Ok(()) };

        let lease = Lease { expiry, daemon: std::process::id() };
        self.files.write_lease(lease).map_err(|error| GuardError::Io("cannot write its lease", error))?;

        // A guard exits once it has acted, and the next one would only repeat its work.
        let is_due = expiry + std::time::Duration::from_millis(plan.tolerance_ms) <= clock::now();
        if self.child.is_some() || is_due {
            return Ok(());
        }

        match service::lock::acquire(&self.files.lock) {
            Err(LockError::Busy { .. }) => return Ok(()),
            unlocked => drop(unlocked?),
        }

        let mut command = Command::new("/proc/self/exe");
        command.arg0("plinth").arg(process::COMMAND).arg(self.root.dir());
        command.process_group(0).stdin(Stdio::null()).stdout(Stdio::null());

        self.child =
            Some(command.spawn().map_err(|error| GuardError::Io("cannot start its process", error))?);
        Ok(())
    }

    /// The reason why the resource of `call` must not start, if it needs the guard and there is none.
    pub fn refusal(&self, call: &AgentCall) -> Option<String> {
        let error = self.error.as_ref()?;
        let mut calls = self.plan.iter().flat_map(|(plan, _)| &plan.sequences).flat_map(|all| &all.calls);

        calls
            .any(|stop| stop.resource == call.resource)
            .then(|| format!("no fence covers this resource, and its guard cannot be armed: {error}"))
    }

    /// Whether the guard has stopped resources since the last call.
    pub fn take_has_acted(&self) -> bool {
        fs::remove_file(&self.files.acted).is_ok()
    }

    /// Ends the guard, because the node has left the group. If the node had no lease then, the others may not know that it left
    /// voluntarily, so a guard that has resources to stop stays.
    pub fn release(&mut self, had_lease: bool) {
        let plan = self.plan.take();
        if !had_lease && plan.is_some_and(|(plan, _)| !plan.sequences.is_empty()) {
            return;
        }

        if let Err(error) = state::remove_if_exists(&self.files.lease) {
            tracing::error!(%error, "cannot disarm the guard; it will stop the resources that no fence covers");
        }
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        if let Some(mut child) = self.child.take()
            && let Err(error) = task::detach("services-guard", move || drop(child.wait()))
        {
            tracing::warn!(%error, "cannot wait for the guard's process");
        }
    }
}
