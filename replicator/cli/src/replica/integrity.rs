//! `plinth replica integrity` and `plinth replica scrub`.

use std::collections::BTreeMap;

use replicator_engine::api::op;
use tool::{ExitError, Terminal, size};

use crate::integrity::{IntegrityJob, REQUEST_TIMEOUT};

/// Performs the job for each of the resource's volumes. The JSON output has their statuses by device.
pub fn run(job: &IntegrityJob, yes: bool, json: bool, t: &mut Terminal<'_>) -> Result<i32, ExitError> {
    let mut statuses = BTreeMap::new();
    for volume in super::find(Some(&job.name), t)?.into_iter().flat_map(|resource| resource.volumes) {
        if let Some(question) = job.question(&volume.integrity.unwrap_or_default()).filter(|_| !yes) {
            t.print_stderr(&format!("{}: {question} [y/N] ", volume.device));
            if !t.prompt("").is_some_and(|answer| ["y", "yes"].contains(&answer.to_lowercase().as_str())) {
                return Err("not confirmed; use --yes in scripts".into());
            }
        }

        let status = job.run(json, |action| {
            tool::request::<op::Integrity>(&t.root, &(volume.minor, action), REQUEST_TIMEOUT)
        });
        let status = status.map_err(|error| format!("{}: {error}", volume.device))?;

        if !json {
            t.print(&format!("Device:     {}\n{}", volume.device, job.describe("replica", &status)));
            for range in &status.damaged {
                t.print(&format!(
                    "Damaged:    {}/{}, {} at offset {}\n",
                    job.name,
                    volume.number,
                    size::text(range.end - range.start),
                    range.start
                ));
            }
        }

        if !status.lists_all_damage() {
            t.print_stderr("Warning: only the first part of the damage is listed\n");
        }

        statuses.insert(volume.device, status);
    }

    if json {
        t.json(&statuses)?;
    }

    Ok(if statuses.values().any(|status| job.reports_problem(status)) { super::EXIT_DEGRADED } else { 0 })
}
