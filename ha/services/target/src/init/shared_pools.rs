//! Adds and removes the cluster service of a pool on a shared disk.

use anyhow::{Result, anyhow, ensure};
use ha_agents::AddressLocality;
use ha_conf::draft::{Draft, Element};
use ha_engine::operations::ConfigureCluster;
use ha_manager::api::WaitRequest;
use ha_node::api::ConfigureRequest;
use ha_runner::operations::{GetConfiguration, WaitUntilSettled};

use super::executor::{StepAction, StepHost};
use super::pools::{PoolSetup, Replication};
use super::{InitOptions, files};

impl PoolSetup<'_, '_> {
    fn open_configuration(&self) -> Result<Draft> {
        let text = tool::request::<GetConfiguration>(&self.t.root, &(), tool::SHORT_REQUEST_TIMEOUT)
            .map_err(|e| {
                anyhow!("{e}; a shared pool needs a running cluster, such as one from `pcs cluster setup`")
            })?;
        Draft::open(&text).map_err(|e| anyhow!("{e}"))
    }

    /// Returns the new version.
    fn commit_configuration(&self, mut draft: Draft) -> Result<u64> {
        draft.set_version(draft.version() + 1);
        let request = ConfigureRequest { text: draft.text()? };
        Ok(tool::request::<ConfigureCluster>(&self.t.root, &request, tool::LONG_REQUEST_TIMEOUT)
            .map_err(|e| anyhow!("{e}"))?
            .to)
    }

    /// Adds the service, unless it exists. `format` runs after all checks, and returns the pool's UUID.
    pub fn create_shared(
        &self,
        disk: &str,
        iqn: Option<String>,
        options: Replication,
        format: impl FnOnce() -> Result<String>,
    ) -> Result<()> {
        let (name, prefer, mut draft) = (self.name, options.prefer, self.open_configuration()?);
        let options = InitOptions { iqn, address: options.address, ..self.options() };
        let group = |uuid: &str| files::service_group(&options, disk, &[("uuid", uuid)]);
        if let Some(existing) = draft.resource(name) {
            let settings = |group: &Element| {
                let parameters =
                    group.children().flat_map(|resource| resource.children_named("params")).next();
                parameters.map(|parameters| {
                    ["pool", "device", "iqn", "portals"].map(|key| parameters.text(key).to_owned())
                })
            };
            ensure!(
                settings(existing) == settings(&group("")),
                "the cluster already has a service {name} with other settings"
            );
        } else {
            let rm = ha_conf::rm::read(&draft.text()?).map(|reading| reading.rm).unwrap_or_default();
            for ip in options.address.iter().map(|address| address.ip) {
                let is_taken = rm
                    .resources
                    .iter()
                    .flat_map(|resource| &resource.parameters)
                    .any(|(_, value)| value.parse() == Ok(ip));
                ensure!(
                    !is_taken && AddressLocality::of(ip)? == AddressLocality::OnLink,
                    "invalid --address {ip}: expected an unused address in one of this host's subnets"
                );
            }
            for value in [disk, &files::iqn(&options)] {
                let user = rm.resources.iter().find(|resource| {
                    resource.parameters.iter().any(|(_, used)| used.eq_ignore_ascii_case(value))
                });
                user.map_or(Ok(()), |resource| {
                    Err(anyhow!("the cluster's resource {} already uses {value}", resource.name))
                })?;
            }
            // An empty update proves that the cluster accepts changes. Of two concurrent commands, it lets only one add its service.
            draft.set_version(
                self.commit_configuration(draft.clone())
                    .map_err(|e| e.context("cannot update cluster.conf, so the disk was not changed"))?,
            );
            if let Some(node) = prefer {
                let node = draft
                    .node(&node)
                    .ok_or_else(|| anyhow!("invalid --prefer {node}: the cluster has no such node"))?;
                draft
                    .rm_mut()
                    .push(Element::new("location").with("rsc", name).with("node", &node).with("score", "50"));
            }
            // After an outage of the disk, every node has failed to start the pool, and has to try again.
            draft.rm_mut().push(group(&format()?).with("failure-timeout", "60s"));
            self.commit_configuration(draft)?;
        }
        StepHost::Local(&self.t.root, self.daemon).execute(StepAction::WaitForService(name.to_owned()))
    }

    /// Removes the service, and waits until no node runs it.
    pub fn delete_shared(&self) -> Result<()> {
        let mut draft = self.open_configuration()?;
        draft.delete(self.name)?;
        let wait = WaitRequest {
            config_version: self.commit_configuration(draft)?,
            limit_ms: tool::LONG_REQUEST_TIMEOUT.as_millis() as u64,
        };
        let status = tool::request::<WaitUntilSettled>(&self.t.root, &wait, 2 * tool::LONG_REQUEST_TIMEOUT)
            .map_err(|e| anyhow!("{e}"))?;
        let is_running =
            status.instances.iter().any(|instance| instance.resource == format!("{}-pool", self.name));
        ensure!(
            status.settled && !is_running,
            "the pool has not stopped, so its disk was not erased; see `pcs status`"
        );
        Ok(())
    }
}
