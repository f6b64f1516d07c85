//! Runs the programs in drbd.conf's `handlers` section.

use std::path::Path;
use std::time::Duration;

use base::Root;
use base::root::ROOT_VARIABLE;
use runtime::service::program::Program;

use crate::local::handler;

/// How many trailing bytes of a failed handler's output are logged.
const HANDLER_OUTPUT_BYTES_MAX: usize = 500;
const HANDLER_TIMEOUT: Duration = Duration::from_secs(600);

/// Runs a drbd.conf handler for a device through `drbdadm HANDLER minor-N`, as the kernel does.
pub fn run_handler(root: &Root, name: &str, minor: u32) -> Option<i32> {
    let device = format!("minor-{minor}");
    let arguments = ["drbdadm", name, &device];
    let program = Program {
        // This resolves to the running program, even if a package upgrade has replaced its file.
        path: Path::new("/proc/self/exe"),
        arguments: &arguments,
        variables: &[(ROOT_VARIABLE, root.dir().as_os_str()), (handler::NODE_CALLER_VARIABLE, name.as_ref())],
        input: "",
        limit: HANDLER_TIMEOUT,
        output_bytes_max: 1 << 20,
    };

    match program.run() {
        Ok(finished) => {
            let output = finished.last(HANDLER_OUTPUT_BYTES_MAX);
            if finished.status.code() == Some(handler::EXIT_HANDLER_NOT_RUN) {
                tracing::warn!(minor, handler = name, output = %ha_conf::fence_agent::sanitize(output.trim()), "handler was not run");
                // A handler that could not run must not veto a resync, so `before-resync-*` counts as successful. Every other handler
                // counts as failed, because it has not fenced or unfenced anything.
                return Some(i32::from(!name.starts_with("before-resync")));
            }

            if !finished.status.success() && !output.trim().is_empty() {
                tracing::info!(minor, handler = name, output = %ha_conf::fence_agent::sanitize(output.trim()), "handler failed");
            }

            finished.status.code()
        }
        Err(e) => {
            tracing::error!(minor, handler = name, error = %e, "cannot run the handler");
            None
        }
    }
}
