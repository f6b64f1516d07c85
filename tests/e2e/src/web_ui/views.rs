//! Tests of what the web UI shows in a healthy cluster.

use anyhow::{Context, Result, ensure};

use super::browser::{DESKTOP, END, ESCAPE, HOME, PHONE};
use super::fixture::{HOST_ROWS, NODES, PROBLEMS, WebUiFixture, state_of};

const MARKUP: &str = "<img src=x onerror=alert(1)>";
const LOGOUT_SELECTOR: &str = "#logout";

pub fn login(fixture: &WebUiFixture) -> Result<()> {
    let browser = &fixture.browser;
    let status = &fixture.status;
    fixture.open("web3")?;
    browser.wait_for_focus("#user")?;
    fixture.log_in(&status.user, "not the password")?;
    browser.wait_for_text("#refusal", &["Incorrect user name or password"])?;
    browser.wait_for_focus("#password")?;
    fixture.screenshot_and_audit("login")?;
    browser.press_keys(status.password.chars())?;
    browser.press("#login button")?;
    browser.wait_for_text("#bar", &["demo on web3", &status.user])?;
    ensure!(!fixture.open("web3")?, "a reload has ended the session");
    browser.wait_for_text("#health", &["No problems", "web1", "web2", "web3"])?;
    browser.wait_for_text("#tasks", &["There is no pool yet", "Create a pool"])?;
    fixture.screenshot_and_audit("dashboard-without-pools")?;
    fixture.go_to("cluster")?;
    fixture.wait_until_healthy()?;

    browser.press(LOGOUT_SELECTOR)?;
    browser.wait_for_focus("#user")?;
    let left = browser.script("return document.body.textContent", &[])?;
    ensure!(!left.to_string().contains("web3"), "after the logout the page has {left}");
    ensure!(fixture.open("web3")?, "the session has outlived its logout");
    Ok(())
}

pub fn sections(fixture: &WebUiFixture) -> Result<()> {
    let browser = &fixture.browser;
    fixture.open_and_log_in("web1")?;
    let cman = fixture.run_on_host("web1", "cman_tool status")?;
    let field = |name: &str| {
        cman.lines().find_map(|line| line.strip_prefix(name)).map(str::trim).context(cman.clone())
    };
    let votes = format!(
        "{} of {} votes, {} needed",
        field("Total votes:")?,
        field("Expected votes:")?,
        field("Quorum:")?
    );
    browser.wait_for_text(".tiles > div", &["Quorum quorate", &votes])?;
    browser.wait_for_text(".tiles > div", &["Can still lose 1 node"])?;
    for host in &fixture.status.hosts {
        let state = if host.name == "san1" { " up " } else { " member " };
        browser.wait_for_text(HOST_ROWS, &[&host.name, state, env!("CARGO_PKG_VERSION")])?;
    }

    let director = fixture.director()?;
    browser.wait_for_text("#services .item", &[&format!("web started on {director} "), "Can move to web"])?;
    browser.wait_for_text("#services .item", &["r0-clone", "web1, web2", "Cannot move to another node"])?;
    browser.wait_for_text(
        "#balancers .item",
        &[&format!("{}:80", fixture.status.address), "3 of 3 servers up"],
    )?;
    browser.wait_for_count("#replicas tbody tr", 2)?;
    browser.wait_for_text(
        "#replicas tr",
        &["web2 Connected Primary / Primary UpToDate / UpToDate /dev/drbd0"],
    )?;
    browser.wait_for_text("#volumes .head", &["data complete clustered, on 3 nodes 2 disks"])?;
    browser.wait_for_text("#volumes tr", &["www linear 512 MiB web1, web2, web3"])?;
    browser.wait_for_text(
        "#file-systems .item",
        &["demo:www", "3 journals 3 mounts", "web3 mounted /srv/www"],
    )?;
    browser.wait_for_text("#file-systems .item", &["demo:mirror", "2 journals 2 mounts"])?;
    browser.wait_for_text("#locks", &["no waiters"])?;
    browser.wait_for_text("#disks .item", &["LUN 2 1 GiB", "Reachable from 3 of 3 nodes"])?;
    browser.wait_for_text("#targets tr", &["LUN 2 online 1 GiB /srv/luns/1-data.img"])?;
    for node in 1..=NODES {
        let line = fixture.run_on_host(
            &format!("web{node}"),
            "sed -n 's/^InitiatorName=//p' /etc/iscsi/initiatorname.iscsi",
        )?;
        browser.wait_for_text(
            "#targets tr",
            &[line.trim(), &format!("{} web{node}", fixture.status.hosts[usize::from(node)].address)],
        )?;
    }
    explanations(fixture)
}

