//! Finds the users of a registry device within this daemon.

use std::collections::BTreeSet;
use std::sync::{Mutex, OnceLock};

use base::lock;
pub use remote::aliases as device_name_aliases;

use super::context::{NodeContext, names_of};
use super::running::target::RunningTarget;

type UserFinder = fn(&NodeContext, &str) -> Vec<String>;

/// The function that finds the users of a remote disk. Remote disks need their own lookup, because they may not be in the registry.
/// The remote disk subsystem sets this function when it starts.
#[derive(Default)]
pub struct RemoteUserFinder(pub OnceLock<UserFinder>);

/// The current names of the renamed devices. Their LUNs still have the old names.
#[derive(Default)]
struct RenamedDevices(Mutex<BTreeSet<String>>);

/// Records that a device has got the name `new`.
pub fn device_renamed(context: &NodeContext, new: &str) {
    let renamed = context.state::<RenamedDevices>();
    let mut names = lock(&renamed.0);
    names.retain(|name| context.registry.get(name).is_some());
    names.insert(new.to_owned());
}

/// Describes the LUNs, pools and file systems on the device `name`.
pub fn of(context: &NodeContext, name: &str) -> Vec<String> {
    if let Some(users) = context.state::<RemoteUserFinder>().0.get().filter(|_| remote::is_name(name)) {
        return users(context, name);
    }

    let names = names_of(&context.registry, name);
    let is_renamed =
        names.first().is_some_and(|name| lock(&context.state::<RenamedDevices>().0).contains(name));
    let target = context.state::<RunningTarget>();

    let luns = match context.registry.get(name) {
        Some(device) if is_renamed => target.users_of_device(&device),
        _ => target.users(&names),
    };

    [luns, super::pools::users(context, &names), context.state::<gfs2_engine::MountManager>().users(&names)]
        .concat()
}
