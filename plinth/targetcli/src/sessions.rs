//! The command `sessions`.

use base::text::{escape_unprintable, same_name};
use import::saveconfig::{PortalGroup, flag};
use target_cli::owned::Session;

use crate::draft::Draft;
use crate::error::{Error, Result};
use crate::syntax::Arguments;
use crate::tree::{self, Location};

pub fn list(draft: &mut Draft, _: &Location, arguments: &Arguments) -> Result {
    let is_detailed = match arguments.optional("action") {
        None | Some("list") => false,
        Some("detail") => true,
        Some(_) => return Err(Error::invalid("action", "list or detail")),
    };
    let sid = arguments.number("sid")?;

    let daemon = draft.daemon();
    let mut sessions = if daemon.is_reachable() { daemon.sessions()? } else { Vec::new() };
    sessions.retain(|(_, session)| sid.is_none_or(|sid| sid == session.sid));

    let mut lines = Vec::new();
    for (name, session) in &sessions {
        let alias = session.alias.as_deref().unwrap_or_default();
        let alias = escape_unprintable(alias);
        lines.push(format!("alias: {alias}\tsid: {} type: Normal session-state: LOGGED_IN", session.sid));

        if is_detailed {
            let target = draft.state.config.targets.iter().find(|target| target.wwn == *name);
            lines.extend(details(session, target.and_then(|target| target.tpgs.first())));
        }
    }

    if lines.is_empty() {
        lines.push(sid.map_or(Ok("(no open sessions)".into()), |sid| Err(Error::NoSuchSession(sid)))?);
    }

    draft.output = lines;
    Ok(())
}

fn details(session: &Session, group: Option<&PortalGroup>) -> Vec<String> {
    let mut lines = vec![format!("    name: {}", escape_unprintable(&session.initiator))];

    if let Some(group) = group {
        let acls = group.node_acls.iter().filter(|acl| same_name(&acl.node_wwn, &session.initiator));
        for mapped in acls.flat_map(|acl| &acl.mapped_luns) {
            let object = tree::object_of_lun(group, mapped.tpg_lun);
            let mode = if flag(Some(&mapped.write_protect)) == Some(true) { "r" } else { "rw" };

            lines.push(format!("    mapped-lun: {} backstore: {object} mode: {mode}", mapped.index));
        }
    }

    for connection in &session.connections {
        let (address, cid) = (&connection.address, connection.cid);
        lines.push(format!("    address: {address} (TCP)  cid: {cid} connection-state: LOGGED_IN"));
    }

    lines
}
