//! What a panic does to a daemon.
//!
//! A thread that has panicked may have left shared state half changed, and its requests are never answered. The daemon therefore
//! aborts. This is safe because everything that the daemon acknowledged survives a crash, the supervisor restarts the daemon, and the
//! cluster takes over. A thread that holds no such state calls [`isolate_thread`]. If that thread panics, the daemon keeps running,
//! and the health verdict reports the panic until the daemon restarts.

use std::cell::Cell;
use std::panic::PanicHookInfo;
use std::sync::OnceLock;
use std::time::Duration;

use crate::health::{FailureScope, Probe, ProbeSubject};

thread_local! {
    static IS_ISOLATED: Cell<bool> = const { Cell::new(false) };
}

/// From now on, a panic of the calling thread does not abort the daemon.
pub fn isolate_thread() {
    IS_ISOLATED.set(true);
}

/// Installs the daemon's panic hook.
pub(crate) fn install() {
    std::panic::set_hook(Box::new(on_panic));
}

fn on_panic(panic: &PanicHookInfo<'_>) {
    static PANICKED: OnceLock<Probe> = OnceLock::new();

    let thread = std::thread::current();
    let name = thread.name().unwrap_or("<unnamed>");

    // Report the panic in the log, because standard error may have no reader.
    tracing::error!("thread {name}: {panic}\n{}", std::backtrace::Backtrace::capture());
    if !IS_ISOLATED.get() {
        tracing::error!("aborting after the panic");
        crate::service::logging::flush();
        std::process::abort();
    }

    let subject = || ProbeSubject {
        name: "the daemon".into(),
        scope: FailureScope::Report,
        stall_timeout: Duration::MAX,
        remedy: String::new(),
    };

    let failure =
        format!("thread {name} has panicked; report the logged message as a bug, and run `plinth restart`");
    PANICKED.get_or_init(|| Probe::new(subject())).set_failure(Some(failure));
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;
    use std::process::Command;

    use super::*;

    /// Set in the child process, which installs the hook.
    const CHILD: &str = "PLINTH_TEST_PANIC";

    #[test]
    fn panic_aborts_the_daemon_unless_its_thread_is_isolated() {
        if std::env::var_os(CHILD).is_some() {
            rustix::process::set_dumpable_behavior(rustix::process::DumpableBehavior::NotDumpable).unwrap();
            install();

            let isolated = std::thread::Builder::new().name("metrics".into()).spawn(|| {
                isolate_thread();
                panic!("first");
            });

            drop(isolated.unwrap().join());
            for problem in crate::health::verdict().problems() {
                println!("{problem}");
            }

            drop(std::thread::spawn(|| panic!("second")).join());
            return;
        }

        let name = "service::panics::tests::panic_aborts_the_daemon_unless_its_thread_is_isolated";
        let mut child = Command::new(std::env::current_exe().unwrap());
        let output = child.args(["--exact", name, "--nocapture"]).env(CHILD, "1").output().unwrap();
        assert_eq!(output.status.signal(), Some(libc::SIGABRT));
        assert!(String::from_utf8_lossy(&output.stdout).contains("thread metrics has panicked"));
    }
}
