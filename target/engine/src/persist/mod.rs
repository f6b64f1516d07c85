//! `tgtd --persist`: the configuration survives a restart of the daemon.
//!
//! A change is on disk before it takes effect, and is refused if it cannot be written ([`store`]). An unreadable file is an
//! error: the daemon does not start, and does not overwrite the file.

mod instance_id;
mod store;
mod writer;

use std::io;
use std::path::PathBuf;

pub use instance_id::instance_id;
use runtime::state::{DecodeError, StateError};
pub use store::ConfigStore;
use target_config::backend::Backend;
use target_config::error::{MgmtError, TgtError};
use target_config::mgmt::{MgmtRequest, MgmtResponse};
use target_config::service_targets::ServiceTargetOp;
use target_config::{ControlState, RestoreError};
use writer::ConfigWriter;

const STATE_DIR: &str = "/var/lib/plinth";
const ID_BYTES: usize = 16;
const REPAIR_HINT: &str = "The file was left unchanged: repair it, or move it away to start without it";

/// An error with a state file.
// Each message already includes its cause. Naming the field `r#source` keeps thiserror from also exposing that cause, so anyhow does
// not print it twice.
#[derive(Debug, thiserror::Error)]
pub enum PersistError {
    /// The file could not be read or written.
    #[error("{}: cannot {operation}: {source}", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// The operation that failed.
        operation: &'static str,
        /// Why it failed.
        r#source: io::Error,
    },
    /// The file is corrupt. It was left unchanged.
    #[error("{}: {damage}. {REPAIR_HINT}", path.display())]
    Corrupt {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        damage: DecodeError,
    },
    /// The file's contents are invalid. It was left unchanged.
    #[error("{}: {source}. {REPAIR_HINT}", path.display())]
    Invalid {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        r#source: RestoreError,
    },
    /// A portal given on the command line could not be opened.
    #[error("portal: {0}")]
    Portal(MgmtError),
}

impl From<StateError> for PersistError {
    fn from(e: StateError) -> Self {
        match e {
            StateError::Io { path, operation, source } => PersistError::Io { path, operation, source },
            StateError::Corrupt { path, damage } => PersistError::Corrupt { path, damage },
        }
    }
}

/// The control state and its store, owned by the daemon's control thread.
#[derive(Debug)]
pub struct ConfigManager {
    control: ControlState,
    writer: Option<ConfigWriter>,
}

impl ConfigManager {
    /// Restores the state from `store`, and opens the portals of tgtd's `--iscsi` option (`portal=...`). If the option is empty
    /// and no portal was restored, opens the iSCSI port on all addresses. Also returns warnings to log.
    pub fn start(
        instance: [u8; ID_BYTES],
        mut store: Option<ConfigStore>,
        iscsi: &str,
        backend: &mut dyn Backend,
    ) -> Result<(Self, Vec<String>), PersistError> {
        let mut control = ControlState::new(instance);
        control.set_daemon_pid(std::process::id());
        control.persists(store.is_some(), first_revision());

        let mut warnings = Vec::new();
        let saved = store.as_mut().map(|s| s.load(&mut warnings)).transpose()?.flatten();
        control.start_driver_options(iscsi, backend).map_err(PersistError::Portal)?;

        if let (Some(saved), Some(store)) = (&saved, &store) {
            let restored = control.restore(saved, backend);
            let content_error = |source| PersistError::Invalid { path: store.path().to_owned(), source };
            warnings.extend(restored.map_err(content_error)?);
        }

        control.start_default_portal(backend).map_err(PersistError::Portal)?;
        let config_writer =
            store.map(|store| ConfigWriter::start(store, writer::CONFIG_WRITE_TIMEOUT)).transpose()?;
        Ok((ConfigManager { control, writer: config_writer }, warnings))
    }

    /// Applies one request, persisting its change before it takes effect. The flag is true if the daemon must exit after
    /// replying.
    pub fn apply(&mut self, request: &MgmtRequest, backend: &mut dyn Backend) -> (MgmtResponse, bool) {
        let config_writer = &mut self.writer;
        let outcome = self.control.apply_and_persist(request, backend, &mut |change| {
            let result = config_writer.as_mut().map_or(Ok(()), |config_writer| config_writer.persist(change));
            result.map_err(|e| MgmtError::new(TgtError::Unknown, format!("{e}; nothing was changed")))
        });

        for config_writer in self.writer.iter_mut() {
            config_writer.record_rollback(&self.control);
        }

        (outcome.response, outcome.shutdown)
    }

