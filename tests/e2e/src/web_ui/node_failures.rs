//! Tests of the web UI while nodes die.

use anyhow::{Result, ensure};

use super::browser::{DESKTOP, ESCAPE, PHONE};
use super::fixture::{EVENTS, HOST_ROWS, PROBLEMS, WebUiFixture};

/// Kills one of the two replica nodes. The page must update without a reload.
pub fn other(stage: &WebUiFixture) -> Result<()> {
    let browser = &stage.browser;
    stage.enter("web1")?;
    stage.demo.verb("kill web2").success()?;
    browser.sees(PROBLEMS, &["web2 was fenced"])?;
    browser.sees(HOST_ROWS, &["web2 fenced"])?;
    browser
        .sees("#machines", &["2 of 3 nodes in the cluster", "Quorum quorate", "Nothing is heard of web2"])?;
    browser.sees("#replicas tr", &["web1", "Primary / Unknown"])?;
    browser.sees("#file-systems .item", &["demo:www", "2 mounts"])?;
    browser.sees("#balancers .item", &["2 of 3 servers up"])?;
    browser.sees(EVENTS, &["web2 was fenced in"])?;
    let title = browser.script("return document.title", &[])?;
    ensure!(!title.to_string().contains("All is well"), "the title is {title}");
    stage.show("degraded")?;
    browser.prefer("dark")?;
    browser.window(PHONE)?;
    stage.show("degraded-phone")?;
    browser.window(DESKTOP)?;
    browser.press("[aria-label^='Why? web2 was fenced']")?;
    browser.sees("dialog", &["fenced", "plinth cluster explain web2"])?;
    stage.show("explain")?;
    browser.keys([ESCAPE])?;

    stage.demo.verb("start web2").success()?;
    stage.demo.well()?;
    stage.is_well()?;
    browser.sees(HOST_ROWS, &["web2 member"])?;
    browser.sees("#replicas tr", &["web2 Connected Primary / Primary UpToDate / UpToDate"])?;
    // The problem entry that had the focus has disappeared.
    browser.has_focus("#verdict")
}

pub fn own(stage: &WebUiFixture) -> Result<()> {
    let browser = &stage.browser;
    stage.enter("web3")?;
    browser.counts("#file-systems tbody tr", 5)?;
    stage.demo.verb("kill web3").success()?;
    browser.sees("#stale", &["No news from web3", "What you see is from", "Look from: web"])?;
    browser.sees("#verdict", &["The present state is not known", "Last heard: "])?;
    browser.counts("#contents .mark.ok, .action:not([aria-disabled])", 0)?;
    browser.press("[aria-label='Fence drill']")?;
    browser.counts("dialog", 0)?;
    stage.show("stale")?;

    let other = browser.sees("#stale a", &["web"])?;
    browser.press("#stale a")?;
    browser.counts("#stale a", 0)?;
    if stage.asks_for_login()? {
        stage.log_in(&stage.status.user, &stage.status.password)?;
    }
    browser.sees("#bar", &[&format!("demo on {other}")])?;
    browser.sees(PROBLEMS, &["web3 was fenced"])?;
    stage.demo.verb("start web3").success()?;
    stage.demo.well()
}
