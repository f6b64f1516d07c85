//! Typed administration of this host's sessions, for the `iscsi` service.

use base::Root;
use initiator_core::records::value::Startup;
use initiator_engine::local::db::Database;
use initiator_engine::local::exit_code::{AdmError, AdmExitCode};
use tool::Terminal;

use super::options::IscsiadmOptions;
use super::{AdmResult, EarlyExit, Iscsiadm};

/// Creates the missing sessions of all records with automatic startup.
pub fn log_in_automatic(root: &Root) -> Result<(), AdmError> {
    perform(root, |adm| adm.login_by_startup(Some(Startup::Automatic)))
}

/// Ends the sessions of all records, except those that the system may be running from.
pub fn log_out_all(root: &Root) -> Result<(), AdmError> {
    perform(root, |adm| adm.logout_by_startup(None))
}

/// Succeeds also if there is nothing to do.
fn perform(root: &Root, action: fn(&mut Iscsiadm<'_, '_>) -> AdmResult) -> Result<(), AdmError> {
    let mut result = Ok(());
    let (_, _, errors) = Terminal::capture(root, "", |t| {
        let db = Database::new(root);
        let mut adm = Iscsiadm { t, db, options: IscsiadmOptions::default(), has_warned_of_settings: false };
        if let Some(warning) = adm.db.ignored_records_warning() {
            adm.error(&warning);
        }

        result = action(&mut adm);
        0
    });

    match result {
        Ok(()) | Err(EarlyExit::Reported(AdmExitCode::NothingFound | AdmExitCode::SessionExists)) => Ok(()),
        Err(EarlyExit::Reported(code)) => Err(AdmError::new(code, errors.trim())),
        Err(EarlyExit::Unreported(error)) => Err(error),
    }
}
