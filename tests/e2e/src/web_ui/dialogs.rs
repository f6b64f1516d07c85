//! Checks that dialogs change only what the user has asked for, and report what has happened.

use anyhow::{Result, ensure};

use super::browser::ESCAPE;
use super::fixture::WebUiFixture;
use super::storage::NODE;

const SWAP: &str = "plinth volume rename tank/vm4 other && plinth volume rename tank/vm5 vm4 && plinth volume rename tank/other vm5";

/// Submits the open form, and closes it once it shows `parts`.
fn expect_refusal(fixture: &WebUiFixture, fields: &[(&str, &str)], parts: &[&str]) -> Result<()> {
    fixture.submit(fields)?;
    fixture.browser.wait_for_text("#failure", parts)?;

    fixture.browser.press_keys([ESCAPE])
}

fn open_volume(fixture: &WebUiFixture, name: &str) -> Result<()> {
    fixture.go_to("volumes")?;
    fixture.browser.press(&format!("#volume-list a[href='#/volumes/tank/{name}']"))
}

pub fn swapped_volume_is_left_alone(fixture: &WebUiFixture) -> Result<()> {
    let browser = &fixture.browser;
    fixture.run_on_host(NODE, "plinth snapshot create tank/vm4@old tank/vm5@old")?;
    open_volume(fixture, "vm4")?;

    fixture.press_button(".page-head", "Edit")?;
    fixture.run_on_host(NODE, SWAP)?;
    expect_refusal(fixture, &[("size", "1 GiB")], &["Volume vm4 was renamed or deleted"])?;
    browser.wait_for_text("#summary", &["Size 5 MiB"])?;

    fixture.select_row("tank/vm4@old")?;
    fixture.press_button("#snapshot-list", "Restore")?;
    fixture.run_on_host(NODE, SWAP)?;
    expect_refusal(fixture, &[], &["Snapshot vm4@old was renamed or deleted"])?;

    let snapshots = fixture.run_on_host(NODE, "plinth snapshot list tank/vm4")?;
    ensure!(!snapshots.contains("before-restore"), "the refused restore has left a snapshot: {snapshots}");
    Ok(())
}

pub fn bulk_actions_do_what_they_say(fixture: &WebUiFixture) -> Result<()> {
    let browser = &fixture.browser;
    fixture.run_on_host(NODE, "plinth volume map tank/vm6 --host app --read-only")?;
    fixture.go_to("volumes")?;
    browser.wait_for_text("#volume-list tr", &["vm6", "app"])?;
    fixture.select_row("tank/vm6")?;
    fixture.select_row("tank/vm7")?;

    fixture.press_button("#volume-list", "Map")?;
    browser.toggle("#form [name=hosts][value=app]")?;
    fixture.submit(&[])?;
    browser.wait_for_text("#volume-list tr", &["vm7", "app"])?;
    fixture.run_on_host(
        NODE,
        "plinth volume show tank/vm6 | grep read-only && ! plinth volume show tank/vm7 | grep read-only",
    )?;

    fixture.press_button("#volume-list", "Unmap")?;
    fixture.submit(&[])?;
    browser.wait_for_count("dialog", 0)?;
    fixture.run_on_host(NODE, "! plinth volume list | grep 'vm[67] .*app'")?;

    fixture.press_button("#volume-list", "Delete")?;
    fixture.run_on_host(NODE, "for name in vm6 vm7; do plinth volume resize tank/$name --size 1G; done")?;
    expect_refusal(
        fixture,
        &[("confirmation", "delete")],
        &["All 2 failed", "tank/vm7: volume vm7 has changed"],
    )?;

    open_volume(fixture, "db")?;
    fixture.press_button(".page-head", "Delete")?;
    fixture.expect_dialog(
        "delete-volume",
        &[
            "tank/db",
            "snapshots will be deleted",
            "app will lose access",
            "Schedule tank/hourly will continue",
        ],
    )
}

pub fn scrub_schedule_is_kept(fixture: &WebUiFixture) -> Result<()> {
    let browser = &fixture.browser;
    fixture.run_on_host(NODE, "plinth pool integrity enable tank --scrub-every 7d")?;
    fixture.go_to("scrubs")?;
    browser.wait_for_text("#scrub-tank", &["Every week"])?;

    for has_schedule in [false, true] {
        fixture.press_button("#scrub-tank", "Settings")?;
        browser.toggle("#form [name=enabled]")?;
        fixture.submit(&[])?;
        browser.wait("#scrub-tank", "follows the setting", |cards| {
            cards.iter().any(|card| card.contains("Every week") == has_schedule)
        })?;
    }

    Ok(())
}
