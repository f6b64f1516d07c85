//! Tests of the web UI while nodes die.

use anyhow::{Result, ensure};

use super::browser::{DESKTOP, ESCAPE, PHONE};
use super::fixture::{EVENTS, HOST_ROWS, PROBLEMS, WebUiFixture};

/// Kills one of the two replica nodes. The page must update without a reload.
pub fn other_node_dies(fixture: &WebUiFixture) -> Result<()> {
    let browser = &fixture.browser;
    fixture.open_and_log_in("web1")?;
    fixture.demo.verb("kill web2").success()?;
    browser.wait_for_text(PROBLEMS, &["web2 was fenced"])?;
    browser.wait_for_text(HOST_ROWS, &["web2 fenced"])?;
    browser
        .wait_for_text("#nodes", &["2 of 3 nodes in the cluster", "Quorum quorate", "No status from web2"])?;
    browser.wait_for_text("#replicas tr", &["web1", "Primary / Unknown"])?;
    browser.wait_for_text("#file-systems .item", &["demo:www", "2 mounts"])?;
    browser.wait_for_text("#balancers .item", &["2 of 3 servers up"])?;
    browser.wait_for_text(EVENTS, &["web2 was fenced in"])?;

    browser.wait_for_text("#menu .counter", &[])?;
    let title = browser.script("return document.title", &[])?;
    ensure!(title.to_string().contains("attention"), "the title is {title}");
    fixture.screenshot_and_audit("degraded")?;
    browser.set_color_scheme("dark")?;
    browser.resize_window(PHONE)?;
    fixture.screenshot_and_audit("degraded-phone")?;
    browser.resize_window(DESKTOP)?;
    browser.press("[aria-label^='Why? web2 was fenced']")?;
    browser.wait_for_text("dialog", &["fenced", "plinth cluster explain web2"])?;
    fixture.screenshot_and_audit("explain")?;
    browser.press_keys([ESCAPE])?;

    fixture.demo.verb("start web2").success()?;
    fixture.demo.wait_until_healthy()?;
    fixture.wait_until_healthy()?;
    browser.wait_for_text(HOST_ROWS, &["web2 member"])?;
    browser.wait_for_text("#replicas tr", &["web2 Connected Primary / Primary UpToDate / UpToDate"])?;
    // The problem entry that had the focus has disappeared.
    browser.wait_for_focus("#verdict")
}

pub fn serving_node_dies(fixture: &WebUiFixture) -> Result<()> {
    let browser = &fixture.browser;
    fixture.open_and_log_in("web3")?;
    browser.wait_for_count("#file-systems tbody tr", 5)?;
    fixture.demo.verb("kill web3").success()?;
    browser.wait_for_text(
        "#stale",
        &["No response from web3", "The data shown is from", "Try another node: web"],
    )?;
    browser.wait_for_text("#verdict", &["The current state is unknown", "Last known state: "])?;
    browser.wait_for_count("#contents .mark.ok, .action:not([aria-disabled])", 0)?;
    browser.press("[aria-label='Fence drill']")?;
    browser.wait_for_count("dialog", 0)?;
    fixture.screenshot_and_audit("stale")?;
    fixture.go_to("dashboard")?;
    browser.wait_for_text("#health", &["The current state is unknown"])?;

    let other = browser.wait_for_text("#stale a", &["web"])?;
    browser.press("#stale a")?;
    browser.wait_for_count("#stale a", 0)?;
    fixture.log_in_if_asked()?;
    browser.wait_for_text("#bar", &[&format!("demo on {other}")])?;
    browser.wait_for_text("#tasks li", &["web3 was fenced"])?;
    fixture.demo.verb("start web3").success()?;
    fixture.demo.wait_until_healthy()
}
