//! The actions of the units `target` and `rtslib-fb-targetctl`.

use base::Root;
use tool::Terminal;

use crate::daemon::{self, DaemonControl};
use crate::draft::Draft;
use crate::error::{Error, Result};
use crate::save_file;
use crate::state::{self, State};
use crate::transaction::{self, Access};

/// Serves the configuration, and returns warnings. saveconfig.json replaces the configuration only if something else has changed that
/// file, so that a restart does not undo unsaved changes, such as a deleted ACL.
pub fn start(root: &Root, control: DaemonControl) -> Result<Vec<String>> {
    let work = |draft: &mut Draft| {
        daemon::ensure_running(&draft.daemon(), root, control)?;
        if save_file::is_edited(draft)? {
            save_file::restore(draft, &save_file::default_path(root), true)?;
        }

        draft.forces_update = true;
        Ok(())
    };

    // Whether the target starts at boot is up to the unit.
    let control = DaemonControl { enable: |_| Ok(()), ..control };
    let mut result = Ok(());
    let (_, _, warnings) = Terminal::capture(root, "", |terminal| {
        terminal.variables = tool::variables();
        result = transaction::run(terminal, control, Access::Write, work).map(drop);
        0
    });

    result.map(|()| warnings.lines().map(|line| line.trim_start_matches("Warning: ").to_owned()).collect())
}

fn load(root: &Root) -> Result<Draft> {
    Ok(Draft::new(root.clone(), tool::variables(), State::load(root)?))
}

/// Takes the targets of `targetcli` offline, unless an initiator is logged in to one.
pub fn stop(root: &Root) -> Result {
    let _lock = state::lock(root)?;
    let draft = load(root)?;
    let daemon = draft.daemon();

    if !daemon.sessions()?.is_empty() {
        return Err(Error::InUse);
    }
    Ok(daemon.set_offline()?)
}

/// Whether the target runs, and [`stop`] has not taken the targets offline.
pub fn is_running(root: &Root) -> Result<bool> {
    let draft = load(root)?;
    let daemon = draft.daemon();
    if !daemon.is_reachable() {
        return Ok(false);
    }

    let mut groups = draft.state.config.targets.iter().flat_map(|target| &target.tpgs);
    let expects_logins = groups.any(|group| group.is_enabled() && !group.portals.is_empty());
    Ok(!expects_logins || !daemon.ready_targets()?.is_empty())
}
