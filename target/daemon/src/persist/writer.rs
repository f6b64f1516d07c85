//! Wraps the configuration store so that a change waits only a bounded time for a disk that may hang.
//!
//! Each write has exclusive use of the store, on a separate thread. If a write times out, its change is refused. When the disk
//! responds again, the configuration that is actually in effect is written over it, and only then does the store become
//! available. Until then, changes are refused immediately.

use std::io;
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, Sender, SyncSender, channel, sync_channel};
use std::time::Duration;

use super::PersistError;
use super::store::{ConfigStore, refused};
use target_control::{ControlState, PendingChange, SavedState};

/// How long a change waits for the disk.
pub(super) const CONFIG_WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// An operation on the store.
pub(super) type StoreOperation = Box<dyn FnOnce(&mut ConfigStore) -> Result<(), PersistError> + Send>;
type StoreWriteResult = (ConfigStore, Result<(), PersistError>);

struct StoreWrite {
    store: ConfigStore,
    write: StoreOperation,
    /// Receives the result, unless the requester has timed out.
    told: SyncSender<StoreWriteResult>,
    /// Supplies the state to write instead, if the requester has timed out.
    instead: Receiver<SavedState>,
    home: Sender<ConfigStore>,
}

#[derive(Debug)]
enum StoreSlot {
    Here(Box<ConfigStore>),
    Away(Receiver<ConfigStore>),
}

/// The configuration store and the thread that writes it.
#[derive(Debug)]
pub(super) struct ConfigWriter {
    path: PathBuf,
    wait: Duration,
    place: StoreSlot,
    jobs: Sender<StoreWrite>,
    /// The channel for the replacement state of a write that timed out.
    instead: Option<Sender<SavedState>>,
}

impl ConfigWriter {
    pub fn start(store: ConfigStore, wait: Duration) -> Result<ConfigWriter, PersistError> {
        let path = store.path().to_owned();
        let (jobs, to_do) = channel();
        let thread = task::detach("keeper", move || serve(&to_do));
        thread.map_err(|e| refused(&path, "start the thread that writes it", e))?;
        Ok(ConfigWriter { path, wait, place: StoreSlot::Here(Box::new(store)), jobs, instead: None })
    }

    /// Makes `change` durable, or fails. After a failure, the caller must call [`ConfigWriter::holds`].
    pub fn keep(&mut self, change: &PendingChange<'_>) -> Result<(), PersistError> {
        self.write(|store| Some(store.plan(change)))
    }

    /// Compacts the change log into the state file.
    pub fn gather(&mut self, control: &ControlState) -> Result<(), PersistError> {
        self.write(|store| store.gathers(control))
    }

    /// Supplies the state that is in effect after a failed change was rolled back.
    pub fn holds(&mut self, control: &ControlState) {
        if let Some(instead) = self.instead.take() {
            // The thread is waiting for this, or it has exited and writes nothing more.
            let _ = instead.send(control.saved_for_next_start());
        }
    }

    fn write(
        &mut self,
        plan: impl FnOnce(&ConfigStore) -> Option<StoreOperation>,
    ) -> Result<(), PersistError> {
        let late =
            |why: String| refused(&self.path, "write it", io::Error::new(io::ErrorKind::TimedOut, why));
        if let StoreSlot::Away(home) = &self.place
            && let Ok(store) = home.try_recv()
        {
            self.place = StoreSlot::Here(Box::new(store));
        }
        let StoreSlot::Here(store) = &self.place else {
            return Err(late("the disk does not answer; an earlier write has not ended yet".into()));
        };
        let Some(write) = plan(store) else { return Ok(()) };
        let (home, away) = channel();
        let StoreSlot::Here(store) = std::mem::replace(&mut self.place, StoreSlot::Away(away)) else {
            return Ok(());
        };
        // A rendezvous channel, so that the thread knows if the result was not received in time.
        let (told, answer) = sync_channel(0);
        let (instead, held) = channel();
        let job = StoreWrite { store: *store, write, told, instead: held, home };
        if self.jobs.send(job).is_err() {
            return Err(late("its thread has ended".into()));
        }
        match answer.recv_timeout(self.wait) {
            Ok((store, result)) => {
                self.place = StoreSlot::Here(Box::new(store));
                result
            }
            Err(_) => {
                self.instead = Some(instead);
                Err(late(format!("the disk has not answered for {} s", self.wait.as_secs())))
            }
        }
    }
}

fn serve(jobs: &Receiver<StoreWrite>) {
    for StoreWrite { mut store, write, told, instead, home } in jobs {
        let result = write(&mut store);
        let Err(unheard) = told.send((store, result)) else { continue };
        let (mut store, _) = unheard.0;
        if let Ok(state) = instead.recv()
            && let Err(e) = store.replace(&state)
        {
            tracing::error!("{e}; it may have a change that was refused, until the next one");
        }
        // The daemon may be exiting.
        let _ = home.send(store);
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
        let mut keeper =
            ConfigWriter::start(ConfigStore::new(&path).unwrap(), Duration::from_millis(20)).unwrap();
        let control = ControlState::new([1; 16]);
        let (answers, disk) = channel::<()>();
        let hangs: StoreOperation = Box::new(move |store: &mut ConfigStore| {
            disk.recv().unwrap();
            fs::write(store.path(), "what was refused").unwrap();
            Ok(())
        });
        let text = |result: Result<(), PersistError>| result.unwrap_err().to_string();
        assert!(text(keeper.write(|_| Some(hangs))).contains("has not answered"));
        keeper.holds(&control);
        assert!(text(keeper.write(|_| Some(Box::new(|_| Ok(()))))).contains("an earlier write"));
        answers.send(()).unwrap();
        while keeper.write(|_| Some(Box::new(|_| Ok(())))).is_err() {
            std::thread::sleep(Duration::from_millis(1));
        }
        let found = ConfigStore::new(&path).unwrap().load(&mut Vec::new()).unwrap();
        assert_eq!(found, Some(control.saved_for_next_start()));
    }
}
