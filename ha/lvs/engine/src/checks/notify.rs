//! Notify scripts, which run after a state change.

use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::Duration;

use lvs_core::model::desired::Script;
use runtime::task;

use crate::checks::script::run_script;

/// The maximum time that the next script waits for a running script to finish.
const NEXT_SCRIPT_DELAY_MAX: Duration = Duration::from_secs(60);
/// How long a notify script may run. The limit is generous, because a script that promotes a database must not be killed halfway.
const NOTIFY_SCRIPT_TIMEOUT: Duration = Duration::from_secs(3600);

/// Runs the script, and returns when the next script may start. Failures are logged with `name` as their source.
pub fn notify(name: &str, script: Script) {
    start_and_wait(name, script, NEXT_SCRIPT_DELAY_MAX);
}

/// Returns when the script has ended, or after `wait_limit`.
fn start_and_wait(name: &str, script: Script, wait_limit: Duration) {
    let program = script.args.first().cloned().unwrap_or_default();
    let (running, ended) = sync_channel::<()>(0);
    let labels = (name.to_owned(), program.clone());

    let thread = task::detach("lvs-notify", move || {
        let (source, program) = labels;
        match run_script(&script, NOTIFY_SCRIPT_TIMEOUT) {
            Ok(0) => {}
            Ok(exit_code) => tracing::warn!(%source, %program, exit_code, "notify script failed"),
            Err(error) => tracing::warn!(%source, %error, "notify script failed"),
        }

        drop(running);
    });

    if let Err(error) = thread {
        tracing::warn!(source = %name, %program, %error, "cannot run the notify script");
    } else if ended.recv_timeout(wait_limit) == Err(RecvTimeoutError::Timeout) {
        tracing::warn!(
            source = %name,
            %program,
            elapsed_s = wait_limit.as_secs(),
            "notify script is still running; later scripts no longer wait for it"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_notify_script_is_not_killed() {
        let directory = tempfile::tempdir().unwrap();
        let run = |text: &str, wait_limit| {
            let args = ["/bin/sh", "-c", &format!("cd \"$0\" && {text}"), directory.path().to_str().unwrap()];
            start_and_wait(
                "V",
                Script { args: args.map(str::to_owned).into(), ..Script::default() },
                wait_limit,
            );
        };

        run("until [ -e next ]; do sleep 0.02; done; touch slow", Duration::from_millis(1));
        run("touch next; until [ -e slow ]; do sleep 0.02; done", NEXT_SCRIPT_DELAY_MAX);
        assert!(directory.path().join("slow").exists());
    }
}
