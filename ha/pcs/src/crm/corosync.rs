//! The `corosync` level of `crm`, which only shows information.

use crate::arguments::strs;
use crate::corosync::{links_text, quorum_text};
use crate::error::{Error, Result};
use crate::session::Session;

pub fn show(session: &mut Session, args: &[String]) -> Result {
    if args.is_empty() { session.show_corosync_conf(None) } else { Err(Error::Usage) }
}

pub fn status(session: &mut Session, args: &[String]) -> Result {
    let format = match strs(args)[..] {
        [] | ["ring"] => links_text,
        ["quorum"] => quorum_text,
        _ => return Err(Error::Usage),
    };

    let cluster = session.running_cluster()?;
    session.report.out += &format(&cluster);
    session.report.add_result("cluster", serde_json::json!(cluster));
    Ok(())
}
