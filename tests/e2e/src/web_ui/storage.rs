//! From installed nodes to a highly available volume, a restored snapshot and a replaced disk, with only the keyboard.

use anyhow::{Context, Result, ensure};

use super::browser::{DESKTOP, END, PHONE};
use super::fixture::WebUiFixture;

pub const NODE: &str = "web1";
pub const PEER: &str = "web2";
pub const WITNESS: &str = "san1";
pub const DISKS: &str = "/var/lib/plinth/disks";
pub const INITIATOR: &str = "iqn.2001-04.com.example:app";
const VOLUME_NAMES: &str = "#volume-list tbody th";

/// Does what precedes the first login: it installs disks, sets up ssh, starts the daemons and creates a user.
pub fn install(fixture: &WebUiFixture) -> Result<()> {
    for host in [NODE, PEER, WITNESS] {
        let script = format!(
            "mkdir -p {DISKS}; truncate -s 512M {DISKS}/first {DISKS}/spare
            printf '#!/bin/sh\\nexec plinth demo ssh -- \"$@\"\\n' | install /dev/stdin /usr/local/bin/ssh
            plinthd --web 0.0.0.0:8443"
        );
        fixture.run_on_host(host, &script)?;
    }

    create_user(fixture, NODE)
}

pub fn create_user(fixture: &WebUiFixture, host: &str) -> Result<()> {
    let status = &fixture.status;
    let script = format!("echo {} | plinth web passwd {} --superuser --stdin", status.password, status.user);
    fixture.run_on_host(host, &script).map(drop)
}

pub fn wizard_creates_pool(fixture: &WebUiFixture) -> Result<()> {
    let browser = &fixture.browser;
    let address = "#wizard [name^=address]";
    let next = |step: &str| {
        fixture.screenshot_and_audit(&format!("wizard-before-{step}"))?;
        browser.press("#next")?;
        browser.wait_for_text("#step-title:focus", &[step])
    };

    install(fixture)?;
    fixture.open(NODE)?;
    fixture.log_in(&fixture.status.user, &fixture.status.password)?;
    browser.wait_for_text("#wizard", &["Two nodes"])?;

    next("Nodes")?;
    browser.choose("peer", PEER)?;
    browser.choose("witness", WITNESS)?;
    browser.tab_to("[name=token]")?;
    browser.press_keys([END])?;

    next("Disks")?;
    browser.toggle(&format!("[name=disks][value='{DISKS}/first']"))?;
    browser.toggle(&format!("[name=peer_disks][value='{DISKS}/first']"))?;

    next("Network")?;
    browser.toggle("[name=networks]")?;
    browser.fill(address, "192.0.2.1")?;
    browser.press("#next")?;
    browser.wait_for_text("#wizard [role=alert]", &["expected one in the subnet"])?;
    browser.fill(address, &fixture.status.address.to_string())?;

    // A reload keeps the step and all answers.
    browser.script("document.querySelector('#wizard').remove(); location.reload()", &[])?;
    browser.wait_for_text("#wizard form:not(:has(.spinner))", &["floating address", "DHCP"])?;

    next("Review")?;
    browser.wait_for_text("#wizard", &["Disks on web2", "Witness san1", "What will happen"])?;
    fixture.screenshot_and_audit("wizard-review")?;
    ensure!(
        !fixture.run_on_host(NODE, "plinth pool list")?.contains("tank"),
        "the review has created the pool"
    );

    fixture.press_button("#wizard", "Create the pool")?;
    fixture.press_button("#wizard", "Go to the dashboard")?;
    browser.wait_for_text("#health", &["Your data is safe"])?;
    browser.wait_for_text("#capacity", &["tank", "0 % used", "MiB free"])?;
    fixture.screenshot_and_audit("dashboard")
}

/// Follows the dashboard's suggestions.
pub fn volume_is_mapped(fixture: &WebUiFixture) -> Result<()> {
    let browser = &fixture.browser;
    fixture.press_button("#tasks", "New host")?;
    browser.toggle("#form [name=chap]")?;
    fixture.submit(&[("name", "app"), ("initiators", INITIATOR)])?;

    fixture.press_button("#tasks", "New volume")?;
    browser.toggle("#form [name=hosts][value=app]")?;
    fixture.submit(&[("name", "db"), ("size", "ten")])?;
    browser.wait_for_text("dialog", &["Invalid size"])?;
    fixture.submit(&[("size", "10 GiB")])?;
    browser.wait_for_text("#mappings tbody tr", &["app", "read-write"])?;

    fixture.press_button("#mappings", "How to connect")?;
    fixture.expect_dialog("connection", &["plinth host connect app", &fixture.status.address.to_string()])
}

