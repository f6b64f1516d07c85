//! The replicated state.

use std::sync::{Arc, OnceLock};

use ha_engine::state::StateHandle;
use member::ClusterMember;

use crate::node::context::NodeContext;

/// Returns the node's state, opening it on first use. It is available from `Subsystem::prepare` on.
pub fn handle(context: &NodeContext) -> StateHandle {
    let cell: Arc<OnceLock<StateHandle>> = context.state();
    let open = || {
        let member = context.state::<ClusterMember>();
        StateHandle::start(&context.root, Box::new(move || member.engine().ok()))
    };
    cell.get_or_init(open).clone()
}
