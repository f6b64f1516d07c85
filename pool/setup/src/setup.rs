//! What all procedures on a pool share.
use anyhow::{Result, anyhow};
use base::Root;
use ha_conf::draft::{Draft, Element};
use ha_engine::services::operations::{GetConfiguration, WaitUntilSettled};
use ha_services::manager::api::WaitRequest;
use pool_api::PoolClient;
use pool_api::operations::{DiskAction, DiskRequest, PoolDefinition};
use pool_catalog::api::{KeySource, Outcome};
use runtime::control;

use crate::cluster::runner::Runner;
use crate::cluster::service::{ServiceSpec, open_draft, primitive};
use crate::cluster::steps::{Host, Plan, Step};

/// Runs procedures on one pool.
pub struct PoolSetup {
    /// The pool.
    pub name: String,
    /// Whether data on new disks may be destroyed.
    pub overwrite: bool,
    /// The format of a new pool, instead of the latest one. Only tests set it.
    pub format: Option<u32>,
    /// How many disks a new pool gets after its first one.
    pub further_disks: u32,
    /// Encrypts a new pool.
    pub encryption: Option<KeySource>,
    /// The local daemon.
    pub client: PoolClient,
    /// Applies the steps, and collects them and the warnings.
    pub runner: Runner,
}

/// The cluster resource that serves a pool.
pub(crate) fn pool_resource(service: &ServiceSpec, device: &str, extra: (&str, &str)) -> Element {
    let parameters = [
        ("pool", service.name.as_str()),
        ("device", device),
        ("iqn", &service.iqn()),
        ("portals", &service.portals()),
        extra,
    ];
    let timeout = |operation| Element::new("op").with("name", operation).with("timeout", "60s");

    primitive(&service.name, "pool", "pool", &parameters, "2s")
        .with_child(timeout("start"))
        .with_child(timeout("stop"))
}

impl PoolSetup {
    pub(crate) fn root(&self) -> Root {
        self.runner.hosts.root().clone()
    }

    pub(crate) fn is_dry_run(&self) -> bool {
        self.runner.options.dry_run
    }

    pub(crate) fn warn(&mut self, warning: impl Into<String>) {
        self.runner.warnings.push(warning.into());
    }

    pub(crate) fn definition(&self) -> Result<PoolDefinition> {
        Ok(self.client.own_definition(&self.name)?)
    }

    /// The pool's definition, if a daemon is running and knows the pool.
    pub(crate) fn existing(&self) -> Result<Option<PoolDefinition>> {
        let has_daemon = control::ControlClient::connect(&self.root()).is_ok();
        Ok(if has_daemon { self.client.definition(&self.name)? } else { None })
    }

    pub(crate) fn disk_request(&self, action: DiskAction) -> DiskRequest {
        DiskRequest {
            format: self.format,
            further_disks: self.further_disks,
            encryption: self.encryption.clone(),
            ..DiskRequest::new(&self.name, action)
        }
    }

    /// Changes a disk of this host.
    pub(crate) fn manage_disk(&mut self, description: &str, action: DiskAction) -> Result<Outcome> {
        let request = self.disk_request(action);
        Ok(self.runner.perform(description, || Ok(self.client.manage_disk(&request)?))?.unwrap_or_default())
    }

    pub(crate) fn apply_here(&mut self, step: Step) -> Result<()> {
        self.runner.apply(&Plan { steps: vec![(Host::local(), step)] })
    }

    pub(crate) fn wait_for_service(&mut self) -> Result<()> {
        self.apply_here(Step::WaitForService(self.name.clone()))
    }

    /// Waits until the cluster has acted on this version of cluster.conf.
    pub(crate) fn wait_until_settled(&self, config_version: u64) -> Result<()> {
        if !self.is_dry_run() {
            let wait =
                WaitRequest { config_version, limit_ms: tool::LONG_REQUEST_TIMEOUT.as_millis() as u64 };
            tool::request::<WaitUntilSettled>(&self.root(), &wait, 2 * tool::LONG_REQUEST_TIMEOUT)?;
        }

        Ok(())
    }

    /// The cluster.conf that the cluster uses.
    pub(crate) fn open_configuration(&self) -> Result<Draft> {
        let text = tool::request::<GetConfiguration>(&self.root(), &(), tool::SHORT_REQUEST_TIMEOUT);
        open_draft(&text.map_err(|error| {
            anyhow!("{error}; this pool needs a running cluster, such as one from `pcs cluster setup`")
        })?)
    }

    /// The file that records that the pool was empty, and that its disks may be erased.
    pub(crate) fn deletion_marker(&self) -> String {
        format!("/etc/drbd.d/{}.deleting", self.name)
    }

    /// Whether a deletion from this host was interrupted.
    pub(crate) fn is_being_deleted(&self) -> bool {
        self.root().join(self.deletion_marker()).exists()
    }
}
