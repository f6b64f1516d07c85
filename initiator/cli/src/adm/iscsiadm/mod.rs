//! `iscsiadm`, compatible with open-iscsi's command. It manages open-iscsi's records and the node daemon's sessions.
//!
//! ```text
//!   options ─▶ discovery   portal records; the portals' replies become node records
//!              node        node records, and login to their sessions
//!              session     sessions: show, logout, rescan
//!              iface       interface records
//! ```
//!
//! open-iscsi's informational messages go to standard output. Errors go to standard error, prefixed with `iscsiadm: `.

pub mod admin;
mod discovery;
mod help;
mod iface;
mod login;
mod node;
mod options;
mod portal;
mod session;
mod session_ops;
mod tree;

use base::SharedSort;
use initiator_core::records::{InitiatorName, IscsidConf};
use initiator_engine::api::SessionView;
use initiator_engine::local::db::Database;
use initiator_engine::local::exit_code::{AdmError, AdmExitCode};
use initiator_engine::local::operations::ListSessions;
use options::{IscsiadmMode, IscsiadmOptions};
use serde::Serialize;
use tool::SHORT_REQUEST_TIMEOUT;

use crate::adm::Terminal;
use crate::adm::daemon_client;

/// Runs `iscsiadm` and returns its exit code.
pub fn run(args: &[String], t: &mut Terminal<'_>) -> i32 {
    let options = match options::read(args, t) {
        Ok(options) => options,
        Err(code) => return code as i32,
    };
    let db = Database::new(&t.root);
    let mut adm = Iscsiadm { t, db, options, has_warned_of_settings: false };
    if matches!(adm.options.mode, IscsiadmMode::Node)
        && let Some(warning) = adm.db.ignored_records_warning()
    {
        adm.error(&warning);
    }

    let result = match adm.options.mode {
        IscsiadmMode::Discovery => adm.discovery(),
        IscsiadmMode::DiscoveryDb => adm.discovery_db(),
        IscsiadmMode::Node => adm.node(),
        IscsiadmMode::Session => adm.session(),
        IscsiadmMode::Iface => adm.iface(),
        IscsiadmMode::Host => adm.host(),
        IscsiadmMode::Firmware => adm.firmware(),
    };
    match result {
        Ok(()) => AdmExitCode::Done as i32,
        Err(EarlyExit::Reported(code)) => code as i32,
        Err(EarlyExit::Unreported(error)) => {
            adm.error(&error.message);
            error.code as i32
        }
    }
}

/// The reason why a command ends early.
#[derive(Debug)]
enum EarlyExit {
    /// The error has already been reported.
    Reported(AdmExitCode),
    /// The error still has to be reported.
    Unreported(AdmError),
}

impl<F: Into<AdmError>> From<F> for EarlyExit {
    fn from(error: F) -> EarlyExit {
        EarlyExit::Unreported(error.into())
    }
}

type AdmResult = Result<(), EarlyExit>;

struct Iscsiadm<'a, 'b> {
    t: &'a mut Terminal<'b>,
    db: Database,
    options: IscsiadmOptions,
    has_warned_of_settings: bool,
}

impl Iscsiadm<'_, '_> {
    fn info(&mut self, text: &str) {
        self.t.print(&format!("{text}\n"));
    }

    fn error(&mut self, text: &str) {
        self.t.print_stderr(&format!("iscsiadm: {text}\n"));
    }

    /// Reports an error and ends the command with `code`.
    fn stop<T>(&mut self, code: AdmExitCode, text: &str) -> Result<T, EarlyExit> {
        self.error(text);
        Err(EarlyExit::Reported(code))
    }

    /// Prints `initiator reported error`, followed by any details from the daemon or the database.
    fn report(&mut self, error: &AdmError) {
        self.error(&format!("initiator reported error ({} - {})", error.code as i32, error.code.text()));
        if !error.message.is_empty() {
            self.error(&error.message);
        }
    }

    fn json(&mut self, value: &impl Serialize) -> AdmResult {
        Ok(self.t.json(value).map_err(|e| AdmError::new(AdmExitCode::Internal, e.to_string()))?)
    }

    /// Returns all sessions, sorted by ID. If no daemon is running, only those of the kernel data path exist.
    fn sessions(&mut self) -> Result<Vec<SessionView>, AdmError> {
        match daemon_client::request::<ListSessions>(&self.t.root, &(), SHORT_REQUEST_TIMEOUT) {
            Ok(mut sessions) => {
                sessions.shared_sort_by_key(|s| s.sid);
                Ok(sessions)
            }
            Err(error) if error.code == AdmExitCode::NoDaemon => {
                Ok(initiator_engine::kernel::sessions_without_daemon(&self.t.root))
            }
            Err(error) => Err(error),
        }
    }

    /// Loads the defaults for new records from iscsid.conf, and warns once about lines that have no effect.
    fn config(&mut self) -> Result<IscsidConf, AdmError> {
        let config = self.db.config()?;
        if !std::mem::replace(&mut self.has_warned_of_settings, true) {
            for line in self.db.unknown_settings(&config).iter() {
                self.error(line);
            }
        }
        Ok(config)
    }

    fn initiator(&self) -> Result<InitiatorName, AdmError> {
        Ok(self.db.initiator()?.unwrap_or_default())
    }

    /// Host mode. Plinth supports no adapters with their own iSCSI engine, so there are never any hosts.
    fn host(&mut self) -> AdmResult {
        match self.options.submode.as_deref() {
            None => self.stop(AdmExitCode::NothingFound, "No iSCSI hosts."),
            Some("chap" | "flashnode" | "stats") => self.stop(
                AdmExitCode::NoTransport,
                "Could not match host to transport: Plinth supports only software iSCSI, not offload adapters",
            ),
            Some(_) => self.stop(AdmExitCode::Invalid, "Invalid Sub Mode"),
        }
    }

    /// Firmware mode. It never lists a boot target, because such a session would belong to the kernel.
    fn firmware(&mut self) -> AdmResult {
        self.stop(AdmExitCode::NothingFound, "Could not get list of targets from firmware. (err 21)")
    }
}
