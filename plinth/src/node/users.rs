//! Who in this daemon uses a device of the registry.

use std::sync::OnceLock;

use super::context::{Context, names_of};
use super::target;

type Finder = fn(&Context, &str) -> Vec<String>;

/// Finds the users of a remote disk, which may be in no registry. Its part sets it.
#[derive(Default)]
pub struct OfRemote(pub OnceLock<Finder>);

/// The units and the file systems that lie on it, in words.
pub fn of(context: &Context, name: &str) -> Vec<String> {
    if let Some(users) = context.state::<OfRemote>().0.get().filter(|_| remote::is_name(name)) {
        return users(context, name);
    }
    let names = names_of(&context.registry, name);
    [context.state::<target::Running>().users(&names), context.state::<gfs2_fs::Mounts>().users(&names)]
        .concat()
}

/// `name`, and all others by which the same remote disk was opened.
pub fn spellings(name: String) -> Vec<String> {
    let mut all = remote::find(&name).map(|disk| disk.view().names).unwrap_or_default();
    all.retain(|other| *other != name);
    all.push(name);
    all
}
