//! Notify scripts, which run after a state change.

use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::Duration;

use lvs_model::desired::Script;

use crate::script::run_script;

/// How long a running script delays the next script.
const NEXT_SCRIPT_DELAY_MAX: Duration = Duration::from_secs(60);
/// The limit is generous, because a script that promotes a database must not be killed halfway.
const NOTIFY_SCRIPT_TIMEOUT: Duration = Duration::from_secs(3600);

/// Runs the script, and returns when the next script may start. Failures are logged with `name` as the prefix.
pub fn notify(name: &str, script: Script) {
    begin(name, script, NEXT_SCRIPT_DELAY_MAX);
}

/// Returns when the script has ended, or after `patience`.
fn begin(name: &str, script: Script, patience: Duration) {
    let what = format!("{name}: the notify script {}", script.words.first().map_or("", String::as_str));
    let ((runs, ended), own) = (sync_channel::<()>(0), what.clone());
    let thread = task::detach("lvs-notify", move || {
        match run_script(&script, NOTIFY_SCRIPT_TIMEOUT) {
            Ok(0) => {}
            Ok(code) => tracing::warn!("{own} ended with status {code}"),
            Err(why) => tracing::warn!("{own} failed: {why}"),
        }
        drop(runs);
    });
    if let Err(e) = thread {
        tracing::warn!("{what} cannot be run: {e}");
    } else if ended.recv_timeout(patience) == Err(RecvTimeoutError::Timeout) {
        tracing::warn!("{what} still runs after {} s: later ones no longer wait for it", patience.as_secs());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_notify_script_is_not_killed() {
        let folder = tempfile::tempdir().unwrap();
        let run = |text: &str, patience| {
            let words = ["/bin/sh", "-c", &format!("cd \"$0\" && {text}"), folder.path().to_str().unwrap()];
            begin("V", Script { words: words.map(str::to_owned).into(), ..Script::default() }, patience);
        };
        run("until [ -e next ]; do sleep 0.02; done; touch slow", Duration::from_millis(1));
        run("touch next; until [ -e slow ]; do sleep 0.02; done", NEXT_SCRIPT_DELAY_MAX);
        assert!(folder.path().join("slow").exists());
    }
}
