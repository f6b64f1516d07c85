//! Tests of the web UI in Chromium, against a demo. Screenshots go to the case's log directory.

mod actions;
mod browser;
mod configuration;
mod dialogs;
mod encryption;
mod fixture;
mod hosts;
mod life_cycle;
mod node_failures;
mod protection;
mod shares;
mod storage;
mod views;
mod webdriver;

use std::path::Path;

use anyhow::{Context, Result};

use self::fixture::{NODES, WebUiFixture};
use crate::{CaseRegistry, LONG_TIMEOUT};

/// A step's name and body. Steps share a demo and a browser, which are slow to start, so each step restores what it changes.
type UiStep = (&'static str, fn(&WebUiFixture) -> Result<()>);

const VIEW_STEPS: &[UiStep] = &[
    ("login and logout", views::login),
    ("sections match the commands", views::sections),
    ("graphs show a write", views::graphs),
    ("themes and phone layout", views::themes),
    ("lock waiters", views::lock_waiters),
    ("storage host and read-only user", views::storage_host_and_read_only_user),
    ("large cluster", views::large_cluster),
];

const CHANGE_STEPS: &[UiStep] = &[
    ("actions by keyboard", actions::all),
    ("another node dies", node_failures::other_node_dies),
    ("the serving node dies", node_failures::serving_node_dies),
    ("configuration", configuration::edits_take_effect),
];

/// These steps build on each other, and start from nodes on which Plinth is only installed.
const STORAGE_STEPS: &[UiStep] = &[
    ("first pool", storage::wizard_creates_pool),
    ("mapped volume", storage::volume_is_mapped),
    ("restored snapshot", storage::snapshot_is_restored),
    ("replaced disk", storage::disk_is_replaced),
    ("other pools", storage::other_pools_and_failing_schedules_are_shown),
    ("tables", storage::tables_sort_and_select),
    ("concurrent changes", storage::forms_keep_concurrent_changes),
    ("swapped names", dialogs::swapped_volume_is_left_alone),
    ("changed schedule", dialogs::changed_schedule_is_left_alone),
    ("mappings and bulk actions", dialogs::bulk_actions_do_what_they_say),
    ("reserved space", dialogs::reserved_space_is_not_offered),
    ("scrub schedule", dialogs::scrub_schedule_is_kept),
    ("hosts", hosts::dialogs_give_a_secret_and_can_undo_it),
    ("NVMe host", hosts::nvme_host_gets_its_kind_of_secret),
    ("tokens and users", storage::tokens_and_users),
    ("settings", storage::export_undoes_a_setting),
    ("all pages", storage::all_pages_fit_a_phone),
    ("disk of the serving node", dialogs::disk_of_the_serving_node_is_replaced),
];

/// These steps also build on each other.
const LIFE_CYCLE_STEPS: &[UiStep] = &[
    ("pool on one node", life_cycle::pool_gets_disks_and_is_imported),
    ("mirror", life_cycle::lost_volume_is_recovered_from_mirror),
    ("corruption", life_cycle::damage_is_found_and_accepted),
    ("webhook", life_cycle::failing_webhook_is_identified),
    ("second node", life_cycle::second_node_takes_over),
];

/// And so do these.
const SHARE_STEPS: &[UiStep] = &[
    ("new share", shares::share_is_created_and_changed),
    ("snapshot of a share", shares::snapshot_is_mounted_and_share_is_deleted),
];

/// And these.
const PROTECTION_STEPS: &[UiStep] = &[
    ("first pool", storage::wizard_creates_pool),
    ("import", protection::image_is_imported),
    ("protection group", protection::group_is_restored),
    ("trash and export", protection::deleted_volume_is_restored_and_exported),
];

/// And these.
const ENCRYPTION_STEPS: &[UiStep] = &[
    ("encrypted pool", encryption::recovery_key_is_shown_once),
    ("removed disk", encryption::disk_is_removed),
    ("live import and move", encryption::live_import_moves_to_another_pool),
];

/// Registers the cases.
pub fn register(registry: &mut CaseRegistry<'_, '_>) {
    registry
        .add("e2e::web::chromium_shows_cluster_state", |scratch| {
            run(scratch, &[&NODES.to_string()], VIEW_STEPS)
        })
        .timeout(LONG_TIMEOUT);
    registry
        .add("e2e::web::chromium_runs_actions_and_shows_failures", |scratch| {
            run(scratch, &[&NODES.to_string()], CHANGE_STEPS)
        })
        .timeout(LONG_TIMEOUT);
    registry
        .add("e2e::web::chromium_builds_and_maintains_a_pool", |scratch| {
            run(scratch, &["2", "--bare"], STORAGE_STEPS)
        })
        .timeout(LONG_TIMEOUT);
    registry
        .add("e2e::web::chromium_recovers_and_replicates_a_local_pool", |scratch| {
            run(scratch, &["2", "--bare"], LIFE_CYCLE_STEPS)
        })
        .timeout(LONG_TIMEOUT);
    registry
        .add("e2e::web::chromium_imports_and_undeletes_a_volume", |scratch| {
            run(scratch, &["2", "--bare"], PROTECTION_STEPS)
        })
        .timeout(LONG_TIMEOUT);
    registry
        .add("e2e::web::chromium_encrypts_a_pool_and_moves_a_volume", |scratch| {
            run(scratch, &["2", "--bare"], ENCRYPTION_STEPS)
        })
        .timeout(LONG_TIMEOUT);
    registry
        .add("e2e::web::chromium_manages_a_share", |scratch| run(scratch, &["2", "--bare"], SHARE_STEPS))
        .timeout(LONG_TIMEOUT);
}

fn run(scratch: &Path, demo_arguments: &[&str], steps: &[UiStep]) -> Result<()> {
    let fixture = WebUiFixture::start(scratch, &testkit::suite::logs()?, demo_arguments)?;
    steps.iter().try_for_each(|(name, step)| {
        let result = step(&fixture).and_then(|()| fixture.assert_no_console_errors());
        result.with_context(|| format!("{name}: {}", fixture.screenshot_failure(name)))
    })
}
