//! Handles cluster.conf changes at run time. A dedicated thread resolves names and writes files, one job at a time.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use base::{NodeId, Root};
use ha_api::local::node_addresses::{AddressProblem, NodeAddresses};
use ha_cluster::node::{Addresses, ConfJobKind, ConfigurationJob, ConfigurationRecord};
use runtime::state::{self, write_durably};
use runtime::task;
use rustix::fs::{FlockOperation, flock};

use super::ProposalCheck;
use super::versioned_file::VersionedFile;

/// The path, below the root, of the [`ConfigurationRecord`] that accompanies cluster.conf.
pub(super) const RECORD_PATH: &str = "/var/lib/plinth/cluster/configuration";
/// The file mode. Both cluster.conf and the prepared configuration in the record contain fence device passwords.
const FILE_MODE: u32 = 0o640;
/// The maximum number of jobs that can queue behind a slow disk or name server.
const QUEUED_JOBS_MAX: usize = 64;

/// Why a configuration job failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum ConfJobError {
    #[error(transparent)]
    Address(AddressProblem),
    #[error(transparent)]
    Objection(Box<dyn std::error::Error + Send + Sync>),
    #[error(transparent)]
    Record(#[from] state::StateError),
    #[error("cannot install {}: {error}", path.display())]
    Install { path: PathBuf, error: io::Error },
}

/// The paths of cluster.conf and its record.
#[derive(Clone, Debug)]
pub(super) struct ConfFiles {
    pub root: Root,
    pub conf: PathBuf,
    pub record: PathBuf,
    pub me: NodeId,
}

impl ConfFiles {
    /// Reads the persisted record. An unparsable file is an error, because it may hold the configuration that the other nodes
    /// use.
    pub fn read_record(path: &Path) -> io::Result<ConfigurationRecord> {
        let VersionedFile(record) = state::read(path)?.unwrap_or_default();
        Ok(record)
    }

    fn persist(&self, record: &ConfigurationRecord) -> Result<(), ConfJobError> {
        Ok(state::write_reserved(&self.record, &VersionedFile(record.clone()), FILE_MODE)?)
    }

    /// Replaces cluster.conf with `text`. The previous file is saved as `cluster.conf.old`, including any `ccs_tool` edits that
    /// were never applied to the cluster.
    fn install(&self, text: &str) -> io::Result<()> {
        let dir = File::open(self.conf.parent().unwrap_or(Path::new("/")))?;
        flock(&dir, FlockOperation::LockExclusive)?;

        let previous = match std::fs::read(&self.conf) {
            Ok(previous) if previous == text.as_bytes() => return Ok(()),
            Ok(previous) => previous,
            Err(e) if e.kind() == io::ErrorKind::NotFound => Vec::new(),
            Err(e) => return Err(e),
        };

        if !previous.is_empty() {
            let mut backup_path = self.conf.clone().into_os_string();
            backup_path.push(".old");
            write_durably(Path::new(&backup_path), &previous, FILE_MODE)?;
        }

        write_durably(&self.conf, text.as_bytes(), FILE_MODE)?;
        super::fence_agents::log_unusable_devices(text);
        Ok(())
    }

    fn run_job(&self, kind: ConfJobKind) -> Result<Addresses, ConfJobError> {
        match kind {
            ConfJobKind::Prepare { conf, record, is_new } => {
                let resolved = NodeAddresses::find(&conf, Some(self.me));

                // A configuration that other nodes already use is accepted despite address problems, and its names are resolved
                // again later.
                if let Some(problem) = resolved.problems.first().filter(|_| is_new) {
                    return Err(ConfJobError::Address(problem.clone()));
                }

                record.map_or(Ok(()), |record| self.persist(&record))?;
                Ok(resolved.addresses)
            }
            ConfJobKind::Install { text, record } => {
                self.install(&text)
                    .map_err(|error| ConfJobError::Install { path: self.conf.clone(), error })?;

                super::corosync_conf::refresh(&self.root, &text);
                self.persist(&record).map(|()| Addresses::new())
            }
            ConfJobKind::PersistRecord(record) => self.persist(&record).map(|()| Addresses::new()),
        }
    }

    /// Starts the thread, which calls `on_done` after each job.
    pub fn start(
        self,
        check: ProposalCheck,
        on_done: impl Fn(u64, Result<Addresses, ConfJobError>) + Send + 'static,
    ) -> io::Result<SyncSender<ConfigurationJob>> {
        let (sender, jobs): (_, Receiver<ConfigurationJob>) = sync_channel(QUEUED_JOBS_MAX);
        let run = move |kind| {
            // A node must accept a configuration that others already use.
            if let ConfJobKind::Prepare { conf, is_new: true, .. } = &kind {
                check(conf, self.me).map_err(ConfJobError::Objection)?;
            }

            self.run_job(kind)
        };

        let body = move || jobs.into_iter().for_each(|job| on_done(job.number, run(job.kind)));
        task::detach("cluster-conf", body)?;
        Ok(sender)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn previous_config_is_backed_up_and_record_is_persisted() {
        let dir = tempfile::tempdir().unwrap();
        let conf = dir.path().join("cluster.conf");
        let record = dir.path().join("record");
        let files = ConfFiles { root: Root::new(dir.path()), conf, record, me: NodeId(1) };
        let record = || ConfFiles::read_record(&files.record);

        assert_eq!(record().unwrap(), ConfigurationRecord::default());
        std::fs::write(&files.conf, "one").unwrap();

        let persisted = ConfigurationRecord { last_used_epoch: base::Epoch(7), prepared: None };
        let install =
            |text: &str| files.run_job(ConfJobKind::Install { text: text.into(), record: persisted.clone() });
        let read = |name: &str| std::fs::read_to_string(dir.path().join(name)).unwrap();

        for (text, old) in [("two", "one"), ("two", "one"), ("three", "two")] {
            assert_eq!(install(text).unwrap(), Addresses::new());
            assert_eq!((read("cluster.conf").as_str(), read("cluster.conf.old").as_str()), (text, old));
        }

        assert_eq!(record().unwrap(), persisted);
        std::fs::write(&files.record, "{").unwrap();
        assert!(record().is_err());

        // The format of the previous release.
        std::fs::write(&files.record, r#"{"settled":7,"prepared":null}"#).unwrap();
        assert_eq!(record().unwrap(), persisted);
    }
}
