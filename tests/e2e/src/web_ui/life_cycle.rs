//! The life of a pool that starts on one node: more disks, an import, a mirror, corruption, a second node and a failover.

use anyhow::{Context, Result, ensure};

use super::browser::END;
use super::fixture::WebUiFixture;
use super::storage::{DISKS, INITIATOR, NODE, PEER, WITNESS, create_user, install};

/// The witness also serves the mirror's destination.
const OTHER_SITE: &str = WITNESS;

pub fn toggle_disk(fixture: &WebUiFixture, field: &str, file: &str) -> Result<()> {
    fixture.browser.toggle(&format!("[name={field}][value='{DISKS}/{file}']"))
}

pub fn next_step(fixture: &WebUiFixture, title: &str) -> Result<()> {
    fixture.browser.press("#next")?;
    fixture.browser.wait_for_text("#step-title:focus", &[title]).map(drop)
}

/// Submits the open form, and confirms the steps that it leads to.
pub fn review_and_run(fixture: &WebUiFixture, screenshot: &str) -> Result<()> {
    fixture.submit(&[])?;
    fixture.browser.wait_for_text("dialog", &["What will happen"])?;
    fixture.submit(&[])?;

    expect_job(fixture, screenshot, "done")
}

fn expect_job(fixture: &WebUiFixture, screenshot: &str, state: &str) -> Result<()> {
    fixture.browser.wait_for_text("dialog .outcome", &[state])?;
    fixture.expect_dialog(screenshot, &[])
}

pub fn open_pool(fixture: &WebUiFixture) -> Result<()> {
    fixture.go_to("pools")?;
    fixture.browser.press("#pool-list a[href='#/pools/tank']")
}

pub fn pool_gets_disks_and_is_imported(fixture: &WebUiFixture) -> Result<()> {
    let browser = &fixture.browser;
    install(fixture)?;
    fixture.run_on_host(NODE, &format!("truncate -s 128M {DISKS}/first; truncate -s 192M {DISKS}/spare"))?;

    fixture.open_and_log_in_if_asked(NODE)?;
    browser.choose("layout", "single")?;
    next_step(fixture, "Disks")?;
    toggle_disk(fixture, "disks", "first")?;
    next_step(fixture, "Review")?;
    fixture.press_button("#wizard", "Create the pool")?;
    fixture.press_button("#wizard", "Go to the dashboard")?;

    open_pool(fixture)?;
    fixture.press_button("#pool-disks", "Add disks")?;
    toggle_disk(fixture, "disks", "spare")?;
    review_and_run(fixture, "add-disks")?;

    fixture.press_button("#maintenance", "Export")?;
    fixture.submit(&[("confirmation", "tank")])?;
    expect_job(fixture, "export", "done")?;

    fixture.press_button("#main", "Import")?;
    browser.toggle("#form [name=pool]")?;
    review_and_run(fixture, "import")?;
    browser.wait_for_text("#pool-list tr", &["tank online"]).map(drop)
}

/// Leaves the browser at the mirror's destination.
pub fn lost_volume_is_recovered_from_mirror(fixture: &WebUiFixture) -> Result<()> {
    let browser = &fixture.browser;
    let fill_volume = format!(
        "plinth host create app --no-chap --initiator {INITIATOR} > /dev/null
        plinth volume create tank/db --size 1M --host app --json"
    );
    let volume: serde_json::Value = serde_json::from_str(&fixture.run_on_host(NODE, &fill_volume)?)?;
    let target = volume["target"].as_str().context("the volume has no target")?;
    let write = format!(
        "yes monday | head -c 4096 > /run/block
        plinth iscsi write --initiator {INITIATOR} iscsi://{NODE}/{target}/{} /run/block",
        volume["lun"]
    );
    fixture.run_on_host(WITNESS, &write)?;

    fixture.run_on_host(OTHER_SITE, &format!("plinth pool create vault --disk {DISKS}/first"))?;
    let key = fixture.run_on_host(OTHER_SITE, "plinth mirror accept vault/db")?;
    let url = format!("plinth://{OTHER_SITE}/vault");
    let destination = [("name", "db"), ("url", url.as_str()), ("key", key.trim())];

    fixture.go_to("mirrors")?;
    fixture.press_button("#main", "Mirror to another site")?;
    browser.toggle("#form [name=volumes]")?;
    fixture.submit(&destination)?;
    browser.wait_for_text("#mirror-list tr", &["tank/db sends copied"])?;

    fixture.run_on_host(NODE, "plinth volume create tank/log --size 1M")?;
    fixture.select_row("tank/db")?;
    fixture.press_button("#mirror-list", "Add volumes")?;
    browser.toggle("#form [name=volumes][value=log]")?;
    fixture.submit(&[])?;
    browser.wait_for_text("#mirror-list tr", &["tank/db sends", "db, log"])?;
    fixture.run_on_host(NODE, "plinth volume create tank/wal --size 1M && plinth mirror add tank/db wal && plinth mirror sync tank/db")?;
    fixture.run_on_host(OTHER_SITE, "plinth volume show vault/log && plinth volume show vault/wal")?;

    fixture.run_on_host(OTHER_SITE, "plinth mirror promote vault/db --yes")?;
    fixture.run_on_host(NODE, "plinth mirror delete tank/db --yes")?;
    fixture.run_on_host(
        NODE,
        "for name in db log wal; do plinth volume delete tank/$name --snapshots --yes; done",
    )?;
    fixture.press_button("#main", "Recover")?;
    fixture.submit(&destination)?;
    expect_job(fixture, "recover", "done")?;

    create_user(fixture, OTHER_SITE)?;
    fixture.open_and_log_in_if_asked(OTHER_SITE)?;
    fixture.go_to("mirrors")?;
    browser.wait_for_text("#mirror-list tr", &["vault/db receives", "listens on port 5408"])?;
    fixture.select_row("vault/db")?;
    fixture.press_button("#mirror-list", "Test")?;
    fixture.submit(&[("suffix", "-drill")])?;
    browser.wait_for_text("#volume-list tr", &["db-drill"]).map(drop)
}

