//! Wraps the configuration store so that a change waits only a bounded time for a disk that may hang.
//!
//! Each write has exclusive use of the store, on a separate thread. If a write times out, its change is refused. When the disk
//! responds again, the configuration that is actually in effect is written to the file, and only then does the store become
//! available. Until then, changes are refused immediately.

use std::io;
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, SyncSender, TryRecvError, channel, sync_channel};
use std::time::Duration;

use runtime::task;
use target_config::{ControlState, PendingChange, SavedState};

use super::PersistError;
use super::store::{ConfigStore, StoreOperation, io_failure};

/// How long a change waits for the disk.
pub(super) const CONFIG_WRITE_TIMEOUT: Duration = Duration::from_secs(10);

type StoreWriteResult = (ConfigStore, Result<(), PersistError>);

struct StoreWrite {
    store: ConfigStore,
    write: StoreOperation,
    /// Receives the result, unless the requester has timed out.
    result_tx: SyncSender<StoreWriteResult>,
    /// Supplies the state to write instead, if the requester has timed out.
    replacement_state: Receiver<SavedState>,
    store_return: Sender<ConfigStore>,
}

#[derive(Debug)]
enum StoreSlot {
    Idle(Box<ConfigStore>),
    Writing(Receiver<ConfigStore>),
}

/// The configuration store and the thread that writes it.
#[derive(Debug)]
pub(super) struct ConfigWriter {
    path: PathBuf,
    wait: Duration,
    store_slot: StoreSlot,
    jobs: Sender<StoreWrite>,
    /// The channel for the replacement state of a write that timed out.
    replacement_state: Option<Sender<SavedState>>,
}

impl ConfigWriter {
    pub fn start(store: ConfigStore, wait: Duration) -> Result<ConfigWriter, PersistError> {
        let path = store.path().to_owned();
        let (jobs, job_rx) = channel();
        let thread = task::detach("config-writer", move || serve(&job_rx));
        thread.map_err(|e| io_failure(&path, "start the writer thread", e))?;

        Ok(ConfigWriter {
            path,
            wait,
            store_slot: StoreSlot::Idle(Box::new(store)),
            jobs,
            replacement_state: None,
        })
    }

    /// Makes `change` durable, or fails. After a failure, the caller must call [`ConfigWriter::record_rollback`].
    pub fn persist(&mut self, change: &PendingChange<'_>) -> Result<(), PersistError> {
        self.write(|store| Some(store.plan(change)))
    }

    /// Compacts the change log into the state file.
    pub fn compact(&mut self, control: &ControlState) -> Result<(), PersistError> {
        self.write(|store| store.plan_compaction(control))
    }

    /// Supplies the state that is in effect after a failed change was rolled back.
    pub fn record_rollback(&mut self, control: &ControlState) {
        if let Some(replacement_state) = self.replacement_state.take() {
            // The send fails only if the thread has exited, and then nothing more is written.
            let _ = replacement_state.send(control.saved_for_next_start());
        }
    }

    fn write(
        &mut self,
        plan: impl FnOnce(&ConfigStore) -> Option<StoreOperation>,
    ) -> Result<(), PersistError> {
        let timeout_error = |reason: String| {
            io_failure(&self.path, "write the file", io::Error::new(io::ErrorKind::TimedOut, reason))
        };
        let exited_error =
            || io_failure(&self.path, "write the file", io::Error::other("the writer thread has exited"));

        if let StoreSlot::Writing(store_return) = &self.store_slot {
            match store_return.try_recv() {
                Ok(store) => self.store_slot = StoreSlot::Idle(Box::new(store)),
                Err(TryRecvError::Disconnected) => return Err(exited_error()),
                Err(TryRecvError::Empty) => {}
            }
        }

        let StoreSlot::Idle(store) = &self.store_slot else {
            return Err(timeout_error(
                "the disk is not responding; an earlier write has not finished yet".into(),
            ));
        };

        let Some(write) = plan(store) else { return Ok(()) };
        let (store_return, store_rx) = channel();
        let StoreSlot::Idle(store) = std::mem::replace(&mut self.store_slot, StoreSlot::Writing(store_rx))
        else {
            return Ok(());
        };

        // A rendezvous channel, so that the thread knows if the result was not received in time.
        let (result_tx, result_rx) = sync_channel(0);
        let (replacement_state, replacement_rx) = channel();
        let job =
            StoreWrite { store: *store, write, result_tx, replacement_state: replacement_rx, store_return };
        if self.jobs.send(job).is_err() {
            return Err(exited_error());
        }

        match result_rx.recv_timeout(self.wait) {
            Ok((store, result)) => {
                self.store_slot = StoreSlot::Idle(Box::new(store));
                result
            }
            Err(RecvTimeoutError::Disconnected) => Err(exited_error()),
            Err(RecvTimeoutError::Timeout) => {
                self.replacement_state = Some(replacement_state);
                Err(timeout_error(format!("the disk has not responded for {} s", self.wait.as_secs())))
            }
        }
    }
}

fn serve(jobs: &Receiver<StoreWrite>) {
    for StoreWrite { mut store, write, result_tx, replacement_state, store_return } in jobs {
        let result = write(&mut store);
        let Err(undelivered) = result_tx.send((store, result)) else { continue };
        let (mut store, _) = undelivered.0;
        if let Ok(state) = replacement_state.recv()
            && let Err(e) = store.replace(&state)
        {
            tracing::error!(
                error = %e,
                "cannot roll back the configuration file; it may contain a refused change until the next change is written"
            );
        }

        // The daemon may be exiting.
        let _ = store_return.send(store);
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn config_writer_times_out_on_hung_disk_and_recovers() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("tgtd.0.json");
        let mut writer =
            ConfigWriter::start(ConfigStore::new(&path).unwrap(), Duration::from_millis(20)).unwrap();
        let control = ControlState::new([1; 16]);
        let (unblock, disk) = channel::<()>();

        let hangs: StoreOperation = Box::new(move |store: &mut ConfigStore| {
            disk.recv().unwrap();
            fs::write(store.path(), "what was refused").unwrap();
            Ok(())
        });

        let text = |result: Result<(), PersistError>| result.unwrap_err().to_string();
        assert!(text(writer.write(|_| Some(hangs))).contains("has not responded"));

        writer.record_rollback(&control);
        assert!(text(writer.write(|_| Some(Box::new(|_| Ok(()))))).contains("an earlier write"));

        unblock.send(()).unwrap();
        writer.wait = CONFIG_WRITE_TIMEOUT;

        while writer.write(|_| Some(Box::new(|_| Ok(())))).is_err() {
            std::thread::sleep(Duration::from_millis(1));
        }

        let found = ConfigStore::new(&path).unwrap().load(&mut Vec::new()).unwrap();
        assert_eq!(found, Some(control.saved_for_next_start()));
    }

    #[test]
    fn exited_writer_is_not_reported_as_a_timeout() {
        let dir = tempfile::tempdir().unwrap();
        let store = ConfigStore::new(dir.path().join("tgtd.0.json")).unwrap();
        let mut writer = ConfigWriter::start(store, CONFIG_WRITE_TIMEOUT).unwrap();

        // Dropping the original sender ends the thread.
        writer.jobs = channel().0;
        for _ in 0..2 {
            let error = writer.write(|_| Some(Box::new(|_| Ok(())))).unwrap_err();
            assert!(error.to_string().ends_with("the writer thread has exited"), "{error}");
        }
    }
}