    /// Applies an operation to a target that is a cluster service. Nothing is persisted.
    pub fn serve(
        &mut self,
        name: &str,
        operation: &ServiceTargetOp,
        backend: &mut dyn Backend,
    ) -> Result<(), MgmtError> {
        self.control.serve(name, operation, backend)
    }

    /// The control state.
    pub fn control(&self) -> &ControlState {
        &self.control
    }

    /// Compacts the state at shutdown, so that a person can read and edit the file.
    pub fn finish(&mut self) {
        if let Some(Err(e)) = self.writer.as_mut().map(|config_writer| config_writer.compact(&self.control)) {
            tracing::warn!(error = %e, "cannot compact the configuration; it is still persisted");
        }
    }
}

/// The initial configuration revision. It is higher than every revision of an earlier daemon, provided that the earlier daemon made
/// fewer than a million changes per second.
fn first_revision() -> u64 {
    let seconds = reactor::clock::unix_time().as_secs();
    seconds << 20
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use target_config::fake_backend::FakeBackend;
    use target_config::mgmt::{Mode, Op};

    use super::*;

    fn request(mode: Mode, op: Op, tid: i32, payload: &str) -> MgmtRequest {
        MgmtRequest { tid, payload: payload.to_owned(), ..MgmtRequest::new(mode, op) }
    }

    fn start(path: &Path) -> Result<(ConfigManager, Vec<String>, FakeBackend), PersistError> {
        let mut backend = FakeBackend::default();
        let (m, w) =
            ConfigManager::start([1; 16], Some(ConfigStore::new(path)?), "portal=127.0.0.1:1", &mut backend)?;
        Ok((m, w, backend))
    }

    /// Edits the file as a person would, removing the checksum on the last line.
    fn edit(path: &Path, from: &str, to: &str) {
        let text = fs::read_to_string(path).unwrap();
        let (text, _) = text.split_once("\ncrc32c ").unwrap();
        fs::write(path, text.replace(from, to)).unwrap();
    }

    #[test]
    fn configuration_survives_restart() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("deep/state.json");
        let (mut m, _, mut b) = start(&path).unwrap();

        for r in [
            request(Mode::Account, Op::New, -1, "user=bob,password=se,cret"),
            request(Mode::Target, Op::New, 2, "targetname=iqn.b"),
            request(Mode::Target, Op::New, 1, "targetname=iqn.a"),
            request(Mode::Account, Op::Bind, 1, "user=bob"),
            request(Mode::Target, Op::Bind, 1, "initiator-address=10.0.0.0/8"),
            request(Mode::Target, Op::Update, 1, "MaxBurstLength=4096"),
            request(Mode::Portal, Op::New, -1, "portalOps portal=127.0.0.1:2,"),
            MgmtRequest { lun: 1, ..request(Mode::Device, Op::New, 1, "path=/x") },
        ] {
            assert_eq!(m.apply(&r, &mut b), (Ok(String::new()), false), "{r:?}");
        }

        let before = m.control().saved();
        let (again, warnings, b) = start(&path).unwrap();
        assert_eq!(again.control().saved(), before);
        assert!(warnings.is_empty() && b.units.len() == 3, "{warnings:?}");

        let snapshot = b.snapshot.unwrap();
        assert_eq!(snapshot.target(1).unwrap().auth.incoming[0].password.0, "se,cret");

        use std::os::unix::fs::PermissionsExt;

        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    }

    #[test]
    fn lun_with_missing_device_stays_configured() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state.json");
        let (mut m, _, mut b) = start(&path).unwrap();
        m.apply(&request(Mode::Target, Op::New, 1, "targetname=iqn.a"), &mut b).0.unwrap();
        m.apply(&MgmtRequest { lun: 1, ..request(Mode::Device, Op::New, 1, "path=/gone") }, &mut b)
            .0
            .unwrap();
        m.finish();
        edit(&path, "/gone", "/missing");

        let (mut m, warnings, mut b) = start(&path).unwrap();
        assert_eq!(warnings.len(), 1, "{warnings:?}");
        assert!(warnings[0].contains("/missing"), "{warnings:?}");

        let show = m.apply(&request(Mode::Target, Op::Show, -1, ""), &mut b).0.unwrap();
        assert!(show.contains("Online: No") && show.contains("path: /missing"), "{show}");

        let lun = |payload: &str| MgmtRequest { lun: 1, ..request(Mode::Device, Op::Update, 1, payload) };
        assert!(
            m.apply(&lun("targetOps online=1,"), &mut b).0.is_err(),
            "the backing store is still missing"
        );

        m.apply(&lun("targetOps path=/there,"), &mut b).0.unwrap();
        let show = m.apply(&request(Mode::Target, Op::Show, -1, ""), &mut b).0.unwrap();
        assert!(show.contains("path: /there") && !show.contains("Online: No"), "{show}");
    }

    #[test]
    fn corrupt_state_file_is_an_error_and_is_not_overwritten() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state.json");

        for (text, expected) in [
            ("{ \"version\": 1", "EOF"),
            ("{ \"version\": 7 }", "version 7"),
            ("{ \"version\": 1 }", "missing field"),
            ("", "EOF"),
        ] {
            fs::write(&path, text).unwrap();
            let e = start(&path).unwrap_err().to_string();
            assert!(e.contains(expected) && e.contains("state.json"), "{e}");
            assert_eq!(fs::read_to_string(&path).unwrap(), text);
        }
    }

    #[test]
    fn change_that_cannot_be_persisted_is_rolled_back() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("sub/state.json");
        let (mut m, _, mut b) = start(&path).unwrap();
        m.apply(&request(Mode::Target, Op::New, 1, "targetname=iqn.a"), &mut b).0.unwrap();

        let before = (m.control().saved(), b.units.clone(), b.snapshot.clone().unwrap().generation);
        fs::remove_dir_all(dir.path().join("sub")).unwrap();

        for r in [
            request(Mode::Target, Op::New, 2, "targetname=iqn.b"),
            MgmtRequest { lun: 1, ..request(Mode::Device, Op::New, 1, "path=/x") },
            request(Mode::Target, Op::Delete, 1, ""),
            request(Mode::Portal, Op::New, -1, "portal=127.0.0.1:2"),
        ] {
            let refusal = m.apply(&r, &mut b).0.unwrap_err();
            assert!(refusal.detail.ends_with("nothing was changed"), "{refusal}");
            let after = (m.control().saved(), b.units.clone(), b.snapshot.clone().unwrap().generation);
            assert_eq!(after, before, "{r:?}");
        }

        assert_eq!(b.portals.len(), 1);

        // A request that changes nothing needs no disk space.
        assert!(m.apply(&request(Mode::System, Op::Update, -1, "debug=on"), &mut b).0.is_ok());
    }

    #[test]
    fn offline_state_set_during_shutdown_is_not_persisted() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state.json");
        let (mut m, _, mut b) = start(&path).unwrap();
        let offline = |tid| request(Mode::Target, Op::Update, tid, "state=offline");
        let system = |state: &str| request(Mode::System, Op::Update, -1, &format!("State={state}"));
        let end = MgmtRequest::new(Mode::System, Op::Delete);

        for r in [
            request(Mode::Target, Op::New, 1, "targetname=iqn.a"),
            request(Mode::Target, Op::New, 2, "targetname=iqn.b"),
            offline(2),
        ] {
            m.apply(&r, &mut b).0.unwrap();
        }

        assert!(m.apply(&end, &mut b).0.is_err(), "shutdown must be refused while targets are served");
        for r in [system("offline"), offline(1), offline(2)] {
            m.apply(&r, &mut b).0.unwrap();
        }

        assert!(m.control().saved().targets.iter().all(|t| !t.ready));
        assert_eq!(m.apply(&end, &mut b), (Ok(String::new()), true));

        let (mut m, _, mut b) = start(&path).unwrap();
        m.apply(&system("ready"), &mut b).0.unwrap();

        let ready: Vec<_> = m.control().saved().targets.iter().map(|t| t.ready).collect();
        assert_eq!(ready, [true, false]);

        // If the system comes back online, targets that were taken offline stay offline.
        for r in [system("offline"), offline(1), system("ready")] {
            m.apply(&r, &mut b).0.unwrap();
        }

        let (m, ..) = start(&path).unwrap();
        assert!(m.control().saved().targets.iter().all(|t| !t.ready));
    }
}
