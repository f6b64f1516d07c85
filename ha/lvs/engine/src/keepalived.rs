//! The files that `keepalived` processes have loaded, and the report of a stock keepalived.
//!
//! A process's file is part of the configuration until the process stops or dies. The list of processes is stored under /run, so a
//! restarted daemon loads the same files. The list changes only while the lock of the watched files is held.

use std::sync::Arc;

use base::{Root, lock, shell_command};
use lvs_core::model::desired::KeepalivedOptions;
use runtime::state::{self, StateError, Stored};
use serde::{Deserialize, Serialize};

use crate::Engine;
use crate::api::{DirectorStatus, KeepalivedStart, KeepalivedStartReply, NamespaceId};
use crate::config_files::{self, ConfigSource, FILES_MAX, WatchedFiles};
use crate::error::{ConfigError, LoadError, StartKeepalivedError};
use crate::processes::{self, ProcessStat};
use crate::runtime::TOPIC_KEEPALIVED;
use crate::state_files::{KEEPALIVED_PATH, STATE_FILE_MODE};

/// A `keepalived` process and its file.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct KeepalivedProcess {
    pid: i32,
    start_ticks: u64,
    file: String,
    options: KeepalivedOptions,
}

impl KeepalivedProcess {
    fn has_exited(&self) -> bool {
        processes::has_exited(self.pid, self.start_ticks)
    }

    fn source(&self) -> ConfigSource {
        ConfigSource { path: self.file.clone(), keepalived: Some(self.options.clone()) }
    }
}

/// The `keepalived` processes whose files the director has loaded.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct KeepalivedProcesses {
    processes: Vec<KeepalivedProcess>,
}

impl Stored for KeepalivedProcesses {
    const VERSION: u32 = 1;
}

impl KeepalivedProcesses {
    /// Reads the previous daemon's list, without the processes that have exited since.
    pub fn read(root: &Root) -> Result<KeepalivedProcesses, StateError> {
        let mut list: KeepalivedProcesses = state::read(&root.join(KEEPALIVED_PATH))?.unwrap_or_default();
        list.processes.retain(|process| !process.has_exited());
        Ok(list)
    }

    fn write(&self, root: &Root) -> Result<(), StateError> {
        state::write(&root.join(KEEPALIVED_PATH), self, STATE_FILE_MODE)
    }
}

impl Engine {
    /// Lists all of the director's files: those in its directory, then those of the `keepalived` processes.
    pub(crate) fn sources(&self) -> Result<Vec<ConfigSource>, ConfigError> {
        let mut sources: Vec<_> =
            config_files::listed(&self.root)?.into_iter().map(ConfigSource::linked).collect();
        sources.extend(lock(&self.keepalived).processes.iter().map(KeepalivedProcess::source));
        Ok(sources)
    }

    /// Returns an error if a `keepalived` process has loaded this file.
    pub(crate) fn check_not_loaded_by_keepalived(&self, path: &str) -> Result<(), ConfigError> {
        match lock(&self.keepalived).processes.iter().find(|process| process.file == path) {
            Some(process) => Err(ConfigError::LoadedByKeepalived { path: path.into(), pid: process.pid }),
            None => Ok(()),
        }
    }

    /// Loads the file of the process `pid`. On error, the file is not left in the configuration.
    pub(crate) fn start_keepalived(
        self: &Arc<Self>,
        pid: i32,
        start: KeepalivedStart,
    ) -> Result<KeepalivedStartReply, StartKeepalivedError> {
        if start.namespace != NamespaceId::current().map_err(ConfigError::from)? {
            return Ok(KeepalivedStartReply::OtherNamespace);
        }

        let start_ticks = ProcessStat::read(pid).map_err(StartKeepalivedError::UnknownProcess)?.start_ticks;
        let process = KeepalivedProcess { pid, start_ticks, file: start.file, options: start.options };
        let mut watched = lock(&self.watched);
        self.unload_exited_keepalived(&mut watched);
        self.check_not_loaded_by_keepalived(&process.file)?;
        config_files::check_not_linked(&self.root, &process.file)?;

        let mut sources = self.sources()?;
        sources.push(process.source());
        config_files::read(&sources, &mut WatchedFiles::default())?;

        let mut list = lock(&self.keepalived).clone();
        if list.processes.len() >= FILES_MAX {
            return Err(StartKeepalivedError::TooManyProcesses { max: FILES_MAX });
        }

        list.processes.push(process);
        list.write(&self.root)?;
        *lock(&self.keepalived) = list;
        lock(&self.runtime).set_error(TOPIC_KEEPALIVED, None);

        if let Err(error) = self.load(&mut watched) {
            self.unload_keepalived_or_log(pid, &mut watched);
            return Err(error.into());
        }

        Ok(KeepalivedStartReply::Loaded)
    }

    /// Unloads the file of the process `pid`, and waits until its addresses have been released.
    pub(crate) fn stop_keepalived(self: &Arc<Self>, pid: i32) -> Result<(), LoadError> {
        self.unload_keepalived(pid, &mut lock(&self.watched))
    }

    /// Unloads the files of the processes that were killed.
    pub(crate) fn unload_exited_keepalived(self: &Arc<Self>, watched: &mut WatchedFiles) {
        let processes = lock(&self.keepalived).processes.clone();
        for KeepalivedProcess { pid, file, .. } in processes.into_iter().filter(KeepalivedProcess::has_exited)
        {
            tracing::warn!(pid, %file, "lvs: keepalived has exited; unloading its file");
            self.unload_keepalived_or_log(pid, watched);
        }
    }

    fn unload_keepalived_or_log(self: &Arc<Self>, pid: i32, watched: &mut WatchedFiles) {
        if let Err(error) = self.unload_keepalived(pid, watched) {
            tracing::error!(pid, %error, "lvs: cannot unload keepalived's file");
        }
    }

    /// Does not depend on reading any file, because an error in another file must not prevent a failover.
    fn unload_keepalived(self: &Arc<Self>, pid: i32, watched: &mut WatchedFiles) -> Result<(), LoadError> {
        let mut list = lock(&self.keepalived).clone();
        let Some(at) = list.processes.iter().position(|process| process.pid == pid) else { return Ok(()) };
        let file = list.processes.remove(at).file;
        watched.forget(&file);

        let unloaded = self.with_runtime(|runtime| runtime.unload(&file));
        if let Err(error) = list.write(&self.root) {
            // The stale entry has no effect, because the next daemon skips processes that have exited.
            tracing::warn!(%error, "lvs: cannot update the list of keepalived processes");
        }

        *lock(&self.keepalived) = list;

        // The last reload may have failed only because of this file.
        if lock(&self.runtime).has_file_error()
            && let Err(error) = self.load(watched)
        {
            tracing::error!(%error, "lvs: cannot reload the configuration");
        }
        unloaded
    }
}

/// Adds a stock keepalived in this network namespace to the status. It is a problem only if the director is in use, because a host
/// may use Plinth for storage alone.
pub fn report_stock_keepalived(status: &mut DirectorStatus) {
    let Some((pid, program)) = processes::find_stock_keepalived() else { return };
    let running = format!("a stock keepalived is running ({}, pid {pid})", program.display());
    let stop = format!(
        "run `systemctl disable --now keepalived`, or `{}` if systemd did not start it",
        shell_command!("kill {}", pid)
    );

    if status.loaded.files.is_empty() && status.services.is_empty() {
        status.warnings.push(format!("{running}; before you use Plinth's load balancer or VRRP, {stop}"));
    } else {
        status
            .problems
            .insert(0, format!("{running}, and may claim the same addresses and services; {stop}"));
    }
}
