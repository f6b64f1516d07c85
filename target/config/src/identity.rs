//! Generates globally unique, stable identities for LUNs when the administrator gives none.
//!
//! tgt derives serial numbers from the target ID and LUN alone (`beaf11` for 1/1, and `beaf111` for both 1/11 and 11/1). These numbers
//! are the same on every host, so multipath mistakes different disks for the same disk. Here a serial number is a digest of the
//! daemon's instance ID (random, generated once), the target's name, the LUN and the path. The same installation gets the same number
//! when it loads the same configuration again. `--persist` and `tgt-admin --dump` preserve the number even if one of these inputs
//! changes.

use sha2::{Digest, Sha256};

use super::lun_spec::LunSpec;

/// The T10 vendor that tgt uses in designators.
const VENDOR: &str = "IET     ";

fn digest(parts: &[&[u8]]) -> [u8; 32] {
    let mut hash = Sha256::new();
    for part in parts {
        // Hash the length first, so that ("ab", "c") and ("a", "bc") differ.
        hash.update((part.len() as u64).to_be_bytes());
        hash.update(part);
    }

    hash.finalize().into()
}

fn hex16(parts: &[&[u8]]) -> String {
    base::hex::encode(&digest(parts)[..8])
}

/// The serial number of a disk that several nodes serve, so that multipath sees one disk without any configuration.
pub(super) fn shared_disk_serial(name: &str) -> String {
    hex16(&[b"common", name.as_bytes()])
}

/// The serial number of a LUN whose target is a cluster service. It does not depend on the node, the path or any ordering.
fn service_lun_serial(target: &str, lun: u64) -> String {
    hex16(&[b"service", target.to_lowercase().as_bytes(), &lun.to_be_bytes()])
}

/// Fills in the serial number and SCSI ID unless the administrator gave them, and derives the source of the NAA designators.
pub(super) fn complete(spec: &mut LunSpec, instance: &[u8; 16], target: &str) {
    if !spec.scsi_sn_given && spec.scsi_sn.is_empty() {
        let path = spec.path.as_deref().unwrap_or_default();
        spec.scsi_sn =
            hex16(&[b"serial", instance, target.as_bytes(), &spec.lun.to_be_bytes(), path.as_bytes()]);
    }

    if !spec.scsi_id_given {
        // Derive the ID from the serial number, so that two paths with the same serial number match in every designator.
        let id = if spec.scsi_sn_given {
            hex16(&[b"id", spec.scsi_sn.as_bytes()])
        } else {
            spec.scsi_sn.chars().take(16).collect()
        };
        spec.scsi_id = format!("{VENDOR}{id}");
    }

    let mut identity = [0; 16];
    let naa = digest(&[b"naa", spec.scsi_id.as_bytes()]);
    for (to, from) in identity.iter_mut().zip(naa) {
        *to = from;
    }

    spec.identity = identity;
}

/// Completes the identity of a LUN whose target is a cluster service.
pub(super) fn with_service_identity(mut spec: LunSpec, target: &str) -> LunSpec {
    spec.is_service = true;
    if !spec.scsi_sn_given {
        spec.scsi_sn = service_lun_serial(target, spec.lun);
    }

    complete(&mut spec, &[0; 16], target);
    spec
}
