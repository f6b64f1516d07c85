//! Checks the dialogs that change hosts.

use anyhow::Result;

use super::fixture::WebUiFixture;
use super::storage::NODE;

const INITIATOR: &str = "iqn.2001-04.com.example:late";
const NQN: &str = "nqn.2014-08.org.nvmexpress:uuid:6f1c2a9e-3b54-4d07-9a68-0c5e7d21b4f3";

pub fn dialogs_give_a_secret_and_can_undo_it(fixture: &WebUiFixture) -> Result<()> {
    let browser = &fixture.browser;
    fixture.go_to("hosts")?;

    // The reply to the first attempt was lost.
    fixture.run_on_host(NODE, &format!("plinth host create late --initiator {INITIATOR}"))?;
    fixture.press_button("#main", "New host")?;
    fixture.submit(&[("name", "late"), ("initiators", INITIATOR)])?;
    browser.wait_for_text("dialog", &["This host already exists"])?;
    fixture.submit(&[])?;
    fixture.expect_dialog("host-secret", &["Store the secret now"])?;

    fixture.run_on_host(NODE, "plinth host update late --add-group spare")?;
    browser.wait_for_text("#host-list tr", &["late", "spare", "required"])?;
    fixture.select_row("late")?;
    fixture.press_button("#host-list", "Edit")?;
    browser.toggle("#form [name=chap]")?;
    fixture.submit(&[])?;
    browser.wait_for_text("#host-list tr", &["late", "off"])?;

    fixture.press_button("#host-list", "New secret")?;
    fixture.expect_dialog("first-secret", &["does not use CHAP yet"])
}

pub fn nvme_host_gets_its_kind_of_secret(fixture: &WebUiFixture) -> Result<()> {
    let browser = &fixture.browser;
    fixture.go_to("hosts")?;

    fixture.press_button("#main", "New host")?;
    fixture.submit(&[("name", "fast"), ("initiators", NQN)])?;
    fixture.expect_dialog("nvme-secret", &["DH-HMAC-CHAP secret", "DHHC-1:00:"])?;
    browser.wait_for_text("#host-list tr", &["fast", "NVMe/TCP", "required"]).map(drop)
}