/// The arguments with which `plinth iscsi` reaches the volume through the floating address.
fn volume_arguments(fixture: &WebUiFixture) -> Result<String> {
    let volume: serde_json::Value =
        serde_json::from_str(&fixture.run_on_host(NODE, "plinth volume show tank/db --json")?)?;
    let target = volume["target"].as_str().context("the volume has no target")?;

    Ok(format!("--initiator {INITIATOR} iscsi://{}/{target}/{}", fixture.status.address, volume["lun"]))
}

fn write_word(fixture: &WebUiFixture, word: &str) -> Result<()> {
    let volume = volume_arguments(fixture)?;
    let script = format!("yes {word} | head -c 4096 > /run/block; plinth iscsi write {volume} /run/block");
    fixture.run_on_host(WITNESS, &script).map(drop)
}

fn expect_word(fixture: &WebUiFixture, word: &str) -> Result<()> {
    let volume = volume_arguments(fixture)?;
    let block = fixture.run_on_host(WITNESS, &format!("plinth iscsi read {volume} --length 4096"))?;

    ensure!(block.starts_with(word), "the volume starts with {:?}, not {word}", block.lines().next());
    Ok(())
}

pub fn snapshot_is_restored(fixture: &WebUiFixture) -> Result<()> {
    let browser = &fixture.browser;
    write_word(fixture, "monday")?;
    fixture.press_button("#snapshot-list", "Take snapshot")?;
    fixture.submit(&[("name", "monday")])?;
    fixture.select_row("tank/db@monday")?;
    write_word(fixture, "tuesday")?;

    fixture.press_button("#snapshot-list", "Restore")?;
    browser.wait_for_focus("#dismiss")?;
    fixture.submit(&[])?;
    fixture.expect_dialog("restored", &["Restored tank/db@monday"])?;
    expect_word(fixture, "monday")?;
    browser.wait_for_text("#snapshot-list", &["before-restore-"])?;

    fixture.press_button("#protection", "Add a schedule")?;
    browser.wait_for_count("#form [name=volumes]:checked", 1)?;
    fixture.submit(&[("name", "hourly")])?;
    browser.wait_for_text("#protection", &["hourly: every hour, keeps 24"])?;

    browser.wait_for_count("#history .chart", 3)?;
    fixture.screenshot_and_audit("volume")
}

pub fn disk_is_replaced(fixture: &WebUiFixture) -> Result<()> {
    let browser = &fixture.browser;
    fixture.run_on_host(PEER, "drbdadm detach tank")?;
    fixture.go_to("dashboard")?;
    browser.wait_for_text("#health", &["Redundancy is reduced"])?;
    fixture.screenshot_and_audit("dashboard-degraded")?;

    browser.press("#tasks a[href='#/disks']")?;
    browser.wait_for_text("#pool-disks tr", &[PEER, "failed"])?;
    fixture.select_row("disk 0 of tank on web2")?;
    fixture.press_button("#pool-disks", "Replace")?;
    browser.wait_for_count(&format!("[name=disk][value='{DISKS}/first']:enabled"), 1)?;
    browser.choose("disk", &format!("{DISKS}/spare"))?;
    fixture.submit(&[])?;
    browser.wait_for_text("dialog", &["What will happen"])?;
    fixture.screenshot_and_audit("replace-disk")?;

    fixture.submit(&[])?;
    browser.wait_for_text("dialog .outcome", &["done"])?;
    fixture.expect_dialog("job", &[])?;
    browser.wait_for_text("#pool-disks tr", &["spare", PEER, "healthy"])?;

    fixture.go_to("scrubs")?;
    fixture.press_button("#main", "Scrub now")?;
    fixture.submit(&[])?;
    browser.wait_for_text("dialog .outcome", &["done"])?;
    fixture.expect_dialog("scrub", &[])?;

    fixture.go_to("dashboard")?;
    browser.wait_for_text("#health", &["Your data is safe"])?;
    expect_word(fixture, "monday")
}

