//! Imports a volume, protects it, deletes it and gets it back.

use anyhow::Result;

use super::fixture::WebUiFixture;
use super::storage::NODE;

const SOURCE: &str = "/var/tmp/source.img";
const COPY: &str = "/var/tmp/copy.img";

pub fn image_is_imported(fixture: &WebUiFixture) -> Result<()> {
    fixture.run_on_host(NODE, &format!("mkdir -p /var/tmp; head -c 2M /dev/urandom > {SOURCE}"))?;

    fixture.go_to("volumes")?;
    fixture.press_button("#main", "Import")?;
    fixture.submit(&[("name", "old"), ("source", SOURCE)])?;
    fixture.browser.wait_for_text("#volume-list tr", &["old", "2 MiB"]).map(drop)
}

pub fn group_is_restored(fixture: &WebUiFixture) -> Result<()> {
    let browser = &fixture.browser;
    fixture.go_to("groups")?;
    fixture.press_button("#main", "New group")?;
    browser.toggle("#form [name=volumes][value=old]")?;
    fixture.submit(&[("name", "shop")])?;

    fixture.select_row("tank/shop")?;
    fixture.press_button("#group-list", "Snapshot")?;
    fixture.submit(&[("name", "monday")])?;
    fixture.press_button("#group-list", "Restore")?;
    fixture.submit(&[])?;
    browser.wait_for_count("dialog", 0)?;

    fixture.run_on_host(NODE, "plinth snapshot list tank/old | grep old@before-restore")?;
    fixture.screenshot_and_audit("groups")
}

pub fn deleted_volume_is_restored_and_exported(fixture: &WebUiFixture) -> Result<()> {
    let browser = &fixture.browser;
    let id = fixture.run_on_host(
        NODE,
        "plinth volume delete tank/old --snapshots --yes > /dev/null; plinth trash list | awk '$1 == \"tank/old\" { print $2 }'",
    )?;

    fixture.go_to("trash")?;
    fixture.select_row(&format!("tank/{}", id.trim()))?;
    fixture.screenshot_and_audit("trash")?;
    fixture.press_button("#trash-list", "Undelete")?;
    fixture.submit(&[("name", "back")])?;

    fixture.go_to("volumes")?;
    browser.press("#volume-list a[href='#/volumes/tank/back']")?;
    fixture.press_button(".page-head", "Export")?;
    fixture.submit(&[("path", COPY)])?;

    let compare =
        format!("for _ in $(seq 300); do [ -e {COPY} ] && break; sleep 0.2; done; cmp {SOURCE} {COPY}");
    fixture.run_on_host(NODE, &compare).map(drop)
}
