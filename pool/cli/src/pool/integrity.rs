//! `plinth pool integrity` and `plinth pool scrub`.

use anyhow::{Result, ensure};
use base::shell_command;
use pool_api::operations::{DiskAction, PoolKind};
use pool_api::procedures::scrub_ratio;
use pool_catalog::PoolResult;
use pool_catalog::api::{Damage, typed};
use replicator_cli::integrity::IntegrityJob;
use scrub::{IntegrityAction, IntegrityStatus};
use serde::Serialize;
use tool::size;

use super::PoolCommands;
use crate::session::PROBLEM_EXIT_CODE;

const LISTED_DAMAGE_MAX: usize = 100_000;
const METADATA_ADVICE: &str = "if it has no intact second copy, the pool may not open again, so back up or mirror its volumes before any restart or failover";

fn affects_metadata(affected: &[Damage]) -> bool {
    affected.iter().any(|damage| damage.volume.is_none())
}

#[derive(Serialize)]
struct Report {
    #[serde(flatten)]
    status: IntegrityStatus,
    /// What uses the damaged ranges.
    affected: Vec<Damage>,
}

impl PoolCommands<'_, '_, '_> {
    fn request_integrity(&self, name: &str, action: IntegrityAction) -> PoolResult<IntegrityStatus> {
        self.session.client.send(name, typed::Integrity(action))
    }

    fn run_integrity_job(&self, job: &IntegrityJob) -> PoolResult<IntegrityStatus> {
        job.run(self.session.json, |action| {
            let status = self.request_integrity(&job.name, action)?;
            if let Some(recorder) = self.session.recorder.as_ref().filter(|_| job.waits) {
                recorder.progress("scrub the pool", scrub_ratio(&status));
            }

            Ok(status)
        })
    }

    /// Finds and repairs corruption before a disk or its checksums are discarded.
    pub(super) fn check_by_scrub(&self, name: &str) -> Result<()> {
        if self.request_integrity(name, IntegrityAction::Status)?.local.is_some() {
            let job = IntegrityJob { name: name.to_owned(), action: IntegrityAction::Scrub, waits: true };
            let IntegrityStatus { local, peer, .. } = self.run_integrity_job(&job)?;
            ensure!(
                local
                    .iter()
                    .chain(&peer)
                    .all(|disk| disk.damaged_bytes == 0 && disk.scrub_remaining_bytes == 0),
                "pool {name} has corrupt blocks, or cannot be scrubbed; see `{}`",
                shell_command!("plinth pool integrity status {}", name)
            );
        }

        Ok(())
    }

    /// Scrubs a pool whose checksums are in a file, because another host would compute new ones from corrupt data.
    pub(super) fn check_before_leaving_checksums(&self, name: &str) -> Result<()> {
        // A pool that is offline cannot be scrubbed, and the daemon checks its file for known damage.
        let status =
            self.session.client.without_retries().send(name, typed::Integrity(IntegrityAction::Status));
        let has_file = status.is_ok_and(|status| status.local.is_some_and(|disk| !disk.is_on_disk));

        if has_file { self.check_by_scrub(name) } else { Ok(()) }
    }

    /// Keeps a disk from being erased while it may have the only good copy of a block.
    pub(super) fn check_no_known_damage(&self, name: &str) -> Result<()> {
        // A pool that is offline must remain repairable.
        let status = self
            .session
            .client
            .without_retries()
            .send(name, typed::Integrity(IntegrityAction::Status))
            .unwrap_or_default();

        ensure!(
            self.locate_damage(name, &status)?.0.is_empty(),
            "this copy of pool {name} has corrupt blocks, which the other disk may have intact; omit --overwrite, and see `{}`",
            shell_command!("plinth pool integrity status {}", name)
        );
        Ok(())
    }

    pub(super) fn wait_for_checksums_on_disks(&self, name: &str) -> Result<()> {
        let progress = self.session.progress("move the checksums to the disks");

        loop {
            let status = self.request_integrity(name, IntegrityAction::Status)?;
            let disks = Vec::from_iter(status.local.iter().chain(&status.peer));
            let is_complete = disks.len() > status.is_replicated.into()
                || status.settings.is_none_or(|settings| !settings.enabled);
            ensure!(
                is_complete && disks.iter().all(|disk| disk.error.is_none()),
                "the pool has the new format, but a disk cannot store its checksums yet; see `{}`",
                shell_command!("plinth pool integrity status {}", name)
            );

            let Some(slowest) =
                disks.iter().filter(|disk| !disk.is_on_disk).min_by_key(|disk| disk.moved_bytes)
            else {
                progress.done();
                return Ok(());
            };
            progress.set(slowest.moved_bytes, slowest.size_bytes);
            std::thread::sleep(tool::POLL_INTERVAL);
        }
    }

    /// Also returns whether the list is complete.
    fn locate_damage(&self, name: &str, status: &IntegrityStatus) -> PoolResult<(Vec<Damage>, bool)> {
        self.session.client.locate_damage(name, status, LISTED_DAMAGE_MAX)
    }

    /// Asks what must be confirmed, and performs the job.
    pub(super) fn perform_integrity_job(&mut self, job: &IntegrityJob) -> Result<IntegrityStatus> {
        let name = &job.name;
        let kind = self.definition(&job.name)?.kind;

        if matches!(job.action, IntegrityAction::Accept | IntegrityAction::Disable) {
            // Checksums can be turned off while the pool is offline.
            let status = self.request_integrity(name, IntegrityAction::Status).unwrap_or_default();
            ensure!(
                job.action != IntegrityAction::Accept
                    || !affects_metadata(&self.locate_damage(name, &status)?.0),
                "corrupt metadata cannot be accepted: {METADATA_ADVICE}"
            );

            job.question(&status).map(|question| self.session.confirm(question)).transpose()?;
        }

        match (kind, job.action) {
            (PoolKind::Local, IntegrityAction::Enable(every)) => {
                _ = self.manage(name, DiskAction::SetChecksums(true, every))?;
            }
            (PoolKind::Local, IntegrityAction::Disable) => {
                _ = self.manage(name, DiskAction::SetChecksums(false, None))?;
            }
            _ => {}
        }

        Ok(self.run_integrity_job(job)?)
    }

    pub(super) fn integrity(&mut self, job: &IntegrityJob) -> Result<()> {
        let name = &job.name;
        let status = self.perform_integrity_job(job)?;

        let (affected, is_complete) = self.locate_damage(name, &status)?;
        if !is_complete {
            self.session.warn("only the first part of the damage is listed");
        }

        if affects_metadata(&affected) {
            self.session.warn(&format!(
                "the pool's metadata is corrupt, and only a peer can repair it: {METADATA_ADVICE}"
            ));
        }

        if job.reports_problem(&status) {
            self.session.exit_code = PROBLEM_EXIT_CODE;
        }

        self.session.show(&Report { status, affected }, |Report { status, affected }| {
            let mut text = job.describe("pool", status);
            for Damage { volume, offset, bytes } in affected {
                let place = volume
                    .as_ref()
                    .map_or("the pool's metadata".to_owned(), |volume| format!("{name}/{volume}"));
                text += &format!("Damaged:    {place}, {} at offset {offset}\n", size::text(*bytes));
            }

            text + if affected.is_empty() && !status.damaged.is_empty() {
                "Damaged:    space that no volume or snapshot uses, so accepting it loses nothing"
            } else {
                ""
            }
        })
    }
}
