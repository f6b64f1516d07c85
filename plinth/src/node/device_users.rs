//! Finds the users of a registry device within this daemon.

use std::sync::OnceLock;

pub use remote::aliases as device_name_aliases;

use super::context::{NodeContext, names_of};
use super::target;

type UserFinder = fn(&NodeContext, &str) -> Vec<String>;

/// The function that finds the users of a remote disk. Remote disks need their own lookup, because they may not be in the registry.
/// The remote disk subsystem sets this function when it starts.
#[derive(Default)]
pub struct RemoteUserFinder(pub OnceLock<UserFinder>);

/// Describes the LUNs and file systems on the device `name`.
pub fn of(context: &NodeContext, name: &str) -> Vec<String> {
    if let Some(users) = context.state::<RemoteUserFinder>().0.get().filter(|_| remote::is_name(name)) {
        return users(context, name);
    }
    let names = names_of(&context.registry, name);
    [
        context.state::<target::RunningTarget>().users(&names),
        context.state::<gfs2_fs::MountManager>().users(&names),
    ]
    .concat()
}
