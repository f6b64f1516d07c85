//! Drives a browser as a user would, with the keyboard only.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use base64ct::{Base64, Encoding};
use serde_json::{Value, json};
use testkit::wait::until;

use super::webdriver::WebDriverSession;

/// The timeout for anything to appear.
const WAIT_TIMEOUT: Duration = Duration::from_secs(90);
/// The polling interval. Each poll makes the browser recompute the page layout.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The maximum number of attempts to tab to an element. An attempt can miss, because the page may change while the keys are pressed.
const FOCUS_ATTEMPTS_MAX: usize = 20;

// WebDriver 17.4.2.
const TAB: char = '\u{e004}';
pub const ENTER: char = '\u{e007}';
const SHIFT: char = '\u{e008}';
pub const ESCAPE: char = '\u{e00c}';
pub const END: char = '\u{e010}';
pub const HOME: char = '\u{e011}';
const CONTROL: char = '\u{e009}';
const DOWN: char = '\u{e015}';

pub const DESKTOP: (u32, u32) = (1440, 900);
pub const PHONE: (u32, u32) = (360, 740);

pub struct Browser {
    session: WebDriverSession,
    screenshot_dir: PathBuf,
}

impl Browser {
    pub fn start(namespace: &str, scratch: &Path, screenshot_dir: &Path) -> Result<Self> {
        std::fs::create_dir_all(screenshot_dir)
            .with_context(|| format!("cannot create {}", screenshot_dir.display()))?;
        Ok(Self {
            session: WebDriverSession::start(namespace, scratch)?,
            screenshot_dir: screenshot_dir.to_owned(),
        })
    }

    pub fn open(&self, url: &str) -> Result<()> {
        self.session.post("url", &json!({"url": url})).map(drop)
    }

    /// Executes a JavaScript function body with `arguments`.
    pub fn script(&self, body: &str, arguments: &[&str]) -> Result<Value> {
        self.session.post("execute/sync", &json!({"script": body, "args": arguments}))
    }

    pub fn resize_window(&self, (width, height): (u32, u32)) -> Result<()> {
        let screen = json!({"width": width, "height": height, "deviceScaleFactor": 1, "mobile": false});
        self.session.devtools("Emulation.setDeviceMetricsOverride", &screen).map(drop)
    }

    /// Sets the system's preferred color scheme: `dark` or `light`.
    pub fn set_color_scheme(&self, scheme: &str) -> Result<()> {
        let media = json!({"features": [{"name": "prefers-color-scheme", "value": scheme}]});
        self.session.devtools("Emulation.setEmulatedMedia", &media).map(drop)
    }

    /// Returns the text of each visible matching element, with whitespace collapsed.
    pub fn texts(&self, selector: &str) -> Result<Vec<String>> {
        let body = "return [...document.querySelectorAll(arguments[0])].filter((e) => e.checkVisibility())
            .map((e) => (e.innerText ?? e.textContent).replace(/\\s+/g, ' ').trim())";
        Ok(serde_json::from_value(self.script(body, &[selector])?)?)
    }

    /// Waits until the texts of `selector` satisfy `condition`.
    pub fn wait(
        &self,
        selector: &str,
        what: &str,
        mut condition: impl FnMut(&[String]) -> bool,
    ) -> Result<Vec<String>> {
        let mut last = Vec::new();
        let seen = until(WAIT_TIMEOUT, &format!("{selector}: {what}"), || {
            last = self.texts(selector)?;
            if condition(&last) {
                return Ok(Some(()));
            }

            std::thread::sleep(POLL_INTERVAL);
            Ok(None)
        });

        seen.with_context(|| format!("the page shows {last:#?}")).map(|()| last)
    }

    /// Waits until one element contains all of `parts`, and returns its text.
    pub fn wait_for_text(&self, selector: &str, parts: &[&str]) -> Result<String> {
        let has = |text: &String| parts.iter().all(|part| text.contains(part));
        let texts = self.wait(selector, &format!("has {parts:?}"), |texts| texts.iter().any(has))?;
        texts.into_iter().find(has).context("the matching text is missing")
    }

    /// Waits until exactly `number` elements match.
    pub fn wait_for_count(&self, selector: &str, number: usize) -> Result<()> {
        self.wait(selector, &format!("{number} elements"), |texts| texts.len() == number).map(drop)
    }

    /// Presses keys one after the other.
    pub fn press_keys(&self, keys: impl IntoIterator<Item = char>) -> Result<()> {
        self.strokes(keys.into_iter().flat_map(|key| [("keyDown", key), ("keyUp", key)]))
    }

