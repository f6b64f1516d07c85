//! The life of a share, on a host that the storage cannot reach until a command is pasted there.

use anyhow::{Context, Result};

use super::fixture::WebUiFixture;
use super::storage::{DISKS, NODE, PEER, WITNESS, create_user};

const STORAGE: &str = WITNESS;

fn expect_done(fixture: &WebUiFixture, screenshot: &str) -> Result<()> {
    fixture.browser.wait_for_text("dialog .outcome", &["done"])?;
    fixture.expect_dialog(screenshot, &[])
}

/// Submits the open form, pastes the command that it shows on `host`, and submits it again.
fn submit_with_invitation(fixture: &WebUiFixture, host: &str, fields: &[(&str, &str)]) -> Result<()> {
    fixture.submit(fields)?;
    let text = fixture.browser.wait_for_text("dialog pre", &["plinth share allow"])?;
    fixture.screenshot_and_audit("share-invitation")?;

    fixture.run_on_host(host, text.lines().next().context("the dialog has no command")?)?;
    fixture.submit(&[])
}

pub fn share_is_created_and_changed(fixture: &WebUiFixture) -> Result<()> {
    let browser = &fixture.browser;
    let script = format!(
        "mkdir -p {DISKS}; truncate -s 512M {DISKS}/first
        printf '#!/bin/sh\\nexit 255\\n' | install /dev/stdin /usr/local/bin/ssh
        plinthd --web 0.0.0.0:8443; plinth pool create tank --disk {DISKS}/first"
    );
    fixture.run_on_host(STORAGE, &script)?;
    create_user(fixture, STORAGE)?;
    fixture.open_and_log_in_if_asked(STORAGE)?;

    fixture.go_to("shares")?;
    fixture.press_button(".page-head", "New share")?;
    let fields = [("name", "home"), ("size", "128 MiB"), ("hosts", NODE), ("mount", "/srv/<b>home")];
    submit_with_invitation(fixture, NODE, &fields)?;
    expect_done(fixture, "share-created")?;
    browser.wait_for_text("#share-list tr", &["tank/home", "set up", "/srv/<b>home"])?;
    fixture.run_on_host(NODE, "echo monday > '/srv/<b>home/day'")?;

    fixture.select_row("tank/home")?;
    fixture.press_button("#share-list", "Add a host")?;
    submit_with_invitation(fixture, PEER, &[("host", PEER)])?;
    expect_done(fixture, "share-host-added")?;

    fixture.press_button("#share-list", "Grow")?;
    fixture.submit(&[("size", "256 MiB")])?;
    expect_done(fixture, "share-grown")?;
    browser.wait_for_text("#share-list tr", &["tank/home", "256 MiB"])?;

    fixture.press_button("#share-list", "tank/home")?;
    fixture.expect_dialog("share-status", &[&format!("on {NODE}, {PEER}")])
}

pub fn snapshot_is_mounted_and_share_is_deleted(fixture: &WebUiFixture) -> Result<()> {
    let browser = &fixture.browser;
    fixture.press_button("#share-list", "Snapshot")?;
    fixture.submit(&[("name", "monday")])?;
    expect_done(fixture, "share-snapshot")?;

    fixture.press_button("#share-list", "Mount a snapshot")?;
    browser.toggle("#form [name=snapshot][value=monday]")?;
    fixture.submit(&[("host", NODE), ("mount", "/srv/monday")])?;
    expect_done(fixture, "share-snapshot-mounted")?;
    fixture.run_on_host(NODE, "grep monday /srv/monday/day")?;

    fixture.press_button("#share-list", "Remove a host")?;
    browser.toggle(&format!("#form [name=host][value={PEER}]"))?;
    fixture.submit(&[])?;
    expect_done(fixture, "share-host-removed")?;
    fixture.run_on_host(PEER, "test ! -e '/srv/<b>home/day'")?;

    fixture.press_button("#share-list", "Delete")?;
    browser.toggle("#form [name=snapshots]")?;
    fixture.submit(&[("confirmation", "home")])?;
    expect_done(fixture, "share-deleted")?;

    browser.wait_for_count("#share-list tbody tr", 1)?;
    fixture.run_on_host(NODE, "test ! -e '/srv/<b>home/day' && grep monday /srv/monday/day").map(drop)
}
