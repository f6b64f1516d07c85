//! Deactivates locally active volumes whose VG this host can no longer find or is not allowed to access.

use clvm_engine::api::{self, DeactivateRequest};
use runtime::control::{CallError, Failure};

use crate::activation_options::ActivateArg;
use crate::daemon::CHANGE_TIMEOUT;
use crate::error::{CommandError, CommandResult};
use crate::options::{changes_lv_metadata, changes_vg_metadata};
use crate::session::CommandSession;

/// Whether the command only deactivates volumes.
pub fn is_deactivation_only(session: &CommandSession<'_, '_>) -> bool {
    let changes_metadata = match session.command.name {
        "vgchange" => changes_vg_metadata(&session.args),
        "lvchange" => changes_lv_metadata(&session.args),
        _ => true,
    };
    !changes_metadata && ActivateArg::of(session) == Some(ActivateArg::Inactive) && !session.is_test()
}

/// Deactivates all volumes of a VG, or only `lv`. Returns `None` if the node daemon has no such volume.
pub fn deactivate(
    session: &mut CommandSession<'_, '_>,
    group: &str,
    lv: Option<&str>,
) -> Option<CommandResult> {
    if !is_deactivation_only(session) {
        return None;
    }

    let volumes = lv.map(str::to_owned).into_iter().collect();
    let request =
        DeactivateRequest { group: group.to_owned(), volumes, is_local: true, is_vg_inaccessible: true };
    match tool::request::<api::Deactivate>(&session.t.root, &request, CHANGE_TIMEOUT) {
        Ok(deactivated) if !deactivated.is_empty() => {
            if lv.is_none() {
                session.print_message(&format!("0 logical volume(s) in volume group \"{group}\" now active"));
            }
            Some(Ok(()))
        }
        Err(CallError::Refused(failure)) if failure.kind == Failure::BUSY => {
            Some(Err(session.print_failure(CommandError::failed(failure.message))))
        }
        _ => None,
    }
}
