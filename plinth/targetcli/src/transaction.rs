//! Runs one command against the stored state, so that it takes effect completely or not at all.

use target_cli::owned::OwnedError;
use tool::Terminal;

use crate::daemon::{self, DaemonControl};
use crate::draft::Draft;
use crate::error::{Error, Result};
use crate::state::{self, State};

/// Whether a command may change the state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    Read,
    Write,
}

/// Lets `work` edit a draft, and makes the draft take effect. Returns it for its output.
pub fn run(
    terminal: &mut Terminal<'_>,
    control: DaemonControl,
    access: Access,
    work: impl FnOnce(&mut Draft) -> Result,
) -> Result<Draft> {
    let root = terminal.root.clone();
    let _lock = (access == Access::Write).then(|| state::lock(&root)).transpose()?;
    let old = State::load(&root)?;

    let mut draft = Draft::new(root.clone(), terminal.variables.clone(), old.clone());
    work(&mut draft)?;

    let result = if draft.forces_update || draft.state.config != old.config {
        daemon::update(&old, draft.state.clone(), control, terminal)
    } else if draft.state != old {
        draft.state.store(&root)
    } else {
        Ok(())
    };

    // Without a reply, the daemon may have opened the file.
    if matches!(result, Ok(()) | Err(Error::Target(OwnedError::Connection(_))))
        && let Some(file) = draft.new_file.take()
    {
        file.keep();
    }

    result.map(|()| draft)
}
