//! Checks that dialogs change only what the user has asked for, and report what has happened.

use anyhow::{Context, Result, ensure};

use super::browser::ESCAPE;
use super::fixture::WebUiFixture;
use super::storage::{DISKS, NODE};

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

    fixture.press_button("#protection", "Add a schedule")?;
    browser.wait_for_count("#form [name=volumes]:checked", 1)?;
    fixture.run_on_host(NODE, SWAP)?;
    expect_refusal(fixture, &[("name", "daily")], &["Volume vm4 was renamed or deleted"])
}

pub fn changed_schedule_is_left_alone(fixture: &WebUiFixture) -> Result<()> {
    fixture.go_to("schedules")?;
    fixture.select_row("tank/hourly")?;
    fixture.press_button("#schedule-list", "Edit")?;
    fixture.browser.wait_for_count("#form [name=volumes]:checked", 2)?;

    fixture.run_on_host(
        NODE,
        "plinth snapshot schedule set tank/hourly --volume db --volume vm29 --every 1h --keep 99",
    )?;
    expect_refusal(fixture, &[], &["Schedule hourly has changed"])?;
    fixture.browser.wait_for_text("#schedule-list tr", &["hourly", "99"]).map(drop)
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

pub fn reserved_space_is_not_offered(fixture: &WebUiFixture) -> Result<()> {
    let pools: serde_json::Value =
        serde_json::from_str(&fixture.run_on_host(NODE, "plinth pool list --json")?)?;
    let usage =
        |field: &str| pools[0]["usage"][field].as_u64().with_context(|| format!("no {field} in {pools}"));
    let mebibytes = ((usage("size_bytes")? - usage("used_bytes")?) >> 20) - 64;
    fixture.run_on_host(NODE, &format!("plinth volume create tank/big --size {mebibytes}M --reserve"))?;

    fixture.go_to("volumes")?;
    fixture.press_button("#main", "New volume")?;
    fixture.browser.wait("#form [name=pool]", "offers about 64 MiB", |texts| {
        let free = texts.first().and_then(|text| text.strip_prefix("tank (")?.strip_suffix(" MiB free)"));
        free.and_then(|free| free.parse::<f64>().ok()).is_some_and(|free| free < 80.0)
    })?;
    fixture.browser.press_keys([ESCAPE])?;

    fixture.run_on_host(NODE, "plinth volume delete tank/big --purge --yes").map(drop)
}

pub fn disk_of_the_serving_node_is_replaced(fixture: &WebUiFixture) -> Result<()> {
    let browser = &fixture.browser;
    fixture.go_to("disks")?;
    fixture.select_row("disk 0 of tank on web1")?;
    fixture.press_button("#pool-disks", "Replace")?;
    browser.choose("disk", &format!("{DISKS}/spare"))?;
    fixture.submit(&[])?;

    // The cluster prefers the first node, so that one serves the pool.
    browser.wait_for_text("dialog", &["serving node web1 can move the pool to web2"])?;
    fixture.submit(&[])?;
    browser.wait_for_text("dialog .outcome", &["done"])?;
    fixture.expect_dialog("replace-serving-disk", &[])?;

    browser.wait_for_text("#pool-disks tr", &["spare", NODE, "healthy"]).map(drop)
}
