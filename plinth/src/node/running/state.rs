//! The replicated state.

use std::sync::{Arc, OnceLock};

use ha_engine::state::StateHandle;

use crate::node::context::NodeContext;

/// Returns the node's state. It is available from `Subsystem::prepare` on.
pub fn handle(context: &NodeContext) -> StateHandle {
    let cell: Arc<OnceLock<StateHandle>> = context.state();
    cell.get_or_init(|| StateHandle::standalone(&context.root)).clone()
}
