//! `plinth provide`: waits for a device during boot, before it is mounted. The daemon is ready long before its devices, which
//! depend on sessions, peers and quorum.

use std::ffi::OsString;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use attach::api::{Attach, AttachRequest, ListDevices};
use clap::Parser;
use serde_json::json;
use service::program::Program;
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
        let (started, mut reported) = (Instant::now(), String::new());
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
            && let Some(volume) = volume_of(&self.name)
        {
            let output = self.activate(&volume)?;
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
            *name == self.name || volume_of(name).is_some_and(|volume| Some(volume) == volume_of(&self.name))
        };
        Ok(devices
            .into_iter()
            .find(|device| matches_name(&device.name) || device.aliases.iter().any(matches_name)))
    }

    /// Runs lvchange to activate the volume, and returns its output as one line.
    fn activate(&self, volume: &str) -> Result<String> {
        let root = self.common.root();
        let lvchange = Program {
            path: Path::new("/proc/self/exe"),
            arguments: &["lvchange", if self.attach { "-aey" } else { "-asy" }, "--", volume],
            variables: &[(base::root::ROOT_VARIABLE, root.dir().as_os_str())],
            input: "",
            limit: LONG_REQUEST_TIMEOUT,
            output_bytes_max: 1 << 20,
        };
        Ok(lvchange.run()?.last(500).split_whitespace().collect::<Vec<_>>().join(" "))
    }
}

/// Converts `/dev/VG/LV` or `/dev/mapper/VG-LV` to `VG/LV`.
fn volume_of(name: &str) -> Option<String> {
    let (directory, last) = name.strip_prefix("/dev/")?.split_once('/')?;
    if last.contains('/') {
        return None;
    }
    if directory != "mapper" {
        return Some(format!("{directory}/{last}"));
    }
    // A double dash is an escaped dash within a name.
    let pieces: Vec<String> = last.split("--").map(|piece| piece.replace('-', "/")).collect();
    Some(pieces.join("-")).filter(|volume| volume.matches('/').count() == 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volume_is_recognized_by_vg_path_and_mapper_name() {
        for name in ["/dev/my-data/home", "/dev/mapper/my--data-home"] {
            assert_eq!(volume_of(name).as_deref(), Some("my-data/home"));
        }
        for name in ["/dev/drbd0", "/dev/disk/by-id/scsi-1", "/dev/mapper/mpatha", "/srv/a/b"] {
            assert_eq!(volume_of(name), None);
        }
    }
}
