//! The volume engine.
use std::collections::HashMap;
use std::fmt;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use attach::usage::DeviceUsage;
use base::NodeIncarnation;
use clvm_daemon::{
    ActivatedVolumes, BlockDeviceHost, ClusterHost, ClusterMembership, VolumeService, VolumeStatus,
};
use clvm_engine::api::ActiveVolume;
use clvm_engine::{HostError, JoinError, ReplicatedDevice, VolumeEngine, VolumeError, VolumeHost};
use control::{ControlRequest, Failure};
use prometheus_client::encoding::DescriptorEncoder;
use serde_json::Value;

use crate::node::context::{NodeContext, names_of};

/// The volume engine, if it is running.
pub fn running_engine(context: &NodeContext) -> Option<Arc<VolumeEngine>> {
    context.state::<VolumeService>().engine()
}

/// The names of the PVs that active volumes use.
pub fn open_pvs(context: &NodeContext) -> Vec<String> {
    running_engine(context).into_iter().flat_map(|engine| engine.open_pvs().into_values()).collect()
}

/// The active volumes on the device `name`.
pub fn active_on(context: &NodeContext, name: &str) -> Vec<String> {
    running_engine(context).map(|volumes| volumes.on(name)).unwrap_or_default()
}
