//! Edits the cluster's configuration with the keyboard.

use anyhow::Result;

use super::browser::ESCAPE;
use super::fixture::WebUiFixture;

/// Confirms a plan that mentions `step`, and waits until the card `kind` shows `text`.
fn confirm(fixture: &WebUiFixture, step: &str, kind: &str, text: &str) -> Result<()> {
    let browser = &fixture.browser;
    browser.wait_for_text("dialog", &[step])?;
    browser.press("#agree")?;
    browser.wait_for_text("dialog", &["All members use"])?;
    browser.press_keys([ESCAPE])?;

    browser.wait_for_text(kind, &[text]).map(drop)
}

pub fn edits_take_effect(fixture: &WebUiFixture) -> Result<()> {
    let browser = &fixture.browser;
    fixture.open_and_log_in("web1")?;
    fixture.go_to("configuration")?;

    fixture.press_button("#main", "New failover domain")?;
    browser.toggle("#form [name=restricted]")?;
    fixture.submit(&[("name", "second"), ("children", "failoverdomainnode name=web2")])?;
    confirm(fixture, "add restricted", "#failover_domain", "name=web2")?;

    fixture.press_button("#main", "New service")?;
    fixture.submit(&[
        ("name", "app"),
        ("domain", "secnod"),
        ("children", "script name=app file=/bin/true"),
    ])?;
    browser.wait_for_text("#failure", &["needs the failover domain secnod"])?;
    fixture.submit(&[("domain", "second")])?;
    browser.wait_for_text("dialog", &["add script", "start", "web2"])?;
    fixture.screenshot_and_audit("configuration-preview")?;
    confirm(fixture, "add script", "#service", "/bin/true")?;

    fixture.press_button("#main", "New fence device")?;
    fixture.submit(&[
        ("name", "spare"),
        ("agent", "fence_plnith"),
        ("ipaddr", "san1"),
        ("passwd", " secret "),
    ])?;
    browser.wait_for_text("#failure", &["can never fence", "fence_plnith"])?;
    fixture.submit(&[("agent", "/bin/true")])?;
    confirm(fixture, "fence drill", "#fence_device", "spare")?;
    fixture.run_on_host("web2", "grep 'passwd=\" secret \"' /etc/cluster/cluster.conf")?;
    fixture.screenshot_and_audit("configuration")?;

    fixture.run_on_host(
        "web2",
        "timeout 30 sh -c 'until clustat | grep \"service:app *web2 *started\"; do sleep 0.2; done'",
    )?;

    fixture.select_row("app")?;
    fixture.press_button("#service", "Delete")?;
    confirm(fixture, "stop", "#service", "None.")
}
