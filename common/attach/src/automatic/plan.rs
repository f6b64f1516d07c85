//! Decides which devices get an automatic block device. This module does no I/O.

use std::fmt;

use crate::record::Origin;

/// The maximum number of automatic block devices.
pub const AUTOMATIC_DEVICES_MAX: usize = 256;
/// The maximum number of idle automatic block devices for devices that back LUNs.
pub const LUN_DEVICES_MAX: usize = 64;

/// How the target uses a device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LunUse {
    /// The device backs a LUN of this node's target.
    Local,
    /// The cluster's configuration names the device as the backing store of a LUN.
    ClusterService,
}

/// A change to an automatic block device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    Create(Origin),
    Release,
    SetClaimed(bool),
}

/// Why a device gets no block device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SkipReason {
    ClusterService,
    LunLimit,
    TotalLimit,
}

impl fmt::Display for SkipReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SkipReason::ClusterService => f.write_str("the backing store of an HA target's LUN gets none"),
            SkipReason::LunLimit => write!(f, "only {LUN_DEVICES_MAX} backing stores of LUNs get one"),
            SkipReason::TotalLimit => {
                write!(f, "the node already has {AUTOMATIC_DEVICES_MAX} automatic block devices")
            }
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BlockDeviceState {
    Absent,
    Explicit {
        is_claimed: bool,
    },
    Automatic {
        is_claimed: bool,
    },
    /// It is automatic, but another program has removed it, it has lost its device, or the device's read-only state has changed.
    Outdated,
}

/// What is known about one device.
#[derive(Clone, Copy, Debug)]
pub struct DeviceFacts {
    /// Whether the device should have a block device, if the limits allow it.
    pub is_wanted: bool,
    /// Whether an action may start now.
    pub may_change: bool,
    pub state: BlockDeviceState,
    pub lun: Option<LunUse>,
    /// Whether a replicated device, an active logical volume or a GFS2 mount stores its data or metadata on this device.
    pub is_backing_device: bool,
}

/// The result of planning for one device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    Keep,
    Run(Action),
    Skip(SkipReason),
}

/// Returns a decision for each device. `devices` must be sorted from oldest to newest, because older devices have priority.
pub fn plan(devices: &[DeviceFacts]) -> Vec<Decision> {
    use BlockDeviceState::{Absent, Automatic, Explicit, Outdated};

    let existing = || devices.iter().filter(|device| matches!(device.state, Automatic { .. } | Outdated));
    let mut total = existing().count();
    let mut luns = existing().filter(|d| d.lun.is_some()).count();
    let mut luns_kept = 0;

    let decide = |device: &DeviceFacts| {
        let is_lun = device.lun.is_some();
        let is_service = device.lun == Some(LunUse::ClusterService);
        luns_kept += usize::from(is_lun && matches!(device.state, Automatic { .. }));

        let is_surplus = is_service || (is_lun && luns_kept > LUN_DEVICES_MAX);
        match device.state {
            _ if !device.may_change => Decision::Keep,
            Outdated => Decision::Run(Action::Release),
            Automatic { .. } if !device.is_wanted || is_surplus => Decision::Run(Action::Release),
            Automatic { is_claimed } | Explicit { is_claimed } if is_claimed != device.is_backing_device => {
                Decision::Run(Action::SetClaimed(device.is_backing_device))
            }
            Automatic { .. } | Explicit { .. } => Decision::Keep,
            Absent if !device.is_wanted => Decision::Keep,
            Absent if is_service => Decision::Skip(SkipReason::ClusterService),
            Absent if is_lun && luns >= LUN_DEVICES_MAX => Decision::Skip(SkipReason::LunLimit),
            Absent if total >= AUTOMATIC_DEVICES_MAX => Decision::Skip(SkipReason::TotalLimit),
            Absent => {
                total += 1;
                luns += usize::from(is_lun);

                // The partitions on a LUN belong to its initiators, and those on a backing device to the device above it.
                let is_foreign = is_lun || device.is_backing_device;
                let origin = if is_foreign { Origin::AutomaticUnpartitioned } else { Origin::Automatic };
                Decision::Run(Action::Create(origin))
            }
        }
    };

    devices.iter().map(decide).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEW: DeviceFacts = DeviceFacts {
        is_wanted: true,
        may_change: true,
        state: BlockDeviceState::Absent,
        lun: None,
        is_backing_device: false,
    };
    const ATTACHED: DeviceFacts =
        DeviceFacts { state: BlockDeviceState::Automatic { is_claimed: false }, ..NEW };
    const CREATE: Decision = Decision::Run(Action::Create(Origin::Automatic));
    const RELEASE: Decision = Decision::Run(Action::Release);

    #[test]
    fn thousand_luns_get_few_devices_and_leave_capacity_for_other_volumes() {
        let mut devices = vec![DeviceFacts { lun: Some(LunUse::Local), ..NEW }; 1000];
        devices.extend([NEW; 200]);

        let decisions = plan(&devices);
        let unpartitioned = Decision::Run(Action::Create(Origin::AutomaticUnpartitioned));
        assert_eq!(decisions[..64], [unpartitioned; 64]);
        assert_eq!(decisions[64..1000], [Decision::Skip(SkipReason::LunLimit); 936]);
        assert_eq!(decisions[1000..1192], [CREATE; 192]);
        assert_eq!(decisions[1192..], [Decision::Skip(SkipReason::TotalLimit); 8]);
    }

    #[test]
    fn newest_devices_are_released_when_they_become_luns() {
        let decisions = plan(&[DeviceFacts { lun: Some(LunUse::Local), ..ATTACHED }; 66]);
        assert_eq!(decisions[..64], [Decision::Keep; 64]);
        assert_eq!(decisions[64..], [RELEASE; 2]);
    }

    #[test]
    fn each_state_leads_to_its_action() {
        let service = Some(LunUse::ClusterService);
        let claimed = BlockDeviceState::Automatic { is_claimed: true };
        let explicit = BlockDeviceState::Explicit { is_claimed: false };
        for (device, expected) in [
            (DeviceFacts { may_change: false, ..NEW }, Decision::Keep),
            (DeviceFacts { is_wanted: false, ..NEW }, Decision::Keep),
            (DeviceFacts { is_wanted: false, ..ATTACHED }, RELEASE),
            (DeviceFacts { is_wanted: false, state: explicit, ..NEW }, Decision::Keep),
            (
                DeviceFacts { is_backing_device: true, state: explicit, ..NEW },
                Decision::Run(Action::SetClaimed(true)),
            ),
            (DeviceFacts { state: BlockDeviceState::Outdated, ..NEW }, RELEASE),
            (DeviceFacts { lun: service, ..NEW }, Decision::Skip(SkipReason::ClusterService)),
            (DeviceFacts { lun: service, ..ATTACHED }, RELEASE),
            (DeviceFacts { is_backing_device: true, ..ATTACHED }, Decision::Run(Action::SetClaimed(true))),
            (DeviceFacts { state: claimed, ..NEW }, Decision::Run(Action::SetClaimed(false))),
        ] {
            assert_eq!(plan(&[device]), [expected], "{device:?}");
        }
    }
}
