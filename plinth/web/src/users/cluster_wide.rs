//! The users in cluster.conf. It is the only store that this release shares with the nodes of release 0.4, so it
//! takes all changes until those are upgraded.

use std::collections::BTreeMap;
use std::io::ErrorKind;

use anyhow::{Context as _, Error, Result};
use base::Root;
use ha_api::local::CONF_PATH;
use ha_conf::draft::{Draft, Element};

use super::record::User;
use crate::api::Role;
use crate::configuration;

const SECTION: &str = "webusers";
const USER: &str = "webuser";

/// A removed user has no record, but remains listed. Otherwise a host's own user of that name would become valid again.
pub fn read(root: &Root) -> Result<BTreeMap<String, Option<User>>> {
    let bytes = match std::fs::read(root.join(CONF_PATH)) {
        Err(e) if e.kind() == ErrorKind::NotFound => Vec::new(),
        result => result.context(CONF_PATH)?,
    };

    let text = base::text::decode(&bytes).text;

    // A broken file without users must not lock everyone out.
    if !text.contains(SECTION) {
        return Ok(BTreeMap::new());
    }

    let draft = Draft::open(&text).map_err(Error::msg).context(CONF_PATH)?;
    let user = |element: &Element| {
        let role = Role::ALL.into_iter().find(|role| role.name() == element.text("role"));
        (
            element.text("name").to_owned(),
            element.get("password_hash").zip(role).map(|(hash, role)| User::new(hash.to_owned(), role)),
        )
    };

    Ok(draft
        .cluster()
        .children_named(SECTION)
        .flat_map(|section| section.children_named(USER))
        .map(user)
        .collect())
}

/// Stores or removes a user, and returns once all members have the change.
pub fn write(root: &Root, name: &str, user: Option<&User>) -> Result<()> {
    let mut draft = configuration::open(root).context("cluster-wide users need a running cluster")?;
    let section = draft.cluster_mut().section(SECTION);
    let element = Element::new(USER).with("name", name);
    section.remove_children(|old| old.text("name") == name);

    section.push(match user {
        Some(user) => element.with("role", user.role().name()).with("password_hash", &user.hash),
        None => element.with("role", "removed"),
    });

    configuration::commit(root, draft).map(drop)
}
