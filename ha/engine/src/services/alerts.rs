//! Runs alert programs for events, with the environment variables that Pacemaker passes to its alert agents.

use std::ffi::OsStr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{SyncSender, TrySendError, sync_channel};
use std::time::Duration;

use base::{Root, SharedSort};
use ha_services::manager::ManagerEvent;
use runtime::service::program::Program;

const ALERTS_DIR: &str = "/etc/plinth/alerts.d";
/// The maximum number of events that can queue behind slow programs.
const QUEUED_EVENTS_MAX: usize = 1024;
const ALERT_TIMEOUT: Duration = Duration::from_secs(30);
const OUTPUT_BYTES_MAX: u64 = 64 << 10;

type Variables = Vec<(&'static str, String)>;

pub(crate) struct Alerts {
    queue: SyncSender<Variables>,
    is_full: bool,
}

impl Alerts {
    pub fn start(root: &Root) -> Result<Alerts, crate::services::SpawnError> {
        let (queue, receiver) = sync_channel::<Variables>(QUEUED_EVENTS_MAX);
        let directory = root.join(ALERTS_DIR);
        crate::services::spawn("services-alert", move || {
            for variables in receiver {
                for path in programs(&directory).iter() {
                    run(path, &variables);
                }
            }
        })?;

        Ok(Alerts { queue, is_full: false })
    }

    pub fn notify(&mut self, event: &ManagerEvent) {
        let mut variables = match event {
            ManagerEvent::Result {
                resource, node, operation, interval_ms, code, expected, took_ms, ..
            } => vec![
                ("CRM_alert_kind", "resource".into()),
                ("CRM_alert_node", node.clone()),
                ("CRM_alert_rsc", resource.clone()),
                ("CRM_alert_task", operation.as_str().into()),
                ("CRM_alert_interval", interval_ms.to_string()),
                ("CRM_alert_rc", code.number().to_string()),
                ("CRM_alert_target_rc", expected.number().to_string()),
                ("CRM_alert_desc", code.description().into()),
                ("CRM_alert_exec_time", took_ms.to_string()),
            ],
            ManagerEvent::Node { id, name, is_member } => vec![
                ("CRM_alert_kind", "node".into()),
                ("CRM_alert_node", name.clone()),
                ("CRM_alert_nodeid", id.to_string()),
                ("CRM_alert_desc", if *is_member { "member" } else { "lost" }.into()),
            ],
            ManagerEvent::Message(..) => return,
        };

        variables.push(("CRM_alert_timestamp_epoch", (crate::services::unix_ms() / 1000).to_string()));
        let is_full = matches!(self.queue.try_send(variables), Err(TrySendError::Full(_)));
        if !std::mem::replace(&mut self.is_full, is_full) && is_full {
            tracing::warn!(
                directory = ALERTS_DIR,
                "dropping alert events because the alert programs are too slow"
            );
        }
    }
}

/// Returns the programs sorted by name. Like run-parts, it skips files that editors and package managers leave behind.
fn programs(directory: &Path) -> Vec<PathBuf> {
    let is_program = |path: &PathBuf| {
        let name = path.file_name().and_then(OsStr::to_str).unwrap_or(".");
        let is_leftover = name.starts_with('.') || name.ends_with('~') || name.contains(".dpkg-");
        !is_leftover
            && path.metadata().is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0)
    };

    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let mut all: Vec<PathBuf> = entries.map(|entry| entry.path()).filter(is_program).collect();
    all.shared_sort();
    all
}

fn run(path: &Path, variables: &Variables) {
    let variables: Vec<(&str, &OsStr)> =
        variables.iter().map(|(name, value)| (*name, OsStr::new(value))).collect();
    let program = Program {
        path,
        arguments: &[],
        variables: &variables,
        input: "",
        limit: ALERT_TIMEOUT,
        output_bytes_max: OUTPUT_BYTES_MAX,
    };

    match program.run() {
        Ok(exit) if exit.status.success() => {}
        Ok(exit) => {
            tracing::warn!(path = %path.display(), status = %exit.status, output = %exit.last(200), "alert program failed");
        }
        Err(e) => tracing::warn!(error = %e, "alert program failed"),
    }
}
