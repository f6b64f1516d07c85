//! Who in this daemon uses a device of the registry.

use super::context::{Context, names_of};
use super::target;

/// The units and the file systems that lie on it, in words.
pub fn of(context: &Context, name: &str) -> Vec<String> {
    let names = names_of(&context.registry, name);
    [context.state::<target::Running>().users(&names), context.state::<gfs2_fs::Mounts>().users(&names)]
        .concat()
}
