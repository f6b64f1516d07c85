//! Writes a volume's contents to standard output: `cat_volume GROUP VOLUME PV...`, where the PVs are files or devices. Run it on
//! copies of the PVs, because it resyncs raid images that may differ, as the node daemon does.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

use std::collections::BTreeMap;
use std::error::Error;
use std::io::Write;
use std::path::Path;
use std::sync::Arc;

use block::Registry;
use clvm_api::store::scanner::{DEVICE_SCAN_TIMEOUT, scan_selected};
use clvm_engine::api::ActivateRequest;
use clvm_engine::{HostError, JoinError, ReplicatedDevice, VolumeEngine, VolumeHost};
use reactor::BlockingDevice;

struct NoDaemon;

impl VolumeHost for NoDaemon {
    fn stacked(&self) -> Vec<ReplicatedDevice> {
        Vec::new()
    }
    fn configured_backing_disks(&self) -> Result<Vec<String>, HostError> {
        Ok(Vec::new())
    }

    fn wait_for_join(&self, _: std::time::Duration) -> Result<bool, JoinError> {
        Ok(false)
    }

    fn check_fencing(&self, _: &str) -> Result<(), HostError> {
        Ok(())
    }

    fn holds_reservation(&self, _: &str) -> bool {
        false
    }

    fn share_reservation(&self, _: &str) {}

    fn reserve(&self, _: &str, _: ha_locks::Mode, _: std::time::Duration) -> Result<(), HostError> {
        Ok(())
    }
    fn release_reservation(&self, _: &str) {}
    fn users(&self, _: &str) -> Vec<String> {
        Vec::new()
    }
    fn device_removing(&self, _: &str) {}
    fn device_added(&self, _: &str) {}
    fn device_removed(&self, _: &str) {}
    fn renamed(&self, _: &str, _: &str) {}
}

fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [group, volume, pvs @ ..] = &arguments[..] else { return Err("GROUP VOLUME PV...".into()) };
    let opened = pvs.iter().map(|path| clvm_api::store::open(Path::new(path))).collect::<Result<_, _>>()?;
    let scan = scan_selected(opened, DEVICE_SCAN_TIMEOUT);
    let devices = scan.devices.iter().zip(&scan.pvs);
    let devices: BTreeMap<String, String> = devices
        .filter_map(|(device, pv)| Some((pv.as_ref()?.label.uuid.to_string(), device.name().to_owned())))
        .collect();

    let test_dir = std::env::temp_dir().join(format!("cat_volume.{}", std::process::id()));
    let registry = Arc::<Registry>::default();
    let volumes = VolumeEngine::new(base::Root::new(&test_dir), Arc::clone(&registry), Arc::new(NoDaemon));

    let request = ActivateRequest {
        group: group.clone(),
        volumes: vec![volume.clone()],
        devices,
        partial: false,
        degraded: true,
        ..ActivateRequest::default()
    };

    volumes.activate(&request)?;
    let active_volume = volumes.list().into_iter().find(|active| active.name == *volume);
    eprintln!("{:?}", active_volume.map(|active| (active.sync, active.data, active.problem)));

    let device = registry.get(&format!("/dev/{group}/{volume}")).ok_or("the volume has no device")?;
    let user = BlockingDevice::open(device)?;
    let mut offset = 0;
    let size = user.geometry().size_bytes;
    while offset < size {
        let len = (size - offset).min(1 << 20);
        std::io::stdout().write_all(&user.read(offset, len as usize)?)?;
        offset += len;
    }

    drop(user);
    volumes.stop();
    std::fs::remove_dir_all(&test_dir)?;
    Ok(())
}
