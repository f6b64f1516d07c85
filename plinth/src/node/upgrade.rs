//! Finishes an upgrade whose command has rebooted this node, and reports an upgrade that has stopped.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use base::Root;
use pool_setup::site::{Site, UpgradeRecord};
use runtime::task;
use tool::Terminal;

use super::context::NodeContext;
use super::status::{DaemonStatus, Problems};
use super::subsystem::Subsystem;

/// The subsystem behind `plinth cluster upgrade`.
pub struct Upgrade;

#[derive(Default)]
struct HasStarted(AtomicBool);

fn finish(root: Root) -> anyhow::Result<()> {
    let terminal = Terminal {
        input: &mut std::io::empty(),
        out: &mut std::io::sink(),
        is_stdout: false,
        err: &mut std::io::sink(),
        root,
        variables: tool::variables(),
    };

    if UpgradeRecord::read(&terminal.root)?.is_some_and(|record| record.is_in_progress()) {
        let announce = |host: &str, step: &str| tracing::info!(host, "upgrade: {step}");
        Site::open(&terminal, &announce)?.continue_after_boot()?;
    }
    Ok(())
}

impl Subsystem for Upgrade {
    fn name(&self) -> &'static str {
        "upgrade"
    }

    fn start(&self, context: &Arc<NodeContext>) -> anyhow::Result<()> {
        if self.is_running(context) {
            return Ok(());
        }

        let root = context.root.clone();
        task::detach("upgrade", move || {
            if let Err(error) = finish(root) {
                tracing::warn!("not finishing the upgrade: {error:#}");
            }
        })?;

        context.state::<HasStarted>().0.store(true, Ordering::Release);
        Ok(())
    }

    fn is_running(&self, context: &NodeContext) -> bool {
        context.state::<HasStarted>().0.load(Ordering::Acquire)
    }

    fn status(&self, context: &NodeContext, _status: &mut DaemonStatus, problems: &mut Problems) {
        match UpgradeRecord::read(&context.root) {
            Ok(record) => problems.missing.extend(record.and_then(|record| record.problem())),
            Err(error) => problems.failures.push(format!("cannot read the upgrade's progress: {error:#}")),
        }
    }

    /// The next daemon continues from the record.
    fn stop(&self, _context: &NodeContext, _limit: Duration) {}
}
