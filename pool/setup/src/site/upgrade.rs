//! Runs a command on each host in turn, while the others serve the pools.
//!
//! The record is saved before each stage, so a resumed upgrade repeats at most one. To exclude a second upgrade, a node first
//! saves its own record, and then looks for one on every other node: of two concurrent starts, at least one sees the other.

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use base::text::escape_unprintable;
use pool_api::procedures::{NewUpgrade, UpgradeStatus};
use pool_catalog::ErrorKind;

use super::checks::{upgrade_order, witness_blockers};
use super::command::{LOG_PATH, RunStatus, Verdict};
use super::hosts::{Site, SiteRequest, require_none};
use super::record::{RecordLock, Stage, StoredUpgrade, UpgradeRecord};

/// How long a passing problem, such as a service that is still starting, may delay the start of an upgrade.
const START_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a command's success must hold, because a reboot that it has requested may not be visible at once.
const SETTLE_DELAY: Duration = Duration::from_secs(2);
const RUN_ID_CHARS: usize = 16;

const NO_UPGRADE: &str = "there is no unfinished upgrade";

impl Site<'_> {
    /// The upgrades that the nodes store. With `needs_all`, it fails if a node does not answer.
    fn stored_upgrades(&self, needs_all: bool) -> Result<Vec<(String, StoredUpgrade)>> {
        let mut all = Vec::new();
        let mut unreachable = Vec::new();

        for node in &self.nodes {
            match self.call::<Option<StoredUpgrade>>(node, &SiteRequest::ReadUpgrade) {
                Ok(stored) => all.extend(stored.map(|stored| (node.clone(), stored))),
                Err(error) => unreachable.push(format!("{error:#}")),
            }
        }

        // A node that has not answered may have the unfinished one.
        if needs_all || all.iter().all(|(_, stored)| stored.record.is_finished()) {
            require_none(&unreachable)?;
        }
        Ok(all)
    }

    fn unfinished_upgrades(&self, needs_all: bool) -> Result<Vec<(String, StoredUpgrade)>> {
        let mut all = self.stored_upgrades(needs_all)?;
        all.retain(|(_, stored)| !stored.record.is_finished());
        Ok(all)
    }

    /// The unfinished upgrade, or else the latest one.
    pub fn upgrade_status(&self) -> Result<Option<UpgradeStatus>> {
        let all = self.stored_upgrades(false)?;
        let latest =
            all.iter().max_by_key(|(_, stored)| (!stored.record.is_finished(), stored.record.started));

        Ok(latest.map(|(node, stored)| stored.status(node)))
    }

    /// Fails if a node other than `except` has an unfinished upgrade.
    fn check_no_upgrade(&self, except: Option<&str>) -> Result<()> {
        let all = self.unfinished_upgrades(true)?;
        let Some((node, stored)) = all.iter().find(|(node, _)| Some(node.as_str()) != except) else {
            return Ok(());
        };

        let message = match stored.is_running {
            true => format!("{node} is running an upgrade; see `plinth cluster upgrade --status`"),
            false => format!(
                "an upgrade from {node} is unfinished; run `plinth cluster upgrade` with --resume or --cancel"
            ),
        };
        Err(ErrorKind::InUse.error(message).into())
    }

    /// Checks that every host can take its turn, and returns their order.
    pub fn plan_upgrade(&mut self, new: &NewUpgrade) -> Result<Vec<String>> {
        let mut hosts = self.new_record(new)?.remaining;

        if let Some(witness) = &self.witness
            && let Some(reason) = self.reason_to_skip(witness)
        {
            (self.announce)(witness, &reason);
            hosts.retain(|host| host != witness);
        }
        Ok(hosts)
    }

    /// The nodes reach a healthy cluster's witness, so it is up, but it may accept nothing else from them.
    fn reason_to_skip(&self, witness: &str) -> Option<String> {
        let error = self.report(witness).and_then(|report| require_none(&witness_blockers(&report))).err()?;
        Some(format!("skip the witness, so run the command there yourself ({error:#})"))
    }

    fn new_record(&mut self, new: &NewUpgrade) -> Result<UpgradeRecord> {
        new.check()?;
        self.check_no_upgrade(None)?;

        let state = tool::retry(Some(START_TIMEOUT), || {
            let state = self.state()?;
            require_none(&state.redundancy_problems(&state.running_pools())).map(|()| state)
        });
        let state = state.context("cannot start the upgrade")?;

        for node in &self.nodes {
            self.check_maintenance_in(&state, node)?;
        }

        let accepted_problems = state.new_problems(&[]);
        self.warnings.extend(accepted_problems.iter().cloned());

        Ok(UpgradeRecord {
            started: tool::time::now(),
            command: new.command.clone(),
            timeout_seconds: new.timeout_seconds.into(),
            witness: self.witness.clone(),
            remaining: upgrade_order(&self.nodes, self.witness.as_deref(), &self.local),
            expected_pools: state.running_pools(),
            accepted_problems,
            ..UpgradeRecord::default()
        })
    }

    /// Starts an upgrade, and returns when it has finished.
    pub fn upgrade(&mut self, new: &NewUpgrade) -> Result<UpgradeStatus> {
        let record = self.new_record(new)?;
        let lock = RecordLock::acquire(self.root())?;
        ensure!(
            UpgradeRecord::read(self.root())?.is_none_or(|other| other.is_finished()),
            "another upgrade has just started; see `plinth cluster upgrade --status`"
        );

        lock.write(&record)?;
        if let Err(error) = self.check_no_upgrade(Some(&self.local)) {
            return lock.discard().and(Err(error));
        }
        self.run_upgrade(&lock, record)
    }

    /// Continues the unfinished upgrade from this node, whichever node has started it.
    pub fn resume_upgrade(&mut self) -> Result<UpgradeStatus> {
        let lock = RecordLock::acquire(self.root())?;
        let all = self.unfinished_upgrades(false)?;
        let latest = all.iter().max_by_key(|(node, _)| *node == self.local);
        let mut record = latest.ok_or_else(|| ErrorKind::NotFound.error(NO_UPGRADE))?.1.record.clone();

        // The copy comes first, so that a crash in between loses nothing.
        lock.write(&record)?;
        for (node, _) in all.iter().filter(|(node, _)| *node != self.local) {
            if let Err(error) = self.call::<()>(node, &SiteRequest::DiscardUpgrade) {
                return lock.discard().and(Err(error));
            }
        }

        // The administrator has seen the problems that remain, and has decided to continue.
        let had_timed_out_waiting_for_health =
            record.error.take().is_some() && record.stage == Stage::AwaitHealth;
        record.postpone(&self.local);
        lock.write(&record)?;

        if had_timed_out_waiting_for_health {
            let problems = self.state()?.new_problems(&record.accepted_problems);
            self.warnings.extend(problems.iter().cloned());
            record.accepted_problems.extend(problems);
        }
        self.run_upgrade(&lock, record)
    }

    /// Finishes an upgrade whose command has restarted this node.
    pub fn continue_after_boot(&mut self) -> Result<()> {
        let lock = RecordLock::acquire(self.root())?;
        let Some(mut record) = UpgradeRecord::read(self.root())?.filter(|record| !record.is_finished())
        else {
            return Ok(());
        };

        if record.has_restarted(&self.local) {
            return self.run_upgrade(&lock, record).map(drop);
        }
        record.error.get_or_insert_with(|| "the upgrade was interrupted".to_owned());
        lock.write(&record)
    }

    /// Ends the unfinished upgrade. A node that is in maintenance stays there.
    pub fn cancel_upgrade(&mut self) -> Result<()> {
        let all = self.unfinished_upgrades(false)?;
        ensure!(!all.is_empty(), ErrorKind::NotFound.error(NO_UPGRADE));

        for (node, StoredUpgrade { record, .. }) in all {
            self.call::<()>(&node, &SiteRequest::CancelUpgrade)?;

            let host = &record.remaining[0];
            if self.is_in_maintenance(host).unwrap_or(false) {
                let end = base::shell_command!("plinth node maintenance {} --end", host);
                self.warnings.push(format!("{host} stays in maintenance until you run `{end}`"));
            }
        }
        Ok(())
    }

    fn run_upgrade(&mut self, lock: &RecordLock, mut record: UpgradeRecord) -> Result<UpgradeStatus> {
        while let Some(host) = record.remaining.first().cloned() {
            if let Err(error) = self.run_stage(&host, &mut record) {
                record.error = Some(format!("{error:#}"));
                lock.write(&record)?;

                bail!(
                    "the upgrade has stopped at {host}: {error:#}\nFix that, and run `plinth cluster upgrade --resume`"
                );
            }
            lock.write(&record)?;
        }

        Ok(StoredUpgrade { record, is_running: false }.status(&self.local))
    }

    fn run_stage(&mut self, host: &str, record: &mut UpgradeRecord) -> Result<()> {
        let limit = Duration::from_secs(record.timeout_seconds);
        let is_witness = record.witness.as_deref() == Some(host);

        match record.stage {
            Stage::BeginMaintenance if is_witness => {
                self.await_health(host, record)?;

                // A warning would be lost if this node reboots at the end.
                if let Some(reason) = self.reason_to_skip(host) {
                    (self.announce)(host, &reason);
                    record.skipped.push(record.remaining.remove(0));
                    return Ok(());
                }
            }
            Stage::BeginMaintenance => self.begin_maintenance(host, false)?,
            Stage::RunCommand => self.run_command(host, record)?,
            Stage::AwaitReturn => self.await_return(host, is_witness, limit)?,
            Stage::EndMaintenance if is_witness => {}
            Stage::EndMaintenance => self.end_maintenance(host)?,
            Stage::AwaitHealth => {
                (self.announce)(host, "wait until the cluster is healthy");
                self.await_health(host, record)?;
            }
        }

        if record.stage == Stage::BeginMaintenance {
            record.run_id = pool_api::random_text(RUN_ID_CHARS)?;
        }
        record.advance();
        Ok(())
    }

    fn await_health(&self, host: &str, record: &UpgradeRecord) -> Result<()> {
        self.wait(host, Duration::from_secs(record.timeout_seconds), || {
            let state = self.state()?;
            require_none(&state.redundancy_problems(&record.expected_pools))?;
            require_none(&state.new_problems(&record.accepted_problems))
        })
    }

    fn run_command(&self, host: &str, record: &mut UpgradeRecord) -> Result<()> {
        let limit = Duration::from_secs(record.timeout_seconds);
        let id = record.run_id.clone();
        let read = SiteRequest::ReadUpgradeCommand(id.clone());

        // Much can have changed while the upgrade was stopped.
        if self.call::<RunStatus>(host, &read).is_err() && self.nodes.iter().any(|node| node == host) {
            ensure!(
                self.is_in_maintenance(host)?,
                "{host} is no longer in maintenance; run `plinth node maintenance` on it"
            );
            self.check_maintenance(host)?;
        }

        let note =
            if host == self.local { "; if this node reboots, it finishes the upgrade by itself" } else { "" };
        (self.announce)(host, &format!("run the command{note}"));

        // A reboot may take the reply with it, and a repeated request starts nothing.
        let start = SiteRequest::StartUpgradeCommand { id, command: record.command.clone() };
        self.wait(host, limit, || self.call::<()>(host, &start))?;

        let outcome = || {
            let status: RunStatus = self.call(host, &read)?;
            match status.verdict() {
                Verdict::Pending(reason) => Err(anyhow!(reason)),
                Verdict::Succeeded => Ok(None),
                Verdict::Failed(reason) => Ok(Some((reason, status.output))),
            }
        };
        let failure = self.wait(host, limit, || {
            outcome()?;
            std::thread::sleep(SETTLE_DELAY);
            outcome()
        })?;

        let Some((reason, output)) = failure else { return Ok(()) };
        record.run_id = pool_api::random_text(RUN_ID_CHARS)?;

        let tail = String::from_iter(output.lines().map(|line| format!("\n  {}", escape_unprintable(line))));
        bail!("{reason}; its output is in {LOG_PATH} there{tail}")
    }

    fn await_return(&self, host: &str, is_witness: bool, limit: Duration) -> Result<()> {
        (self.announce)(host, "wait until it is back");
        let report = self.wait(host, limit, || {
            let report = self.report(host)?;
            let has_joined =
                report.membership.as_ref().is_some_and(|member| member.is_quorate && member.is_settled);

            ensure!(is_witness || has_joined, "{host} has not joined the cluster");
            Ok(report)
        })?;

        ensure!(!report.is_outdated, "plinthd still runs the previous program; run `plinth restart` there");
        Ok(())
    }
}
