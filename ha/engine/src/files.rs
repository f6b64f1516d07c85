//! cluster.conf while the node runs: names are looked up and files written on a thread of their own, one after the other.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use base::NodeId;
use ha_node::{Addresses, ConfigurationJob, ConfigurationRecord, Work};
use rustix::fs::{FlockOperation, flock};
use state::write_durably;

use super::document::Document;
use super::places::Places;

/// What is kept beside cluster.conf, below the root.
pub(super) const RECORD: &str = "/var/lib/plinth/cluster/configuration";
/// cluster.conf has the passwords of fence devices in it, and so has a text that is prepared.
const MODE: u32 = 0o640;
/// Jobs that wait for a slow disk or name server.
const WAITING_MAX: usize = 64;

/// Where the files are.
#[derive(Clone, Debug)]
pub(super) struct Files {
    pub conf: PathBuf,
    pub record: PathBuf,
    /// Whose they are.
    pub me: NodeId,
}

impl Files {
    /// What was kept. A file that cannot be understood is an error: it may hold what the others go by.
    pub fn read_record(path: &Path) -> io::Result<ConfigurationRecord> {
        let Document(record) = state::read(path)?.unwrap_or_default();
        Ok(record)
    }

    fn keep(&self, record: &ConfigurationRecord) -> Result<(), String> {
        state::write_reserved(&self.record, &Document(record.clone()), MODE).map_err(|e| e.to_string())
    }

    /// Puts the text in place of cluster.conf. What was there stays as `cluster.conf.old`, also what `ccs_tool` changed in it
    /// and nobody gave to the cluster.
    fn install(&self, text: &str) -> io::Result<()> {
        let dir = File::open(self.conf.parent().unwrap_or(Path::new("/")))?;
        flock(&dir, FlockOperation::LockExclusive)?;
        let before = match std::fs::read(&self.conf) {
            Ok(before) if before == text.as_bytes() => return Ok(()),
            Ok(before) => before,
            Err(e) if e.kind() == io::ErrorKind::NotFound => Vec::new(),
            Err(e) => return Err(e),
        };
        if !before.is_empty() {
            let mut old = self.conf.clone().into_os_string();
            old.push(".old");
            write_durably(Path::new(&old), &before, MODE)?;
        }
        write_durably(&self.conf, text.as_bytes(), MODE)?;
        super::agents::look_over(text);
        Ok(())
    }

    fn work(&self, work: Work) -> Result<Addresses, String> {
        match work {
            Work::Prepare { conf, record, is_new } => {
                let places = Places::find(&conf, Some(self.me));
                // What others go by already counts, and its names are looked up again.
                if let Some(problem) = places.problems.first().filter(|_| is_new) {
                    return Err(problem.to_string());
                }
                record.map_or(Ok(()), |record| self.keep(&record))?;
                Ok(places.addresses)
            }
            Work::Install { text, record } => {
                self.install(&text).map_err(|e| format!("{}: {e}", self.conf.display()))?;
                self.keep(&record).map(|()| Addresses::new())
            }
            Work::Keep(record) => self.keep(&record).map(|()| Addresses::new()),
        }
    }

    /// Starts the thread; `done` is called at the end of each job.
    pub fn start(
        self,
        done: impl Fn(u64, Result<Addresses, String>) + Send + 'static,
    ) -> io::Result<SyncSender<ConfigurationJob>> {
        let (give, jobs): (_, Receiver<ConfigurationJob>) = sync_channel(WAITING_MAX);
        let body = move || jobs.into_iter().for_each(|job| done(job.number, self.work(job.work)));
        std::thread::Builder::new().name("cluster-conf".into()).spawn(body)?;
        Ok(give)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_before_stays_and_the_record_is_there_again() {
        let dir = tempfile::tempdir().unwrap();
        let (conf, record) = (dir.path().join("cluster.conf"), dir.path().join("record"));
        let files = Files { conf, record, me: NodeId(1) };
        let record = || Files::read_record(&files.record);
        assert_eq!(record().unwrap(), ConfigurationRecord::default());
        std::fs::write(&files.conf, "one").unwrap();
        let kept = ConfigurationRecord { settled: base::Epoch(7), prepared: None };
        let install = |text: &str| files.work(Work::Install { text: text.into(), record: kept.clone() });
        let read = |name: &str| std::fs::read_to_string(dir.path().join(name)).unwrap();
        for (text, old) in [("two", "one"), ("two", "one"), ("three", "two")] {
            assert_eq!(install(text), Ok(Addresses::new()));
            assert_eq!((read("cluster.conf").as_str(), read("cluster.conf.old").as_str()), (text, old));
        }
        assert_eq!(record().unwrap(), kept);
        std::fs::write(&files.record, "{").unwrap();
        assert!(record().is_err());
        // As the release before wrote it.
        std::fs::write(&files.record, r#"{"settled":7,"prepared":null}"#).unwrap();
        assert_eq!(record().unwrap(), kept);
    }
}
