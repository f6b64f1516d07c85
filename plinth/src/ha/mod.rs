//! `plinth ha`: connects ha_target::init to the daemon's queries.

use std::ffi::OsString;

use attach::api::ListDevices;
use base::Root;
use control::CallError;
use ha_target::init::{self, DaemonFacts, DaemonQueries, DeviceFacts, EngineFacts};
use target_cluster::LedgerReport;
use target_daemon::operations::ListUnits;
use tool::Terminal;

use crate::node::status::{DaemonStatus, DeviceView, GetStatus};

/// Runs the command and returns its exit code.
pub fn main(args: &[OsString]) -> i32 {
    Terminal::run("plinth ha", args, |args, t| init::run(args, t, &ControlSocket))
}

/// Runs `plinth pool`, which shares its setup steps with `plinth ha init`.
pub fn pool(args: &[OsString]) -> i32 {
    Terminal::run("plinth pool", args, |args, t| pool_ctl::pool(args, t, &ControlSocket))
}

struct ControlSocket;

impl DaemonQueries for ControlSocket {
    fn status(&self, root: &Root) -> Result<DaemonFacts, CallError> {
        let status: DaemonStatus = tool::query::<GetStatus>(root)?;
        let engines = status.engines.into_iter().map(|e| EngineFacts {
            name: e.engine,
            is_running: e.running,
            reason: e.down_reason,
        });
        let witnessed = status.witness.into_iter().flat_map(|witness| witness.clusters);
        Ok(DaemonFacts {
            pid: status.pid,
            engines: engines.collect(),
            witnessed_clusters: witnessed.map(|cluster| cluster.name).collect(),
        })
    }

    fn devices(&self, root: &Root) -> Result<Vec<DeviceFacts>, CallError> {
        let facts = |device: DeviceView| DeviceFacts {
            names: std::iter::once(device.name).chain(device.aliases).collect(),
            attached: device.attached,
        };
        Ok(tool::query::<ListDevices>(root)?.into_iter().map(facts).collect())
    }

    fn lun_state(&self, root: &Root) -> Result<LedgerReport, CallError> {
        tool::request::<ListUnits>(root, &(), tool::LONG_REQUEST_TIMEOUT)
    }
}
