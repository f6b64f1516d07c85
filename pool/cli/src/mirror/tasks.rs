//! Runs the subcommands of `plinth mirror` for the REST API.

use anyhow::{Result, bail};
use pool_api::procedures::{
    AcceptedMirror, MirrorDestination, MirrorLink, MirrorPromotion, MirrorSource, MirrorSync, MirrorSyncMode,
    MirrorTask, MirrorTest,
};
use pool_catalog::api::SyncMode;
use pool_catalog::mirrors::{MirrorRole, MirrorUrl};
use pool_catalog::{ErrorKind, PoolError, names};
use tool::size::Size;

use super::Site;
use super::arguments::{IncomingOptions, OutgoingOptions, TEST_SUFFIX};
use crate::operands::ObjectPath;
use crate::session::{self, Session};

fn outgoing_options(
    site: &Site<'_, '_, '_>,
    link: MirrorLink,
) -> Result<(Option<MirrorUrl>, OutgoingOptions)> {
    let url = link.parse_url()?;
    if (url.is_none() || link.key.is_none()) && site.record()?.is_none() {
        bail!(ErrorKind::NotFound.error(format!(
            "mirror {} does not exist, and a new one needs url and key; accepting it at the other site returns the key",
            site.1
        )));
    }

    let options = OutgoingOptions {
        key_file: None,
        key: link.key,
        every: link.every_seconds,
        max_age: link.max_age_seconds,
        bandwidth: link.bytes_per_second.map(Size),
    };
    Ok((url, options))
}

/// The daemon has checked each value of the request, so one that is invalid now conflicts with the mirror's other settings or names.
fn as_conflict(error: anyhow::Error) -> anyhow::Error {
    match session::classify(&error) {
        PoolError { kind: ErrorKind::Invalid, message } => ErrorKind::Refused.error(message).into(),
        _ => error,
    }
}

pub fn run_task(session: &mut Session<'_, '_>, pool: String, name: String, task: MirrorTask) -> Result<()> {
    names::check("mirror", &name)?;
    let mut site = Site(session, ObjectPath { pool, name });

    match task {
        MirrorTask::Accept(MirrorDestination { keep, keep_every_seconds, prefix, listen, new_key }) => {
            let options = IncomingOptions { keep, keep_every: keep_every_seconds, prefix, listen };
            let key = site.accept(options, new_key)?;

            let accepted = AcceptedMirror { key, mirror: site.view()? };
            Ok(site.0.t.json(&accepted)?)
        }
        MirrorTask::Create(MirrorSource { volumes, link }) => {
            let (url, options) = outgoing_options(&site, link)?;
            site.create(volumes, url, &options).map_err(as_conflict)
        }
        MirrorTask::Sync(MirrorSync { mode }) => {
            site.sync(match mode {
                MirrorSyncMode::Resume => SyncMode::Resume,
                MirrorSyncMode::Restart => SyncMode::Restart,
                MirrorSyncMode::Verify => SyncMode::Verify,
            })?;
            site.show()
        }
        MirrorTask::Test(MirrorTest { hosts, suffix }) => {
            site.test(&hosts, suffix.as_deref().unwrap_or(TEST_SUFFIX)).map_err(as_conflict)
        }
        MirrorTask::Promote(MirrorPromotion { hosts, force }) => site.promote(&hosts, force),
        MirrorTask::Failback(link) => {
            let (url, options) = outgoing_options(&site, link)?;

            if site.fail_back(url, &options).map_err(as_conflict)? == MirrorRole::FailingBack {
                bail!(ErrorKind::InUse.error(format!("{}, and fail back again", super::STILL_MAPPED)));
            }
            site.show()
        }
        MirrorTask::Delete => site.delete(),
    }
}
