//! The volume engine.
use std::sync::Arc;

use clvm_engine::VolumeEngine;
use clvm_engine::daemon::VolumeService;

use crate::node::context::NodeContext;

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
