//! A fixture of a demo and a browser.

use std::path::Path;

use anyhow::{Context, Result, ensure};

use super::browser::{Browser, DESKTOP, ENTER, ESCAPE};
use crate::tour::{Demo, DemoStatus, UserHost};

pub const NODES: u8 = 3;
/// The selector for the rows of the node table.
pub const HOST_ROWS: &str = "#nodes tbody tr";
pub const PROBLEMS: &str = "#verdict .problems li";
pub const EVENTS: &str = "#timeline li";

/// How Chromium logs the replies that the pages handle.
const REFUSALS: [&str; 5] = ["status of 401", "status of 404", "status of 409", "status of 503", "net::ERR_"];

pub struct WebUiFixture {
    pub browser: Browser,
    pub demo: Demo,
    pub status: DemoStatus,
}

/// Returns the selector of the button that shows the state of `subject`.
pub fn state_of(subject: &str) -> String {
    format!(".state[aria-label^='{subject}: ']")
}

impl WebUiFixture {
    /// Starts a demo with `arguments` after `--cluster`.
    pub fn start(scratch: &Path, screenshot_dir: &Path, arguments: &[&str]) -> Result<WebUiFixture> {
        interop::apt::require(&[("chromium", "chromium"), ("chromium-driver", "chromedriver")])?;
        let demo = Demo::launch(&UserHost::create(scratch)?, "demo", arguments)?.ready()?;
        let browser = Browser::start(demo.user_host.namespace.name(), scratch, screenshot_dir)?;
        Ok(WebUiFixture { browser, status: demo.status()?, demo })
    }

    /// Runs a command on a host and returns its stdout.
    pub fn run_on_host(&self, host: &str, command: &str) -> Result<String> {
        Ok(self.demo.on(host, command).success()?.stdout)
    }

    pub fn director(&self) -> Result<String> {
        self.demo.status()?.directors.pop().context("no node has the address")
    }

    /// Loads a host's web UI, and returns whether it asks for a login.
    pub fn open(&self, host: &str) -> Result<bool> {
        let known = self.status.hosts.iter().find(|one| one.name == host).context("no such machine")?;
        self.browser.resize_window(DESKTOP)?;
        self.browser.set_color_scheme("light")?;
        self.browser.open(&known.page)?;

        self.shows_login_form()
    }

    pub fn shows_login_form(&self) -> Result<bool> {
        self.browser.wait_for_count("#login, #main h1", 1)?;
        Ok(!self.browser.texts("#login")?.is_empty())
    }

    /// Fills in and submits the login form, which must be empty.
    pub fn log_in(&self, user: &str, password: &str) -> Result<()> {
        self.browser.tab_to("#user")?;
        self.browser.press_keys(user.chars())?;
        self.browser.tab_to("#password")?;
        self.browser.press_keys(password.chars().chain([ENTER]))
    }

    pub fn log_in_if_asked(&self) -> Result<()> {
        if self.shows_login_form()? {
            self.log_in(&self.status.user, &self.status.password)?;
        }
        Ok(())
    }

    pub fn open_and_log_in_if_asked(&self, host: &str) -> Result<()> {
        self.open(host)?;
        self.log_in_if_asked()
    }

    /// The web UI at the address that moves between the nodes.
    pub fn floating_page(&self) -> String {
        format!("https://{}:8443/", self.status.address)
    }

    /// Opens a host's cluster page as the demo's user, and waits until it reports a healthy cluster.
    pub fn open_and_log_in(&self, host: &str) -> Result<()> {
        self.open_and_log_in_if_asked(host)?;
        self.go_to("cluster")?;
        self.wait_until_healthy()
    }

    /// Follows a link of the menu, once the previous dialog has closed.
    pub fn go_to(&self, page: &str) -> Result<()> {
        let link = format!("#menu a[href='#/{page}']");
        self.browser.wait_for_count("dialog", 0)?;
        self.browser.press(&link)?;

        self.browser.wait_for_count(&format!("{link}[aria-current]"), 1)
    }

    /// Presses the button with the text `label` inside `scope`, once the previous dialog has closed.
    pub fn press_button(&self, scope: &str, label: &str) -> Result<()> {
        self.browser.wait_for_count("dialog", 0)?;
        self.browser.press(&format!("{scope} [data-action='{label}']:not([aria-disabled])"))
    }

    /// Selects or deselects the row of a table that has this key.
    pub fn select_row(&self, key: &str) -> Result<()> {
        self.browser.wait_for_count("dialog", 0)?;
        self.browser.toggle(&format!("[aria-label='Select {key}']"))
    }

    /// Types into the fields of the open form, and submits it.
    pub fn submit(&self, fields: &[(&str, &str)]) -> Result<()> {
        for (name, text) in fields {
            self.browser.fill(&format!("#form [name={name}]"), text)?;
        }

        self.browser.press("#submit")
    }

    /// Waits until the dialog has all of `parts`, takes a screenshot, and closes the dialog.
    pub fn expect_dialog(&self, screenshot: &str, parts: &[&str]) -> Result<()> {
        self.browser.wait_for_text("dialog", parts)?;
        self.screenshot_and_audit(screenshot)?;

        self.browser.press_keys([ESCAPE])
    }

    pub fn wait_until_healthy(&self) -> Result<()> {
        self.browser.wait_for_text("#verdict", &["No problems"]).map(drop)
    }

    /// Takes a screenshot and audits the page.
    pub fn screenshot_and_audit(&self, name: &str) -> Result<()> {
        let whole = self.browser.texts("dialog")?.is_empty();
        self.browser.screenshot(name, whole)?;
        self.browser.audit().with_context(|| format!("see {name}.png"))
    }

    /// Asserts that the console shows only refused or unanswered API requests, and that all requests went to the hosts' web UIs.
    pub fn assert_no_console_errors(&self) -> Result<()> {
        let is_api =
            |line: &str| line.contains("/api/v1/") && REFUSALS.iter().any(|refusal| line.contains(refusal));
        let mut console_errors = self.browser.console_errors()?;

        console_errors.retain(|line| !is_api(line));
        ensure!(console_errors.is_empty(), "the console has {console_errors:#?}");

        let mut requests = self.browser.requests()?;
        ensure!(!requests.is_empty(), "no request was recorded");

        requests.retain(|url| !url.starts_with(&self.floating_page()));
        requests.retain(|url| !self.status.hosts.iter().any(|host| url.starts_with(&host.page)));
        ensure!(requests.is_empty(), "the page requested foreign URLs: {requests:#?}");
        Ok(())
    }

    pub fn screenshot_failure(&self, case: &str) -> String {
        let name = format!("failed-{}", case.replace(|c: char| !c.is_ascii_alphanumeric(), "-"));
        let console = self.browser.console_errors().unwrap_or_default();

        match self.browser.screenshot(&name, true) {
            Ok(()) => format!("see {name}.png; the console has {console:#?}"),
            Err(error) => format!("no screenshot ({error:#})"),
        }
    }
}