pub fn other_pools_and_failing_schedules_are_shown(fixture: &WebUiFixture) -> Result<()> {
    let browser = &fixture.browser;
    let create = format!("truncate -s 64M {DISKS}/side; plinth pool create side --disk {DISKS}/side");
    fixture.run_on_host(PEER, &create)?;
    browser.wait_for_text("#health", &["only one copy of side"])?;
    fixture
        .run_on_host(NODE, "plinth volume create side/far --size 8M && ! plinth pool delete side --yes && ! plinth pool export side --yes")?;
    fixture.go_to("volumes")?;
    browser.wait_for_text("#main tr", &["far", "side"])?;

    fixture.run_on_host(NODE, &create)?;
    browser.wait_for_text("#main", &["web2 has its own pool named side", "Open web2"])?;
    fixture.run_on_host(NODE, &format!("plinth pool delete side --yes; rm {DISKS}/side"))?;
    fixture.run_on_host(PEER, "plinth volume delete side/far --yes")?;
    fixture.run_on_host(PEER, &format!("plinth pool delete side --yes; rm {DISKS}/side"))?;

    // A snapshot of a reserving volume needs as much free space as the volume has written.
    let fill = format!(
        "{create}; size=$(plinth pool show side --json | grep -A1 '\"usage\"' | tr -dc 0-9)
        plinth volume create side/all --size $((size / 1048576 - 1))M --host app; plinth volume reserve side/all
        head -c 4M /dev/urandom > /run/data
        plinth iscsi write --initiator {INITIATOR} iscsi://127.0.0.1/$(plinth pool show side | sed -n 's/^Target: *//p')/1 /run/data
        plinth snapshot schedule set side/often --volume all --every 1s --keep 1"
    );
    fixture.run_on_host(NODE, &fill)?;
    fixture.go_to("schedules")?;
    browser.wait_for_text("#schedule-list tr", &["often", "Failing"])?;
    fixture.go_to("dashboard")?;
    browser.wait_for_text("#protection", &["1 schedule failing"])?;
    browser.wait_for_text("#capacity .pool", &["side", "reserved", "known after 6 hours"])?;

    let delete = format!(
        "plinth snapshot schedule delete side/often; plinth volume unmap side/all --host app
        plinth volume delete side/all --yes; plinth pool delete side --yes; rm {DISKS}/side"
    );
    fixture.run_on_host(NODE, &delete)?;
    browser.wait_for_text("#health", &["Your data is safe"]).map(drop)
}

pub fn tables_sort_and_select(fixture: &WebUiFixture) -> Result<()> {
    let browser = &fixture.browser;
    let starts_with = |first: [&str; 3]| {
        browser.wait(VOLUME_NAMES, &format!("start with {first:?}"), |names| names.iter().take(3).eq(first))
    };

    fixture.run_on_host(NODE, "for n in $(seq 30); do plinth volume create tank/vm$n --size ${n}M; done")?;
    fixture.go_to("volumes")?;
    starts_with(["db", "vm1", "vm2"])?;
    fixture.press_button("#volume-list", "Next")?;
    browser.wait_for_text("#volume-list .pager", &["26–31 of 31"])?;
    fixture.press_button("#volume-list", "Previous")?;
    browser.toggle("[aria-label='Select all on this page']")?;
    fixture.press_button("#volume-list", "Select all 31")?;
    browser.wait_for_text("#volume-list .row-actions", &["31 selected"])?;
    fixture.press_button("#volume-list", "Select none")?;
    browser.press("[data-sort=Size]")?;
    starts_with(["db", "vm30", "vm29"])?;

    // The deletion must spare a selected row that the filter hides.
    fixture.select_row("tank/db")?;
    browser.fill("[aria-label='Filter volumes']", "vm3")?;
    browser.toggle("[aria-label='Select all on this page']")?;
    fixture.screenshot_and_audit("volumes")?;
    fixture.press_button("#volume-list", "Delete")?;
    browser.wait_for_text("dialog", &["Delete 2 volumes", "tank/vm30, tank/vm3"])?;
    fixture.submit(&[("confirmation", "delete")])?;
    browser.wait_for_text("#volume-list", &["No volumes match"])?;
    browser.fill("[aria-label='Filter volumes']", "db")?;
    browser.wait_for_text("#volume-list", &["Select a row", "10 GiB"])?;
    expect_word(fixture, "monday")?;

    fixture.go_to("audit")?;
    browser.wait_for_text("#audit-list tr", &["Delete volume vm30", "user admin"]).map(drop)
}

pub fn forms_keep_concurrent_changes(fixture: &WebUiFixture) -> Result<()> {
    let browser = &fixture.browser;
    fixture.go_to("schedules")?;
    fixture.select_row("tank/hourly")?;
    fixture.press_button("#schedule-list", "Edit")?;
    browser.fill("#form [name=volumes_filter]", "vm29")?;
    browser.wait_for_text("#form", &["Showing 2 of 29"])?;
    browser.toggle("#form [name=volumes][value=vm29]")?;
    fixture.submit(&[])?;
    browser.wait_for_text("#schedule-list tr", &["db, vm29"])?;

    fixture.go_to("volumes")?;
    browser.press("#volume-list a[href='#/volumes/tank/vm1']")?;
    fixture.press_button(".page-head", "Edit")?;
    fixture.run_on_host(NODE, "plinth volume limit tank/vm1 --iops 700")?;
    fixture.submit(&[("size", "9 MiB")])?;
    fixture.expect_dialog("changed-volume", &["Edit tank/vm1", "has changed in the meantime"])?;
    browser.wait_for_text("#main", &["Size 1 MiB", "700 IOPS"])?;

    fixture.press_button(".page-head", "Edit")?;
    fixture.submit(&[("size", "9 MiB"), ("rate", "100 MiB/s")])?;
    browser.wait_for_text("#main", &["Size 9 MiB", "700 IOPS, 100 MiB/s"])?;

    fixture.press_button(".page-head", "Delete")?;
    fixture.run_on_host(
        NODE,
        "plinth volume delete tank/vm1 --yes && plinth volume create tank/vm1 --size 1M",
    )?;
    fixture.submit(&[("confirmation", "vm1")])?;
    fixture.expect_dialog("replaced-volume", &["another one has its name"])?;
    fixture.run_on_host(NODE, "plinth volume show tank/vm1").map(drop)
}

