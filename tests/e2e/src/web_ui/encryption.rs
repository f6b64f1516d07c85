//! Creates an encrypted pool, removes one of its disks, imports a volume live, and moves that to an unencrypted pool.

use anyhow::{Result, ensure};

use super::fixture::WebUiFixture;
use super::life_cycle::{next_step, open_pool, review_and_run, toggle_disk};
use super::storage::{DISKS, NODE, install};

const SOURCE: &str = "/var/tmp/source.img";

pub fn recovery_key_is_shown_once(fixture: &WebUiFixture) -> Result<()> {
    let browser = &fixture.browser;
    install(fixture)?;

    fixture.open_and_log_in_if_asked(NODE)?;
    browser.choose("layout", "single")?;
    browser.toggle("[name=encrypt]")?;
    next_step(fixture, "Disks")?;
    toggle_disk(fixture, "disks", "first")?;
    toggle_disk(fixture, "disks", "spare")?;
    next_step(fixture, "Review")?;
    fixture.press_button("#wizard", "Create the pool")?;

    fixture.press_button("#wizard", "Create the recovery key")?;
    fixture.submit(&[])?;
    let key = browser.wait_for_text("dialog pre", &["-"])?;
    fixture.expect_dialog("recovery-key", &["not shown again"])?;
    browser.wait_for_text("#wizard", &["The pool is ready"])?;

    let stored = browser.script("return [{...sessionStorage}, {...localStorage}, location.href]", &[])?;
    ensure!(!stored.to_string().contains(&key), "the browser has stored the recovery key");

    open_pool(fixture)?;
    browser.wait_for_text("#encryption", &["a key on the system disks"])?;
    fixture.screenshot_and_audit("encrypted-pool")
}

pub fn disk_is_removed(fixture: &WebUiFixture) -> Result<()> {
    fixture.press_button("#pool-disks", "Remove a disk")?;
    fixture.browser.choose("disk", &format!("{DISKS}/spare"))?;
    review_and_run(fixture, "remove-disk")?;

    fixture.browser.wait_for_count("#pool-disks tbody tr", 1)
}

pub fn live_import_moves_to_another_pool(fixture: &WebUiFixture) -> Result<()> {
    let browser = &fixture.browser;
    let prepare = format!(
        "mkdir -p /var/tmp; head -c 2M /dev/urandom > {SOURCE}; plinth pool create unsafe --disk {DISKS}/spare"
    );
    fixture.run_on_host(NODE, &prepare)?;

    fixture.go_to("volumes")?;
    fixture.press_button("#main", "Import")?;
    browser.toggle("#form [name=live]")?;
    fixture.submit(&[("name", "old"), ("source", SOURCE)])?;

    browser.wait_for_count("dialog", 0)?;
    browser.toggle("#volume-list [aria-label='Select tank/old']")?;

    // The button is disabled until the import has ended.
    fixture.press_button("#volume-list", "Move")?;
    browser.toggle("#form [name=decrypt]")?;
    fixture.screenshot_and_audit("move")?;
    fixture.submit(&[])?;

    browser.wait_for_count("#volume-list a[href='#/volumes/unsafe/old']", 1)?;
    browser.wait_for_count("#volume-list a[href='#/volumes/tank/old'], #volume-list .tag, #move-list", 0)
}