/// Opens the explanation of the first state in each section.
fn explanations(fixture: &WebUiFixture) -> Result<()> {
    let browser = &fixture.browser;
    browser.press("#disks .toggle")?;

    for (section, command) in [
        ("disks", "plinth explain"),
        ("balancers", "plinth lvs"),
        ("file-systems", "plinth gfs2"),
        ("volumes", "vgdisplay"),
        ("replicas", "plinth replica explain r0"),
        ("targets", "tgtadm"),
        ("services", "plinth service explain"),
        ("nodes", "plinth cluster explain"),
    ] {
        let state = format!("#{section} .state");
        browser.press(&state)?;
        browser
            .wait_for_text("dialog .shell", &[command])
            .with_context(|| format!("{:?}", browser.texts("dialog")))?;
        browser.wait("dialog pre", "an explanation", |texts| texts.concat().len() > 40)?;
        browser.press_keys([ESCAPE])?;
        browser.wait_for_focus(&state)?;
    }

    // The clock in the top bar advances with each update.
    let before = browser.texts("#bar .moment")?;
    browser.wait("#bar .moment", "a later update", |now| now != before)?;
    browser.wait_for_focus(&state_of("Quorum"))
}

pub fn graphs(fixture: &WebUiFixture) -> Result<()> {
    let browser = &fixture.browser;
    fixture.open_and_log_in("web1")?;
    browser.wait_for_count("#targets .chart", 3)?;
    let write = "while [ -e /run/writes ]; do dd if=/dev/zero of=/srv/www/zeros bs=1M count=1 conv=fsync,notrunc; sleep 0.2; done";
    fixture
        .run_on_host("web2", &format!("touch /run/writes; ({write}; rm /srv/www/zeros) >/dev/null 2>&1 &"))?;
    // The quorum disk alone causes a few KiB per second.
    let exceeds_idle_rate = |text: &str| {
        text.ends_with("MiB/s")
            || text.split(' ').nth(1).is_some_and(|n| n.parse::<u32>().is_ok_and(|n| n >= 100))
    };
    browser.wait("#targets .legend li", "write throughput", |lines| {
        lines
            .iter()
            .any(|line| line.starts_with("write") && line.ends_with("iB/s") && exceeds_idle_rate(line))
    })?;
    fixture.run_on_host("web2", "rm /run/writes")?;
    browser.wait_for_text("#targets .chart", &["Throughput", "iB/s"])?;
    browser
        .wait("#targets .chart:last-child .scale", "a latency scale", |axis| axis.concat().contains("s "))?;

    let moment = "#targets .chart:last-child figcaption";
    browser.tab_to("#targets .plot")?;
    let newest = browser.texts(moment)?;
    browser.press_keys([HOME])?;
    browser.wait_for_count("#targets .cursor", 3)?;
    ensure!(browser.texts(moment)? != newest, "the Home key did not move the cursor");
    browser.press_keys([END])?;
    browser.wait_for_count("#targets .cursor", 0)?;
    for section in ["replicas", "file-systems", "balancers"] {
        browser.press(&format!("#{section} .graphs .toggle"))?;
        browser.wait_for_text(&format!("#{section} .chart"), &["/s"])?;
    }
    fixture.screenshot_and_audit("graphs")
}

pub fn themes(fixture: &WebUiFixture) -> Result<()> {
    let browser = &fixture.browser;
    let background = || browser.script("return getComputedStyle(document.body).backgroundColor", &[]);
    fixture.open_and_log_in("web1")?;
    let light = background()?;
    fixture.screenshot_and_audit("desktop-light")?;
    browser.set_color_scheme("dark")?;
    let dark = background()?;
    ensure!(light != dark, "both themes have the same background: {dark}");
    fixture.screenshot_and_audit("desktop-dark")?;
    browser.resize_window(PHONE)?;
    fixture.screenshot_and_audit("phone-dark")?;
    browser.set_color_scheme("light")?;
    browser.press(&state_of("web2"))?;
    browser.wait_for_count("dialog pre", 1)?;
    fixture.screenshot_and_audit("phone-explain")?;
    browser.press_keys([ESCAPE])?;

    browser.press("[aria-label='Dark theme']")?;
    fixture.open_and_log_in("web1")?;
    ensure!(background()? == dark, "the chosen theme did not survive a reload");
    browser.press("[aria-label='Light theme']")?;
    ensure!(background()? == light, "the light theme was not restored");
    Ok(())
}

