//! Tests of the web UI while nodes die.

use anyhow::{Result, ensure};

use super::browser::{DESKTOP, ESCAPE, PHONE};
use super::fixture::{EVENTS, HOST_ROWS, PROBLEMS, WebUiFixture};

/// Kills one of the two replica nodes. The page must update without a reload.
pub fn other(fixture: &WebUiFixture) -> Result<()> {
    let browser = &fixture.browser;
    fixture.enter("web1")?;
    fixture.demo.verb("kill web2").success()?;
    browser.sees(PROBLEMS, &["web2 was fenced"])?;
    browser.sees(HOST_ROWS, &["web2 fenced"])?;
    browser.sees("#machines", &["2 of 3 nodes in the cluster", "Quorum quorate", "No status from web2"])?;
    browser.sees("#replicas tr", &["web1", "Primary / Unknown"])?;
    browser.sees("#file-systems .item", &["demo:www", "2 mounts"])?;
    browser.sees("#balancers .item", &["2 of 3 servers up"])?;
    browser.sees(EVENTS, &["web2 was fenced in"])?;
    let title = browser.script("return document.title", &[])?;
    ensure!(!title.to_string().contains("No problems"), "the title is {title}");
    fixture.show("degraded")?;
    browser.prefer("dark")?;
    browser.window(PHONE)?;
    fixture.show("degraded-phone")?;
    browser.window(DESKTOP)?;
    browser.press("[aria-label^='Why? web2 was fenced']")?;
    browser.sees("dialog", &["fenced", "plinth cluster explain web2"])?;
    fixture.show("explain")?;
    browser.keys([ESCAPE])?;

    fixture.demo.verb("start web2").success()?;
    fixture.demo.well()?;
    fixture.is_well()?;
    browser.sees(HOST_ROWS, &["web2 member"])?;
    browser.sees("#replicas tr", &["web2 Connected Primary / Primary UpToDate / UpToDate"])?;
    // The problem entry that had the focus has disappeared.
    browser.has_focus("#verdict")
}

pub fn own(fixture: &WebUiFixture) -> Result<()> {
    let browser = &fixture.browser;
    fixture.enter("web3")?;
    browser.counts("#file-systems tbody tr", 5)?;
    fixture.demo.verb("kill web3").success()?;
    browser.sees("#stale", &["No response from web3", "The data shown is from", "Try another host: web"])?;
    browser.sees("#verdict", &["The current state is unknown", "Last known state: "])?;
    browser.counts("#contents .mark.ok, .action:not([aria-disabled])", 0)?;
    browser.press("[aria-label='Fence drill']")?;
    browser.counts("dialog", 0)?;
    fixture.show("stale")?;

    let other = browser.sees("#stale a", &["web"])?;
    browser.press("#stale a")?;
    browser.counts("#stale a", 0)?;
    if fixture.asks_for_login()? {
        fixture.log_in(&fixture.status.user, &fixture.status.password)?;
    }
    browser.sees("#bar", &[&format!("demo on {other}")])?;
    browser.sees(PROBLEMS, &["web3 was fenced"])?;
    fixture.demo.verb("start web3").success()?;
    fixture.demo.well()
}
