//! `plinth provide`: waits for a device during boot, before it is mounted. The daemon is ready long before its devices, which
//! depend on sessions, peers and quorum.

use std::ffi::OsString;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use attach::api::{Attach, AttachRequest, ListDevices};
use clap::Parser;
use clvm_api::helper::{Activate, ActivationMode, HelperError, Volumes};
use serde_json::json;
use tool::LONG_REQUEST_TIMEOUT;

use super::common::{CommonArgs, command, print_json};
use crate::node::status::DeviceView;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Wait until a device can be mounted, and print its name. A logical volume is activated as soon as its disks are available.
#[derive(Debug, Parser)]
#[command(name = "plinth provide", version)]
struct Arguments {
    /// Device name as `plinth devices` will list it, or the path of a file or block device
    name: String,
    /// Prepare for a kernel file system: activate a logical volume exclusively on this node, attach the device, and print the path of
    /// its block device. Without this option, the command prepares for GFS2, and a cluster node also waits for quorum.
    #[arg(long)]
    attach: bool,
    /// Accept a read-only device, such as a replica in the secondary role
    #[arg(long)]
    read_only: bool,
    /// Maximum time to wait
    #[arg(long, value_name = "SECONDS", default_value_t = 300)]
    timeout: u32,
    #[command(flatten)]
    common: CommonArgs,
}

/// Runs the command and returns its exit code.
pub fn main(arguments: &[OsString]) -> i32 {
    command("provide", arguments, |a: Arguments| {
        let started = Instant::now();
        let mut reported = String::new();

        while let Some(reason) = a.unready_reason()? {
            if started.elapsed().as_secs() >= a.timeout.into() {
                bail!("{} is not ready after {} s: {reason}", a.name, a.timeout);
            }

            if reason != reported {
                eprintln!("plinth provide: waiting for {}: {reason}", a.name);
                reported = reason;
            }

            std::thread::sleep(POLL_INTERVAL);
        }

        let mut path = a.name.clone();
        if a.attach {
            let body = AttachRequest { name: a.name.clone(), backend: None, read_only: a.read_only };
            path = a.common.request::<Attach>(&body, LONG_REQUEST_TIMEOUT)?.path.display().to_string();
        }

        if a.common.json {
            return print_json(&json!({ "name": a.name, "path": path }));
        }

        println!("{path}");
        Ok(())
    })
}

impl Arguments {
    /// The reason why the device cannot be mounted yet, or `None` if it is ready.
    fn unready_reason(&self) -> Result<Option<String>> {
        let mut found = self.device()?;
        if !self.attach && crate::node::cluster::is_configured(&self.common.root()) {
            match self.common.cluster()? {
                None => return Ok(Some("this node is not in a cluster".into())),
                Some(cluster) if !cluster.quorum.quorate => return Ok(Some(cluster.quorum.reason)),
                Some(_) => {}
            }
        }

        if found.is_none() && Path::new(&self.name).exists() {
            return Ok(None);
        }

        if found.is_none()
            && let Some(volume) = Volumes::at(&self.name)
        {
            let output = self.activate(volume)?;
            found = self.device()?;

            if found.is_none() && !output.is_empty() {
                return Ok(Some(output));
            }
        }

        Ok(match found {
            None => Some("`plinth devices` does not list it".into()),
            Some(device) if device.fenced => Some("the replica is not primary on this node".into()),
            Some(device) if device.read_only && !self.read_only => {
                Some("the device is read-only (for example, a replica in the secondary role)".into())
            }
            Some(_) => None,
        })
    }

    fn device(&self) -> Result<Option<DeviceView>> {
        let devices: Vec<DeviceView> = self.common.query::<ListDevices>()?;
        let matches_name = |name: &String| {
            *name == self.name
                || Volumes::at(name).is_some_and(|volume| Some(volume) == Volumes::at(&self.name))
        };

        Ok(devices
            .into_iter()
            .find(|device| matches_name(&device.name) || device.aliases.iter().any(matches_name)))
    }

    /// Tries to activate the volume, and returns the reason why it may still be inactive.
    fn activate(&self, volumes: Volumes) -> Result<String> {
        let mode = if self.attach { ActivationMode::Exclusive } else { ActivationMode::Shared };
        let request = Activate { volumes, mode, allows_partial: false };

        match clvm_api::helper::call(
            Path::new("/proc/self/exe"),
            &self.common.root(),
            request,
            LONG_REQUEST_TIMEOUT,
        ) {
            Ok(reason) | Err(HelperError::Failed(reason)) => Ok(reason),
            Err(error) => Err(error.into()),
        }
    }
}
