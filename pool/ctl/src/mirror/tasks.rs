//! Runs the subcommands of `plinth mirror` for the REST API.

use anyhow::{Result, bail};
use pool_catalog::api::SyncMode;
use pool_catalog::mirrors::{MirrorRole, MirrorUrl};
use pool_catalog::{ErrorKind, names};
use pool_client::procedures::{
    AcceptedMirror, MirrorDestination, MirrorFailback, MirrorPromotion, MirrorSource, MirrorSync,
    MirrorSyncMode, MirrorTask, MirrorTest,
};
use tool::size::Size;

use super::Site;
use super::arguments::{IncomingOptions, OutgoingOptions, TEST_SUFFIX};
use crate::operands::ObjectPath;
use crate::session::Session;

pub fn run_task(session: &mut Session<'_, '_>, pool: String, name: String, task: MirrorTask) -> Result<()> {
    names::check("mirror", &name)?;
    let mut site = Site(session, ObjectPath { pool, name });
    let parse = |url: Option<String>| url.as_deref().map(str::parse::<MirrorUrl>).transpose();

    match task {
        MirrorTask::Accept(MirrorDestination { keep, keep_every_seconds, prefix, listen, new_key }) => {
            let options = IncomingOptions { keep, keep_every: keep_every_seconds, prefix, listen };
            let key = site.accept(options, new_key)?;

            let accepted = AcceptedMirror { key, mirror: site.view()? };
            Ok(site.0.t.json(&accepted)?)
        }
        MirrorTask::Create(MirrorSource {
            volumes,
            url,
            key,
            every_seconds,
            max_age_seconds,
            bytes_per_second,
        }) => {
            let options = OutgoingOptions {
                key_file: None,
                key,
                every: every_seconds,
                max_age: max_age_seconds,
                bandwidth: bytes_per_second.map(Size),
            };
            site.create(volumes, parse(url)?, &options)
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
            site.test(&hosts, suffix.as_deref().unwrap_or(TEST_SUFFIX))
        }
        MirrorTask::Promote(MirrorPromotion { hosts, force }) => site.promote(&hosts, force),
        MirrorTask::Failback(MirrorFailback {
            url,
            key,
            every_seconds,
            max_age_seconds,
            bytes_per_second,
        }) => {
            let options = OutgoingOptions {
                key_file: None,
                key,
                every: every_seconds,
                max_age: max_age_seconds,
                bandwidth: bytes_per_second.map(Size),
            };

            if site.fail_back(parse(url)?, &options)? == MirrorRole::FailingBack {
                bail!(ErrorKind::InUse.error(format!("{}, and fail back again", super::STILL_MAPPED)));
            }
            site.show()
        }
        MirrorTask::Delete => site.delete(),
    }
}