    fn strokes(&self, strokes: impl IntoIterator<Item = (&'static str, char)>) -> Result<()> {
        let actions: Vec<Value> =
            strokes.into_iter().map(|(kind, key)| json!({"type": kind, "value": key})).collect();
        self.session
            .post("actions", &json!({"actions": [{"type": "key", "id": "keys", "actions": actions}]}))
            .map(drop)
    }

    /// Focuses the first matching element with Tab or Shift+Tab.
    pub fn tab_to(&self, selector: &str) -> Result<()> {
        let count_tabs = "const goal = document.querySelector(arguments[0]), here = document.activeElement;
            if (!goal || goal === here) return goal && 0;
            const before = (a, b) => a.compareDocumentPosition(b) & Node.DOCUMENT_POSITION_FOLLOWING;
            const stops = [...document.querySelectorAll('a, button, input:enabled, select, textarea, [tabindex=\"0\"]')]
                .filter((e) => e.checkVisibility() && (e.type !== 'radio' || e.checked));
            const steps = (a, b) => 1 + stops.filter((e) => before(a, e) && before(e, b)).length;
            return before(here, goal) ? steps(here, goal) : -steps(goal, here)";

        self.wait_for_text(selector, &[])?;
        for _ in 0..FOCUS_ATTEMPTS_MAX {
            let steps = self
                .script(count_tabs, &[selector])?
                .as_i64()
                .with_context(|| format!("{selector} disappeared"))?;
            if steps == 0 {
                return Ok(());
            }

            let tabs = (0..steps.abs()).flat_map(|_| [("keyDown", TAB), ("keyUp", TAB)]);
            let shift = |stroke| (steps < 0).then_some((stroke, SHIFT));
            self.strokes(shift("keyDown").into_iter().chain(tabs).chain(shift("keyUp")))?;
        }

        bail!("the keyboard does not reach {selector}")
    }

    pub fn press(&self, selector: &str) -> Result<()> {
        self.tab_to(selector)?;
        self.press_keys([ENTER])
    }

    /// Replaces the text of a field.
    pub fn fill(&self, selector: &str, text: &str) -> Result<()> {
        self.tab_to(selector)?;
        self.strokes([("keyDown", CONTROL), ("keyDown", 'a'), ("keyUp", 'a'), ("keyUp", CONTROL)])?;
        self.press_keys(text.chars())
    }

    pub fn toggle(&self, checkbox: &str) -> Result<()> {
        self.tab_to(checkbox)?;
        self.press_keys([' '])
    }

    /// Selects a radio button with the arrow keys.
    pub fn choose(&self, name: &str, value: &str) -> Result<()> {
        let wanted = format!("[name={name}][value='{value}']");
        self.wait_for_count(&wanted, 1)?;

        let checked = format!("[name={name}]:checked");
        let first = format!("[name={name}]:enabled");
        self.toggle(if self.texts(&checked)?.is_empty() { &first } else { &checked })?;

        for _ in 0..FOCUS_ATTEMPTS_MAX {
            if !self.texts(&format!("{wanted}:checked"))?.is_empty() {
                return Ok(());
            }
            self.press_keys([DOWN])?;
        }

        bail!("the keyboard does not reach {wanted}")
    }

    /// Waits until the focus is on an element that matches.
    pub fn wait_for_focus(&self, selector: &str) -> Result<()> {
        self.wait_for_count(&format!(":is({selector}):focus"), 1)
    }

    /// Saves a screenshot of the window or of the whole page as NAME.png.
    pub fn screenshot(&self, name: &str, whole: bool) -> Result<()> {
        let mut options = json!({"optimizeForSpeed": true});
        if whole {
            let all = "scrollTo(0, 0); return {x: 0, y: 0, width: document.body.clientWidth, height: document.body.clientHeight, scale: 1}";
            options["clip"] = self.script(all, &[])?;
            options["captureBeyondViewport"] = true.into();
        }

        let taken = self.session.devtools("Page.captureScreenshot", &options)?;
        let mut data = taken["data"].as_str().context("no picture")?.as_bytes().to_vec();
        let png = Base64::decode_in_place(&mut data).map_err(|error| anyhow!("the picture: {error}"))?;
        Ok(std::fs::write(self.screenshot_dir.join(format!("{name}.png")), png)?)
    }

    /// Checks the invariants that the page must satisfy in any state. See audit.js.
    pub fn audit(&self) -> Result<()> {
        let faults = self.script(include_str!("audit.js"), &[])?;
        ensure!(faults == json!([]), "{faults:#}");
        Ok(())
    }

    fn log(&self, kind: &str) -> Result<Vec<Value>> {
        Ok(serde_json::from_value(self.session.post("se/log", &json!({"type": kind}))?)?)
    }

    /// Returns the console's warnings and errors since the previous call.
    pub fn console_errors(&self) -> Result<Vec<String>> {
        let lines = self.log("browser")?;
        let severe = lines.iter().filter(|line| line["level"] == "SEVERE" || line["level"] == "WARNING");
        Ok(severe.map(|line| line["message"].as_str().unwrap_or_default().to_owned()).collect())
    }

    /// Returns the URLs that web pages have requested since the previous call.
    pub fn requests(&self) -> Result<Vec<String>> {
        let mut urls = Vec::new();
        for line in self.log("performance")? {
            let event: Value =
                serde_json::from_str(line["message"].as_str().context("a line without a message")?)?;
            let method = &event["message"]["method"];
            let params = &event["message"]["params"];
            if method == "Network.requestWillBeSent"
                && params["documentURL"].as_str().is_some_and(|url| url.starts_with("http"))
            {
                urls.extend(params["request"]["url"].as_str().map(str::to_owned));
            }
        }

        Ok(urls)
    }
}
