//! `plinth pool integrity` and `plinth pool scrub`.

use anyhow::{Result, ensure};
use pool_catalog::api::{Command, Damage, DamagePage, DamageSearch};
use pool_client::operations::{DiskAction, PoolKind};
use replicator_ctl::integrity::IntegrityJob;
use scrub::{IntegrityAction, IntegrityStatus};
use serde::Serialize;
use tool::size;

use super::PoolCommands;
use crate::session::PROBLEM_EXIT_CODE;

const LISTED_DAMAGE_MAX: usize = 100_000;

#[derive(Serialize)]
struct Report {
    #[serde(flatten)]
    status: IntegrityStatus,
    /// What uses the damaged ranges.
    affected: Vec<Damage>,
}

impl PoolCommands<'_, '_, '_> {
    /// Uses a single-machine pool's checksums one last time, because a replica computes its own.
    pub(super) fn check_by_scrub(&self, name: &str) -> Result<()> {
        let request = |action| {
            self.session.client.send::<IntegrityStatus>(name, Command::Integrity(serde_json::json!(action)))
        };
        let job = IntegrityJob { name: name.to_owned(), action: IntegrityAction::Scrub, waits: true };
        ensure!(
            request(IntegrityAction::Status)?.local.is_none()
                || job.run(self.session.json, request)?.damaged.is_empty(),
            "pool {name} has corrupt blocks, which would be copied to the peer; see `plinth pool integrity status {name}`"
        );
        Ok(())
    }

    pub(super) fn integrity(&mut self, job: &IntegrityJob) -> Result<()> {
        let (client, name, kind) = (self.session.client.clone(), &job.name, self.definition(&job.name)?.kind);
        let request =
            |action| client.send::<IntegrityStatus>(name, Command::Integrity(serde_json::json!(action)));
        // Checksums can be turned off while the pool is offline.
        job.question(&request(IntegrityAction::Status).unwrap_or_default())
            .map(|question| self.session.confirm(question))
            .transpose()?;
        match (kind, job.action) {
            (PoolKind::Local, IntegrityAction::Enable(every)) => {
                drop(self.manage(name, DiskAction::SetChecksums(true, every))?)
            }
            (PoolKind::Local, IntegrityAction::Disable) => {
                drop(self.manage(name, DiskAction::SetChecksums(false, None))?)
            }
            _ => {}
        }
        let status = job.run(self.session.json, request)?;
        let (mut affected, mut next) = (Vec::new(), (!status.damaged.is_empty()).then_some((0, 0)));
        while let Some(from) = next.filter(|_| affected.len() < LISTED_DAMAGE_MAX) {
            let page: DamagePage = client
                .send(name, Command::LocateDamage(DamageSearch { ranges: status.damaged.clone(), from }))?;
            affected.extend(page.items);
            next = page.next;
        }
        if next.is_some() || !status.lists_all_damage() {
            self.session.warn("only the first part of the damage is listed");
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
