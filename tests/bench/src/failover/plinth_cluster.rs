//! The Plinth cluster: two nodes and a witness, as set up by `plinth ha init`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use ha_cluster::node::api::FailoverBudget;
use interop::ha_pair::{HaPair, WITNESS_HOST};
use interop::log::{self, LogLine};
use interop::star_network::StarNetwork;
use interop::target::{Programs, sparse_file};

use super::{ClusterUnderTest, DISK_BYTES, FailoverTrigger};

/// The whole cluster. Its daemons are stopped on drop.
pub struct PlinthCluster<'a>(HaPair<'a>);

impl<'a> PlinthCluster<'a> {
    /// Starts the cluster. `init` holds additional options for `plinth ha init`.
    pub fn start(star: &'a StarNetwork, programs: &Programs, dir: &Path, init: &str) -> Result<Self> {
        let disks = [1, 2].map(|id| dir.join(format!("disk{id}")));
        disks.iter().try_for_each(|disk| sparse_file(disk, DISK_BYTES))?;

        let pair = HaPair::start(star, programs, dir, disks)?;
        pair.init_ok(1, &format!("--witness {} {init}", WITNESS_HOST.address()))?;
        Ok(PlinthCluster(pair))
    }

    /// Returns the failover budget that the daemon computes from its timers.
    pub fn budget(&self) -> Result<FailoverBudget> {
        let output = self.0.node(1).plinth(&["cluster", "status", "--json"])?.output()?;
        let status: serde_json::Value =
            serde_json::from_str(&output.stdout).with_context(|| output.text())?;
        let budget = serde_json::from_value(status["cluster"]["budget"].clone());

        budget.with_context(|| format!("no budget in {status}"))
    }
}

impl ClusterUnderTest for PlinthCluster<'_> {
    fn versions(&self) -> Result<String> {
        Ok(self.0.node(1).plinth(&["--version"])?.success()?.stdout.trim().to_owned())
    }

    fn log_in(&self) -> Result<PathBuf> {
        Ok(self.0.log_in()?.1)
    }

    fn wait_until_healthy(&self) -> Result<u8> {
        self.0.wait_until_healthy()
    }

    fn crash(&mut self, id: u8, fault: FailoverTrigger) -> Result<()> {
        if fault == FailoverTrigger::PowerOff { self.0.power_off(id) } else { self.0.node_mut(id).kill() }
    }

    fn move_to(&self, id: u8) -> Result<()> {
        self.0.move_to(id)
    }

    fn wait_for_takeover(&self, id: u8, since: Duration) -> Result<Vec<LogLine>> {
        self.0.wait_for_takeover(id)?;
        Ok(log::read(self.0.node(id).log())?.into_iter().filter(|line| line.at >= since).collect())
    }

    fn step_end_markers(&self) -> [&'static str; 4] {
        [
            "[TOTEM] entering GATHER",
            "[SYNC] This node is within the primary component",
            "\" success",
            "opened the target for logins",
        ]
    }

    fn restart(&mut self, id: u8, fault: FailoverTrigger) -> Result<()> {
        if fault == FailoverTrigger::PowerOff { self.0.power_on(id) } else { self.0.node_mut(id).launch() }
    }

    fn logs(&self) -> String {
        self.0.logs()
    }
}
