//! Activates clustered VGs after a boot. With `global/locking_type = 3`, their volumes are activated automatically, as with
//! clvmd. This happens once, as soon as the node is a quorate member and has the disks.

use std::time::{Duration, Instant};

use clvm_api::store::LvmConf;
use clvm_api::store::scanner::ScanWarning;
use clvm_api::store::volume_lists::{self, VolumeList};
use clvm_formats::metadata::vg::Flags;
use clvm_formats::metadata::{LogicalVolume, Uuid, VolumeGroup};

use crate::api::ActivateRequest;
use crate::clustered::local_activation_request;
use crate::engine::VolumeEngine;
use crate::error::VolumeError;
use crate::group::ActivationMode;
use crate::persisted::{PersistedGroup, PersistedVolume};

/// The retry interval after a failure.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The state of boot activation between polls.
#[derive(Debug, Default)]
pub struct BootActivation {
    /// The node's devices at the last poll.
    devices: Option<Vec<String>>,
    /// The time and reason of the last failure, if work remains.
    last_failure: Option<(Instant, String)>,
}

impl BootActivation {
    /// Runs boot activation. Call this periodically while the node is a quorate member. Returns whether the disks were scanned.
    pub fn poll(&mut self, engine: &VolumeEngine) -> bool {
        let usable =
            engine.scanner.registered_devices().into_iter().filter(|device| device.skip_reason.is_none());
        let devices = Some(usable.map(|device| device.name).collect());
        let is_retry_due =
            self.last_failure.as_ref().is_some_and(|(when, _)| when.elapsed() >= RETRY_INTERVAL);
        if devices == self.devices && !is_retry_due {
            return false;
        }

        self.devices = devices;
        let failed = boot_activate_all(engine).err().map(|e| e.message);
        if let Some(error) =
            failed.as_ref().filter(|error| self.last_failure.as_ref().is_none_or(|(_, old)| old != *error))
        {
            tracing::warn!(%error, "cannot activate clustered volumes yet");
        }

        self.last_failure = failed.map(|error| (Instant::now(), error));
        true
    }
}

fn boot_activate_all(engine: &VolumeEngine) -> Result<(), VolumeError> {
    let conf = LvmConf::read(&engine.root, None, &[]).map_err(|e| VolumeError::new(e.to_string()))?;
    if conf.text("global/locking_type") != "3" {
        return Ok(());
    }

    let scan = engine.scanner.scan_all_devices()?;
    let mut result = scan
        .warnings
        .iter()
        .find(|warning| matches!(warning, ScanWarning::TimedOut(..) | ScanWarning::NotScanned(_)))
        .map_or(Ok(()), |skipped| Err(VolumeError::new(skipped.to_string())));

    for vg in scan.assembled.groups.iter().map(|found| &found.group) {
        if vg.flags.has(&Flags::CLUSTERED) && !is_activation_decided(engine, vg.uuid) {
            result = local_activation_request(&scan, vg)
                .and_then(|request| boot_activate_vg(engine, &conf, vg, &request))
                .and(result);
        }
    }

    result
}

fn boot_activate_vg(
    engine: &VolumeEngine,
    conf: &LvmConf,
    scanned_vg: &VolumeGroup,
    request: &ActivateRequest,
) -> Result<(), VolumeError> {
    let _locked =
        engine.cluster.peers_if_clustered(scanned_vg)?.map(|peers| peers.lock(scanned_vg)).transpose()?;
    let scan = engine.devices.scan(request.devices.values());
    let Some(vg) = scan.group(scanned_vg.uuid).map(|found| &found.group) else { return Ok(()) };

    // A command may have changed the VG while this thread waited for the lock.
    if is_activation_decided(engine, vg.uuid) || vg.flags.has(&Flags::EXPORTED) {
        return Ok(());
    }

    let lists = [volume_lists::VOLUME_LIST, volume_lists::AUTO_ACTIVATION_LIST]
        .map(|setting| VolumeList::of(conf, setting));
    let is_selected = |(lv, is_visible): &(&LogicalVolume, bool)| {
        let is_skipped = !clvm_api::store::autoactivation::is_enabled(vg)
            || lv.flags.has(&Flags::NOAUTOACTIVATE)
            || lv.flags.has(&Flags::ACTIVATION_SKIP);
        *is_visible && !is_skipped && lists.iter().all(|list| list.admits(vg, lv))
    };

    let volumes: Vec<String> =
        vg.lvs.iter().zip(vg.visible()).filter(is_selected).map(|(lv, _)| lv.name.clone()).collect();
    let degraded = conf.text("activation/activation_mode") != "complete";
    let activate = |volumes: &[String]| {
        engine.activate(&ActivateRequest { volumes: volumes.to_vec(), degraded, ..request.clone() })
    };
    if volumes.is_empty() || activate(&volumes).is_ok() {
        engine.decided.insert(vg);
        return Ok(());
    }

    // Skip volumes that are exclusively active on another node. If a volume's disk is missing, retry the volume later, as
    // after a daemon restart.
    let mut pending = PersistedGroup::new(vg, request.devices.clone());
    for lv in volumes.iter().filter_map(|name| vg.lv(name)) {
        match activate(std::slice::from_ref(&lv.name)) {
            Ok(()) => {}
            Err(e) if e.is_busy => {
                tracing::info!(error = %e, "not activating a busy volume on this node");
            }
            Err(e) => {
                let mode = ActivationMode { degraded, ..ActivationMode::default() };
                pending.volumes.push(PersistedVolume {
                    name: lv.name.clone(),
                    uuid: lv.uuid.to_string(),
                    mode,
                });

                pending.reason = e.message;
            }
        }
    }

    if !pending.volumes.is_empty() {
        tracing::warn!(vg = %vg.name, error = %pending.reason, "cannot activate some volumes yet; retrying");
        engine.waiting.add(pending);
        engine.save();
    }

    engine.decided.insert(vg);
    Ok(())
}

fn is_activation_decided(engine: &VolumeEngine, group: Uuid) -> bool {
    engine.decided.contains(group) || engine.waiting.has_group(group)
}
