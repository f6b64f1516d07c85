//! Tests that the actions in the web UI take effect.

use anyhow::{Result, ensure};

use super::browser::{END, ENTER, ESCAPE};
use super::fixture::{EVENTS, HOST_ROWS, WebUiFixture};

fn button(title: &str) -> String {
    format!(".action[aria-label='{title}']:not([aria-disabled])")
}

/// Opens an action's confirmation dialog, which must list `steps` and focus the button that changes nothing.
fn ask(stage: &WebUiFixture, title: &str, steps: &[&str]) -> Result<()> {
    stage.browser.press(&button(title))?;
    stage.browser.sees("dialog", steps)?;
    stage.browser.has_focus("#dismiss")
}

fn agree(stage: &WebUiFixture, result: &[&str]) -> Result<()> {
    stage.browser.press("#agree")?;
    stage.browser.sees("dialog", &[&["done · asked for by admin"], result].concat())?;
    stage.browser.audit()?;
    stage.browser.keys([ENTER])?;
    stage.browser.counts("dialog", 0)
}

pub fn all(stage: &WebUiFixture) -> Result<()> {
    let browser = &stage.browser;
    stage.enter("web1")?;
    moves(stage)?;

    let is_drained = || anyhow::Ok(stage.says("web2", "pcs status")?.contains("web3: standby"));
    ask(stage, "Drain web3", &["put web3 in standby", "pcs node standby web3"])?;
    browser.keys([ESCAPE])?;
    browser.has_focus(&button("Drain web3"))?;
    ensure!(!is_drained()?, "what was only asked for was done");
    ask(stage, "Drain web3", &["put web3 in standby"])?;
    agree(stage, &["web3 runs no service"])?;
    ensure!(is_drained()?, "web3 is not in standby");
    browser.sees(HOST_ROWS, &["web3", "drained"])?;
    browser.has_focus(&button("Undrain web3"))?;
    ask(stage, "Undrain web3", &["take web3 out of standby"])?;
    agree(stage, &["web3 takes services again"])?;
    ensure!(!is_drained()?, "web3 is still in standby");

    ask(stage, "Fence drill", &["would fence web2", "Nobody is fenced"])?;
    agree(stage, &["web1", "web2", "web3"])?;
    ask(stage, "Verify r0", &["/dev/drbd0", "drbdadm verify r0"])?;
    agree(stage, &["no block is marked as different"])?;

    browser.tab_to("#timeline select")?;
    browser.keys(['a'])?;
    for action in ["Move web", "Drain web3", "Let web3 take", "Fence drill", "Verify r0"] {
        browser.sees("#jobs li", &[action, "done, admin"])?;
        browser.sees(EVENTS, &[action, "done", "admin on web1"])?;
    }
    browser.wait(EVENTS, "only actions", |events| events.iter().all(|event| event.contains("admin on")))?;
    stage.demo.well()
}

/// Moves the service to the node that is not preselected.
fn moves(stage: &WebUiFixture) -> Result<()> {
    let (browser, from) = (&stage.browser, stage.director()?);
    browser.sees("#services .item", &[&format!("web started on {from} "), "if its node dies"])?;
    ask(stage, "Move web", &["What will happen"])?;
    let offered = browser
        .script("return [...document.querySelectorAll('dialog option')].map((one) => one.text)", &[])?;
    let offered: Vec<String> = serde_json::from_value(offered)?;
    ensure!(offered.len() == 2 && !offered.contains(&from), "from {from} it may go to {offered:?}");
    let to = &offered[1];
    browser.tab_to("dialog select")?;
    browser.keys([END])?;
    browser.sees("dialog", &[&format!("Move web to {to}?"), &format!("clusvcadm -r web -m {to}")])?;
    browser.sees("dialog .steps", &[&from, to])?;
    stage.show("dialog")?;
    agree(stage, &[&format!("web is started on {to}")])?;
    ensure!(stage.director()? == *to, "the address is not on {to}");
    browser.sees("#services .item", &[&format!("web started on {to} ")]).map(drop)
}
