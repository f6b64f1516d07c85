//! Gives a typed request the context of the command that makes the same kind of change.

use tool::Terminal;

use crate::commands;
use crate::daemon::AGENT_STATUS_TIMEOUT;
use crate::error::{CommandError, CommandResult};
use crate::options::ParsedArgs;
use crate::session::CommandSession;

/// A command and its options. Together they select the locks and the settings of lvm.conf that apply.
pub struct Rules {
    command: &'static str,
    args: ParsedArgs,
}

impl Rules {
    pub fn of(command: &'static str) -> Rules {
        Rules { command, args: ParsedArgs::default() }
    }

    pub fn with(mut self, option: &'static str, value: impl Into<String>) -> Rules {
        self.args.push(option, value.into());
        self
    }

    pub fn flag(self, option: &'static str, is_set: bool) -> Rules {
        if is_set { self.with(option, "") } else { self }
    }

    pub fn on(mut self, operand: &dyn ToString) -> Rules {
        self.args.operands.push(operand.to_string());
        self
    }

    /// Makes the change that the command makes.
    pub fn apply(self, t: &mut Terminal<'_>) -> CommandResult {
        with_session(t, self, commands::run)
    }
}

pub fn with_session<T>(
    t: &mut Terminal<'_>,
    Rules { command: name, args }: Rules,
    action: impl FnOnce(&mut CommandSession<'_, '_>) -> CommandResult<T>,
) -> CommandResult<T> {
    let command =
        commands::find(name).ok_or_else(|| CommandError::failed(format!("No such command: {name}.")))?;
    let description = [&[name.to_owned()], &args.operands[..]].concat();
    let mut session = CommandSession::new(command, args, &description, t, &clvm_api::store::open)?;
    session.status_timeout = AGENT_STATUS_TIMEOUT;

    let result = action(&mut session);
    session.leave_stale_lockspaces();
    session.print_deferred_warnings();
    result
}