pub fn lock_waiters(fixture: &WebUiFixture) -> Result<()> {
    let browser = &fixture.browser;
    fixture.open_and_log_in("web1")?;

    let hold = "sh -c 'touch /run/held; while [ -e /run/held ]; do sleep 0.2; done'";
    let in_background = ">/dev/null 2>&1 &";
    fixture.run_on_host(
        "web2",
        &format!(
            "plinth lock '{MARKUP}' -- {hold} {in_background} until [ -e /run/held ]; do sleep 0.1; done"
        ),
    )?;

    fixture.run_on_host("web3", &format!("plinth lock --shared '{MARKUP}' -- true {in_background}"))?;
    browser.wait_for_text("#locks tr", &[MARKUP, "1 waiting"])?;
    browser.wait_for_text("#locks [data-title='Requested by']", &["web3", "PR"])?;
    browser.wait_for_text("#locks [data-title='Held by']", &["web2", "EX"])?;
    browser.wait_for_text(PROBLEMS, &[MARKUP])?;
    fixture.screenshot_and_audit("lock")?;
    browser.press("#locks .state")?;
    browser.wait_for_text("dialog pre", &[MARKUP, "is held as EX"])?;
    browser.audit()?;
    fixture.run_on_host("web2", "rm /run/held")?;
    browser.wait_for_text("#locks", &["no waiters"])?;

    // The button that opened the dialog has disappeared.
    browser.press_keys([ESCAPE])?;
    browser.wait_for_focus("#locks")
}

pub fn storage_host_and_read_only_user(fixture: &WebUiFixture) -> Result<()> {
    let browser = &fixture.browser;
    fixture.open_and_log_in("san1")?;
    browser.wait("#contents button", "the sections of a storage host", |links| {
        links == ["Nodes", "Targets", "Timeline"]
    })?;
    browser.wait_for_count(HOST_ROWS, 1)?;
    browser.wait_for_count("#targets .chart", 3)?;
    fixture.screenshot_and_audit("storage")?;

    fixture.run_on_host("web3", "echo only-looking | plinth web passwd guest --view-only --stdin")?;
    fixture.open("web3")?;
    fixture.log_in("guest", "only-looking")?;
    browser.wait_for_text("#bar", &["guest (view-only)"])?;
    browser.wait_for_text("#tasks", &["Only a superuser can create one"])?;
    browser
        .wait_for_count("#main [data-action], #menu :is([href$=users], [href$=tokens], [href$=audit])", 0)?;
    fixture.go_to("cluster")?;
    browser.wait_for_text("#services .item", &["Can move to web"])?;
    browser.wait_for_count(".action", 0)?;
    browser.press(&state_of("web1"))?;
    browser.wait_for_count("dialog pre", 1)?;
    fixture.run_on_host("web3", "plinth web remove guest")?;
    browser.wait_for_text("#refusal", &["Your session has ended"])?;
    browser.wait_for_count("dialog, .card", 0)
}

pub fn large_cluster(fixture: &WebUiFixture) -> Result<()> {
    let browser = &fixture.browser;
    fixture.open_and_log_in("web1")?;

    let tail = format!("{MARKUP}{}", "W".repeat(40));
    browser.script(include_str!("large.js"), &[&tail])?;
    browser.wait_for_text("#headline", &["2 faults, 38 warnings"])?;
    browser.wait_for_count(HOST_ROWS, 16)?;
    browser.wait_for_text("#services .item:first-of-type", &["service444", "failed"])?;
    browser.wait_for_text("#replicas .meter", &["resync 99.9 % at 3 MiB/s, 2 min left"])?;
    browser.wait_for_text("#timeline li", &[MARKUP])?;
    browser.wait_for_text("#targets .pager", &["1–16 of 1,000"])?;
    browser.press("[aria-label^='Next sessions']")?;
    browser.wait_for_text("#targets .pager", &["17–32 of 1,000"])?;

    let filter = "[aria-label^='Filter sessions']";
    browser.tab_to(filter)?;
    browser.press_keys("HOST-99".chars())?;
    browser.wait_for_text("#targets .pager", &["1–11 of 11"])?;

    let before = browser.texts("#bar .moment")?;
    browser.wait("#bar .moment", "a later update", |now| now != before)?;
    browser.press_keys("7".chars())?;
    browser.wait_for_text("#targets .pager", &["1–1 of 1"])?;
    browser.wait_for_text("#targets tr", &["host-997.", MARKUP, "2001:db8::997"])?;

    for size in [DESKTOP, (900, 700), PHONE] {
        browser.resize_window(size)?;
        browser.screenshot(&format!("large-{}", size.0), false)?;
        browser.audit().with_context(|| format!("{} px wide", size.0))?;
    }
    Ok(())
}
