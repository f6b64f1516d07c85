//! Applies the process's file, in plinthd or in this process.

use std::io::ErrorKind;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use base::Root;
use lvs_core::model::desired::DesiredConfig;
use lvs_core::model::vrrp::{VrrpConfig, VrrpInstanceView};
use lvs_engine::api::{KeepalivedStart, KeepalivedStartReply, NamespaceId, op};
use lvs_engine::vrrp::VirtualRouters;
use runtime::control::{CallError, Failure};
use tool::LONG_REQUEST_TIMEOUT;

use super::ConfigFile;
use crate::chunked_reply::request_chunked;

/// Where the file runs. The choice is made once, at startup.
pub enum Runner {
    /// In the plinthd of this root.
    Daemon(Root),
    /// In this process, because its network namespace has no plinthd.
    Local(VirtualRouters),
}

fn is_daemon_down(error: &CallError) -> bool {
    matches!(error, CallError::NoDaemon { source, .. } if matches!(source.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused))
}

impl Runner {
    pub fn start(root: &Root, file: &ConfigFile, config: &DesiredConfig) -> Result<Runner> {
        let path = &file.path;
        let options = file.options.clone();
        let request = KeepalivedStart { file: path.clone(), options, namespace: NamespaceId::current()? };
        match tool::request::<op::StartKeepalived>(root, &request, LONG_REQUEST_TIMEOUT) {
            Ok(KeepalivedStartReply::Loaded) => {
                tracing::info!("plinthd has loaded {path}, and logs its events; see `plinth lvs status`");
                return Ok(Runner::Daemon(root.clone()));
            }
            Ok(KeepalivedStartReply::OtherNamespace) => {}
            // plinthd would run a linked file a second time when it starts.
            Err(error) if is_daemon_down(&error) => lvs_engine::check_not_linked(root, path)?,
            Err(error) => return Err(error.into()),
        }

        let routers = VirtualRouters::start(Arc::new(|| true)).context("cannot start VRRP")?;
        let mut runner = Runner::Local(routers);
        runner.reload(config)?;
        tracing::info!("running {path} in this process, because this network namespace has no plinthd");
        Ok(runner)
    }

    /// Applies a new version of the file. plinthd reads the file itself.
    pub fn reload(&mut self, config: &DesiredConfig) -> Result<()> {
        match self {
            Runner::Daemon(root) => drop(tool::request::<op::Reload>(root, &(), LONG_REQUEST_TIMEOUT)?),
            Runner::Local(routers) => {
                ensure!(
                    config.services.is_empty() && config.sync.is_none() && config.timeouts.is_none(),
                    "virtual_server, lvs_sync_daemon and lvs_timeouts need a plinthd in keepalived's network namespace; start \
                     plinthd there before keepalived, or use --vrrp to run only the virtual routers"
                );
                apply(routers, &config.vrrp)?;
            }
        }
        Ok(())
    }

    /// Returns the state of the instances that `config` defines.
    pub fn instances(&self, config: &DesiredConfig) -> Result<Vec<VrrpInstanceView>> {
        let mut views = match self {
            Runner::Daemon(root) => {
                request_chunked::<op::Status, _>(root, &(), |status| &mut status.services)?.routers
            }
            Runner::Local(routers) => routers.views(),
        };

        views.retain(|view| config.vrrp.instances.iter().any(|instance| instance.name == view.name));
        Ok(views)
    }

    /// Releases the file's addresses, routes and rules, including the static ones.
    pub fn stop(self) -> Result<()> {
        match self {
            Runner::Daemon(root) => {
                match tool::request::<op::StopKeepalived>(&root, &(), LONG_REQUEST_TIMEOUT) {
                    // plinthd releases all addresses when it shuts down.
                    Err(CallError::Refused(failure)) if failure.kind == Failure::STOPPING => Ok(()),
                    // A stopped plinthd holds no virtual address, and the next one skips the files of processes that have exited.
                    Err(error) if !is_daemon_down(&error) => {
                        Err(error).context("cannot unload the file from plinthd")
                    }
                    _ => Ok(()),
                }
            }
            Runner::Local(mut routers) => apply(&mut routers, &VrrpConfig::default()),
        }
    }
}

fn apply(routers: &mut VirtualRouters, config: &VrrpConfig) -> Result<()> {
    routers.set(config);
    ensure!(routers.wait_until_applied(), "the VRRP thread has stalled");
    Ok(())
}
