//! Administration of the checksums of pools on one host.
use std::time::Duration;

use base::shell_command;
use pool_api::operations::{COMMAND_TIMEOUT, PoolKind};
use pool_catalog::api::typed;
use pool_catalog::{ErrorKind, PoolResult};
use scrub::IntegrityAction;

use crate::integrity::files;
use crate::manager::PoolManager;

impl PoolManager {
    /// Fails if discarding the checksums of a single-machine pool would turn known damage into good data.
    pub(crate) fn check_undamaged(&self, name: &str) -> PoolResult {
        let is_served = self.worker(name).is_some_and(|worker| {
            worker.config().definition.kind == PoolKind::Local
                && worker.wait_until_online(Duration::ZERO).is_ok()
        });

        // A pool whose disk has died must remain removable.
        let status =
            is_served.then(|| self.send(name, typed::Integrity(IntegrityAction::Status)).ok()).flatten();
        let files = files(&*self.host()?, name);
        let is_enabled = files.settings().ok().flatten().is_none_or(|settings| settings.enabled);
        if status.is_none()
            && is_enabled
            && files.records_damage().map_err(|e| ErrorKind::Storage.error(e))?
        {
            return Err(ErrorKind::Refused.error(format!(
                "pool {name} is offline and has corrupt blocks, which would count as good data on another host; to allow that, run `{}` first", shell_command!("plinth pool integrity disable {}", name))));
        }

        if status.is_some_and(|status| {
            !status.damaged.is_empty() && status.local.is_none_or(|disk| !disk.is_on_disk)
        }) {
            return Err(ErrorKind::Refused.error(format!(
                "pool {name} has corrupt blocks, which would count as good data on another host; see `{}`",
                shell_command!("plinth pool integrity status {}", name)
            )));
        }

        Ok(())
    }

    /// Changes the settings of a single-machine pool, and reopens it if necessary. This works even if damage keeps the pool offline.
    pub(crate) fn set_checksums(
        &self,
        name: &str,
        enabled: bool,
        scrub_every_seconds: Option<u64>,
    ) -> PoolResult<bool> {
        let worker = self.worker(name).filter(|worker| worker.config().definition.kind == PoolKind::Local);
        let worker = worker.ok_or_else(|| pool_api::unknown_pool(name))?;
        let files = files(&*self.host()?, name);
        let old = files
            .settings()
            .inspect_err(|error| tracing::warn!(%error, "replacing unreadable checksum settings"));
        let settings =
            old.ok().flatten().unwrap_or_default().changed(enabled, scrub_every_seconds, scrub::unix_time());

        files.save_settings(&settings).map_err(|e| ErrorKind::Storage.error(e))?;
        if enabled
            && worker.wait_until_online(Duration::ZERO).is_ok_and(|details| details.integrity.is_some())
        {
            return Ok(false);
        }

        self.stop_worker(name, COMMAND_TIMEOUT)?;
        let online = self.start_worker(worker.config())?.wait_until_online(COMMAND_TIMEOUT);
        let state = if enabled { "on" } else { "off" };
        online
            .map(|_| true)
            .map_err(|error| error.kind.error(format!("checksums are now {state}, but {error}")))
    }
}