pub fn tokens_and_users(fixture: &WebUiFixture) -> Result<()> {
    let browser = &fixture.browser;
    fixture.go_to("tokens")?;
    fixture.press_button("#main", "New token")?;
    browser.choose("role", "admin")?;
    fixture.submit(&[("name", "proxmox"), ("prefix", "pve-")])?;
    fixture.expect_dialog("token", &["Store the token now"])?;
    browser.wait_for_text("#token-list tr", &["proxmox admin all pve- never"])?;

    fixture.go_to("users")?;
    fixture.press_button("#main", "New user")?;
    fixture.submit(&[("name", "ann"), ("password", "correct horse"), ("repeated", "correct horse")])?;
    browser.wait_for_text("#user-list tr", &["ann admin"])?;

    let users = fixture.run_on_host(PEER, "plinth web users")?;
    ensure!(users.contains("ann"), "{PEER} has only these users: {users}");

    // A dialog that was open during a demotion must not undo it.
    fixture.select_row("ann")?;
    fixture.press_button("#user-list", "Edit")?;
    fixture.run_on_host(PEER, "echo only-looking | plinth web passwd ann --view-only --stdin")?;
    fixture.submit(&[("password", "another horse"), ("repeated", "another horse")])?;
    fixture.expect_dialog("user-changed", &["was changed meanwhile"])?;
    browser.wait_for_text("#user-list tr", &["ann view-only"])?;

    fixture.go_to("audit")?;
    browser.wait_for_count("#audit-list tbody tr", 25)?;
    fixture.press_button("#audit-list", "Older")?;
    browser.wait_for_text("#audit-list tr", &["Create volume vm1 (size 1.0 MiB)"])?;
    browser.fill("[aria-label='Filter changes']", "create user")?;
    browser.wait_for_text("#audit-list tr", &["Create user ann with the role admin"]).map(drop)
}

pub fn export_undoes_a_setting(fixture: &WebUiFixture) -> Result<()> {
    let browser = &fixture.browser;
    let export = fixture.run_on_host(PEER, "plinth config export -")?;

    fixture.go_to("settings")?;
    fixture.select_row("metrics")?;
    fixture.press_button("#setting-list", "Edit")?;
    fixture.submit(&[("address", "9260")])?;
    browser.wait_for_text("#setting-list tr", &["metrics 127.0.0.1:9260"])?;

    fixture.press_button("#main", "Apply a file")?;
    browser.wait_for_count("dialog [name=file]", 1)?;
    let choose = "const chosen = new DataTransfer(); chosen.items.add(new File([arguments[0]], 'export'));
        document.querySelector('dialog [name=file]').files = chosen.files";
    browser.script(choose, &[&export])?;
    browser.press("#submit")?;

    browser.wait_for_text("dialog pre", &["delete settings/metrics"])?;
    browser.press("#submit")?;
    browser.wait_for_text("#setting-list tr", &["metrics not set"]).map(drop)
}

pub fn all_pages_fit_a_phone(fixture: &WebUiFixture) -> Result<()> {
    let browser = &fixture.browser;
    let links =
        browser.script("return [...document.querySelectorAll('#menu a')].map((link) => link.hash)", &[])?;
    let links: Vec<String> = serde_json::from_value(links)?;
    ensure!(links.iter().any(|link| link == "#/mirrors"), "the menu has only {links:?}");

    browser.wait_for_count("dialog", 0)?;
    browser.resize_window(PHONE)?;
    browser.set_color_scheme("dark")?;

    for link in links {
        browser.press("#menu-toggle")?;
        browser.press(&format!("#menu a[href='{link}']"))?;
        browser.wait("#main:focus", "has loaded", |page| page.len() == 1 && !page[0].contains("Loading…"))?;

        fixture.screenshot_and_audit(&format!("phone-{}", link.trim_start_matches("#/")))?;
        ensure!(browser.texts("#main .note.bad")?.is_empty(), "{link} shows an error");

        let hidden = "return [...document.querySelectorAll('.data tbody td:not(:empty)')].filter((cell) => !cell.checkVisibility()).length";
        ensure!(browser.script(hidden, &[])? == 0, "{link} hides a column");
    }

    browser.resize_window(DESKTOP)
}