pub fn damage_is_found_and_accepted(fixture: &WebUiFixture) -> Result<()> {
    let browser = &fixture.browser;
    let corrupt = format!(
        "for offset in $(grep -abox -m 2000 monday {DISKS}/first | cut -d: -f1 | sed -n '100~500p'); do
            printf X | dd of={DISKS}/first bs=1 seek=$offset conv=notrunc,fsync
        done"
    );
    fixture.run_on_host(OTHER_SITE, &corrupt)?;

    fixture.go_to("scrubs")?;
    fixture.press_button("#main", "Scrub now")?;
    fixture.submit(&[])?;
    expect_job(fixture, "scrub", "failed")?;

    fixture.go_to("dashboard")?;
    browser.wait_for_text("#health", &["Data is damaged"])?;
    browser.wait_for_text("#protection", &["damaged"])?;
    browser.press("#tasks a.equivalent[href='#/scrubs']")?;
    browser.wait_for_text("#scrub-vault tr", &["db-drill"])?;
    fixture.screenshot_and_audit("damage")?;

    fixture.press_button("#main", "Accept the damage")?;
    fixture.submit(&[])?;
    browser.wait_for_text("#submit", &["Confirm"])?;
    fixture.submit(&[])?;
    browser.wait_for_text("#scrub-vault", &["Damaged data None"]).map(drop)
}

pub fn failing_webhook_is_identified(fixture: &WebUiFixture) -> Result<()> {
    let browser = &fixture.browser;
    fixture.go_to("alerts")?;
    fixture.press_button("#destinations", "Add a webhook")?;
    // Nothing listens on this port of the demo's host.
    fixture.submit(&[("url", "http://127.0.0.1:9/hook")])?;

    let id = browser.wait_for_text("#destinations tbody th + td", &[])?;
    browser.wait_for_text("#alert-list li", &[&format!("127.0.0.1:9 (ID {id})"), "Alerts › Send a test"])?;
    fixture.screenshot_and_audit("webhook")?;

    fixture.press_button("#destinations", "Add e-mail")?;
    fixture.submit(&[
        ("to", "ops@example.com"),
        ("from", "san@example.com"),
        ("server", "127.0.0.1:9"),
        ("user", "ann"),
        ("password", "a/b#c"),
    ])?;
    browser.wait_for_text("#destinations tbody tr", &["ops@example.com via 127.0.0.1", "email"])?;

    browser.toggle("#destinations [aria-label='Select all on this page']")?;
    fixture.press_button("#destinations", "Delete")?;
    fixture.submit(&[])?;
    browser.wait_for_text("#alert-list", &["No alerts"]).map(drop)
}

pub fn second_node_takes_over(fixture: &WebUiFixture) -> Result<()> {
    let browser = &fixture.browser;
    fixture.run_on_host(PEER, &format!("truncate -s 256M {DISKS}/first; truncate -s 128M {DISKS}/spare"))?;
    fixture.open_and_log_in_if_asked(NODE)?;
    open_pool(fixture)?;
    fixture.press_button("#maintenance", "Add a second node")?;

    browser.choose("peer", PEER)?;
    browser.choose("witness", WITNESS)?;
    browser.tab_to("[name=token]")?;
    browser.press_keys([END])?;
    next_step(fixture, "Disks")?;

    toggle_disk(fixture, "peer_disks", "first")?;
    browser.press("#next")?;
    browser.wait_for_text("#wizard [role=alert]", &["Select 2 disks on web2"])?;
    toggle_disk(fixture, "peer_disks", "spare")?;
    next_step(fixture, "Network")?;

    browser.toggle("[name=networks]")?;
    browser.fill("#wizard [name^=address]", &fixture.status.address.to_string())?;
    next_step(fixture, "Review")?;
    browser.wait_for_text("#wizard .note", &["first on web2 has 256", "stay unused"])?;
    fixture.press_button("#wizard", "Add the node")?;
    fixture.press_button("#wizard", "Go to the dashboard")?;
    browser.wait_for_text("#health", &["Your data is safe"])?;

    browser.open(&fixture.floating_page())?;
    fixture.log_in_if_asked()?;
    fixture.go_to("disks")?;
    browser.wait_for_text("#pool-disks tr", &["spare web2 tank 0 128 MiB healthy"])?;
    fixture.go_to("dashboard")?;

    fixture.demo.verb("kill web1").success()?;
    browser.wait_for_text("#tasks", &["web1 was fenced", "Pools › tank › Replace the peer"])?;
    browser.wait_for_text("#protection", &["on web2"])?;
    ensure!(!fixture.shows_login_form()?, "the failover has ended the session");
    fixture.screenshot_and_audit("dashboard-dead-node")
}
