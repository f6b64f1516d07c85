//! Applies the steps of a key rotation to the subsystems that keep the cluster key in memory. The others read its file again.

use std::sync::Mutex;

use base::lock;
use ha_engine::cluster::key_file::{KeyFile, KeyRequest};
use runtime::control::Failure;

use super::context::NodeContext;
use super::mirrored_files;
use super::running::cluster;
use super::subsystem::Subsystem;
use super::witness::Witness;

#[derive(Default)]
struct RotationLock(Mutex<()>);

pub fn rotate(context: &NodeContext, request: &KeyRequest) -> Result<KeyFile, Failure> {
    let rotation = context.state::<RotationLock>();
    let _guard = lock(&rotation.0);
    let apply = || request.apply(&context.root).map_err(|e| Failure::new(Failure::SYSTEM, e));

    // A client cluster's key must reach every node that can serve its storage.
    let is_own = ha_engine::cluster::configured(&context.root).is_ok_and(|conf| conf.name == request.cluster);
    let (file, is_node) = if is_own { apply()? } else { mirrored_files::edit_keys(context, apply)? };

    // A node that is joining might have read its key already, so every node must have a running engine.
    let engine = is_node.then(|| cluster::engine(context)).transpose()?;
    if let Some((_, stage)) = request.step {
        let updated = engine.map(|engine| engine.set_key(tool::SHORT_REQUEST_TIMEOUT, file.key()));
        updated.transpose().map_err(|e| Failure::new(Failure::SYSTEM, e))?;

        // Another cluster's invalid key must not stop this rotation. The status reports it.
        if let Err(error) = Witness.read_files(context) {
            tracing::warn!(%error, "the witness cannot serve every cluster");
        }
        tracing::info!(cluster = %request.cluster, ?stage, "rotating the cluster key");
    }

    Ok(file)
}

/// Describes an unfinished rotation.
pub fn problem(context: &NodeContext) -> Option<String> {
    ha_engine::cluster::read_key(&context.root).ok()?.alternate.map(|_| {
        "a key rotation is unfinished, so the old cluster key is still accepted; run `plinth rotate-key`"
            .to_owned()
    })
}
