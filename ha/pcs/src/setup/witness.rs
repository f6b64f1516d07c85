//! Adds and removes a cluster's witness, which takes the place of Corosync's quorum device.

use std::time::Duration;

use crate::error::diagnostics_to_error;
use crate::error::{Result, refuse};
use crate::host::membership_change::MembershipChange;
use crate::host::{NodeRequest, files};
use crate::session::Session;

/// How long the nodes may take to reach a new witness.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);

impl Session<'_, '_> {
    fn cluster_key(&self) -> Result<Vec<u8>> {
        files::read_key(&self.t.root)?
            .ok_or_else(|| format!("{} does not exist", ha_engine::cluster::KEY_PATH).into())
    }

    /// Makes the host at `address` the witness. By default, it has one vote fewer than there are nodes.
    pub fn add_witness(&mut self, address: &str, votes: Option<u32>) -> Result {
        let Some((host, _)) = ha_conf::server(address) else {
            return refuse(format!("invalid quorum device {address:?}: expected a host name or an address"));
        };

        let change = MembershipChange::AddWitness { address: address.into(), votes };
        self.check_change(&change)?;

        let hosts = self.hosts();
        let cluster = self.running_cluster()?.name;
        hosts.call::<()>(host, &NodeRequest::AddWitnessKey { cluster, key: self.cluster_key()? })?;
        self.change_membership(&hosts.local_name(), change)?;

        let is_online = || match self.running_cluster()?.disk {
            Some(device) if device.online => Ok(()),
            device => refuse(device.map(|device| device.state).unwrap_or_default()),
        };
        match tool::retry(Some(CONNECT_TIMEOUT), is_online) {
            Ok(()) => self.report.add_message(format!("{host}: quorum device added")),
            Err(reason) => self.report.warn(format!(
                "the quorum device was added, but is offline ({reason}); open TCP port {} on {host}",
                ha_conf::server(address)
                    .and_then(|(_, port)| port)
                    .unwrap_or(ha_engine::cluster::witness::PORT)
            )),
        }

        Ok(())
    }

    pub fn remove_witness(&mut self) -> Result {
        self.check_change(&MembershipChange::RemoveWitness)?;
        let hosts = self.hosts();
        let conf = ha_conf::parse(&self.text()?).map_err(diagnostics_to_error)?;
        self.change_membership(&hosts.local_name(), MembershipChange::RemoveWitness)?;
        self.report.add_message("quorum device removed");

        let address = conf.quorumd.and_then(|device| device.witness).unwrap_or_default();

        // The host may also be a storage server that fences nodes with the same key.
        let fences =
            conf.devices.values().any(|device| ha_conf::agent_name(device) == ha_conf::STORAGE_AGENT);
        let Some((host, _)) = ha_conf::server(&address).filter(|_| !fences) else { return Ok(()) };
        let request = NodeRequest::RemoveWitnessKey { cluster: conf.name.clone(), key: self.cluster_key()? };
        if let Err(error) = hosts.call::<()>(host, &request).or_else(|_| hosts.call_server(host, &request)) {
            self.report.warn(format!(
                "delete {}/{} on {host} yourself: {error}",
                ha_engine::cluster::witness::KEYS_DIR,
                conf.name
            ));
        }

        Ok(())
    }
}
