//! The webhooks, mail servers and scripts that receive alerts.

use std::ffi::OsString;
use std::fmt;
use std::io::{ErrorKind, Read};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use base::Root;
use runtime::service::program::Program;
use runtime::{service, state};
use sha2::{Digest, Sha256};

use crate::diagnostics::email::{self, Mailing};

/// The internal command that calls [`post`].
pub const POST_COMMAND: &str = "post-webhook";
pub(crate) const FILE: &str = "/etc/plinth/alerts";
pub(super) const DESTINATIONS_MAX: usize = 16;
const WEBHOOK_TIMEOUT: Duration = Duration::from_secs(10);
const PROGRAM_TIMEOUT: Duration = Duration::from_secs(30);
const OUTPUT_BYTES_MAX: u64 = 1 << 20;
const MESSAGE_BYTES_MAX: usize = 300;
const REPLY_BYTES_MAX: u64 = 1024;
const URL_BYTES_MAX: usize = 2048;
const ID_BYTES: usize = 8;
/// The part of an ID that errors and the web UI show, because several webhooks can have the same host.
const SHORT_ID_DIGITS: usize = 4;

/// A line of the file.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Destination {
    /// A URL.
    Webhook(String),
    /// A valid URL of a mail server.
    Email(String),
    /// A program's path.
    Script(String),
}

/// Shows only the host of a URL, because the rest is often a secret.
impl fmt::Display for Destination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Destination::Email(url) => return Mailing::parse(url).map_or(Ok(()), |mailing| mailing.fmt(f)),
            Destination::Webhook(url) => {
                url.split(['/', '?', '#']).nth(2).and_then(|host| host.rsplit('@').next()).unwrap_or_default()
            }
            Destination::Script(path) => path,
        })
    }
}

/// Reads the file. An invalid line does not affect the others.
pub fn read(root: &Root) -> Vec<Result<Destination>> {
    let text = match std::fs::read(root.join(FILE)) {
        Ok(bytes) => base::text::file_text(&bytes),
        Err(e) if e.kind() == ErrorKind::NotFound => return Vec::new(),
        Err(e) => return vec![Err(anyhow!("cannot read {FILE}: {e}"))],
    };

    let lines = (1..).zip(text.lines().map(str::trim));
    let parse = |(index, (number, line)): (usize, (u32, &str))| match line.split_once("://") {
        _ if index == DESTINATIONS_MAX => {
            bail!("{FILE}:{number}: too many destinations; the limit is {DESTINATIONS_MAX}")
        }
        _ if line.contains(char::REPLACEMENT_CHARACTER) => {
            bail!("{FILE}:{number}: {}", base::text::INVALID_LINE)
        }
        Some(_) if line.contains(char::is_whitespace) && !line.starts_with('/') => {
            bail!("{FILE}:{number}: a URL must not contain spaces; remove them, or write them as %20")
        }
        _ if line.contains(char::is_whitespace) => {
            bail!("{FILE}:{number}: expected one word; to pass arguments to a program, use a script")
        }
        None if line.starts_with('/') => Ok(Destination::Script(line.to_owned())),
        Some(("http" | "https", _)) => Ok(Destination::Webhook(line.to_owned())),
        _ if email::is_url(line) => match Mailing::parse(line) {
            Ok(_) => Ok(Destination::Email(line.to_owned())),
            Err(error) => bail!("{FILE}:{number}: {error}"),
        },
        _ => bail!(
            "{FILE}:{number}: expected an http or https URL, an smtp or smtps URL, or the absolute path of a program"
        ),
    };

    lines
        .filter(|(_, line)| !line.is_empty() && !line.starts_with('#'))
        .enumerate()
        .take(DESTINATIONS_MAX + 1)
        .map(parse)
        .collect()
}

pub(super) fn line_id(line: &str) -> String {
    base::hex::encode(&Sha256::digest(line.trim())[..ID_BYTES])
}

/// Checks that `url` is a webhook or a mail server, and stays one line of the file. The error does not quote it.
pub fn check_webhook(url: &str) -> Result<()> {
    let is_word = url.len() <= URL_BYTES_MAX && url.bytes().all(|byte| byte.is_ascii_graphic());
    if email::is_url(url) {
        ensure!(
            is_word,
            "invalid e-mail URL: expected at most {URL_BYTES_MAX} ASCII characters, and no space"
        );
        return Mailing::parse(url).map(drop);
    }

    let is_http = url.starts_with("http://") || url.starts_with("https://");
    ensure!(
        is_word && is_http && !Destination::Webhook(url.to_owned()).to_string().is_empty(),
        "invalid webhook: expected an http or https URL of at most {URL_BYTES_MAX} ASCII characters"
    );
    Ok(())
}

/// Changes the file's lines. The lock keeps concurrent changes from undoing each other.
pub(super) fn edit(root: &Root, change: impl FnOnce(&mut Vec<String>) -> Result<()>) -> Result<()> {
    let path = root.join(FILE);
    let directory = path.parent().context("the file has no directory")?;
    state::make_dir(directory)?;
    let guard = std::fs::File::open(directory)?;
    guard.lock()?;

    let text = match std::fs::read_to_string(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
        text => text.with_context(|| format!("cannot read {FILE}"))?,
    };
    let mut lines = Vec::from_iter(base::text::file_text(text.as_bytes()).lines().map(str::to_owned));
    let before = lines.clone();
    change(&mut lines)?;

    if lines != before {
        let text = String::from_iter(lines.iter().map(|line| format!("{line}\n")));
        state::write_durably(&path, text.as_bytes(), 0o600)
            .with_context(|| format!("cannot write {FILE}"))?;
    }
    Ok(())
}

impl Destination {
    /// Identifies it on all hosts, without revealing its URL.
    pub fn id(&self) -> String {
        let (Destination::Webhook(line) | Destination::Email(line) | Destination::Script(line)) = self;
        line_id(line)
    }

    pub(crate) fn send(&self, alert: &serde_json::Value) -> Result<()> {
        let (path, arguments, input): (&str, &[&str], _) = match self {
            Destination::Webhook(url) => {
                let body = crate::diagnostics::chat::body(&self.to_string(), url, alert);
                (crate::diagnostics::PROGRAM, &[POST_COMMAND], format!("{url}\n{body}"))
            }
            Destination::Email(url) => {
                (crate::diagnostics::PROGRAM, &[POST_COMMAND], format!("{url}\n{alert}"))
            }
            Destination::Script(path) => (path, &[], format!("{alert}\n")),
        };

        let program = Program {
            path: path.as_ref(),
            arguments,
            variables: &[],
            input: &input,
            limit: PROGRAM_TIMEOUT,
            output_bytes_max: OUTPUT_BYTES_MAX,
        };

        let reason = match program.run() {
            Ok(output) if output.status.success() => return Ok(()),
            Ok(output) => Some(output.last(MESSAGE_BYTES_MAX))
                .filter(|text| !text.trim().is_empty())
                .unwrap_or_else(|| output.status.to_string()),
            Err(error) => error.to_string(),
        };

        let id = &self.id()[..SHORT_ID_DIGITS];
        bail!("cannot send an alert to {self} (ID {id}): {}", base::text::escape_unprintable(reason.trim()))
    }
}

/// Reads a line with a URL from standard input, and sends the rest to it without privileges. Returns the exit code.
pub fn post(_: &[OsString]) -> i32 {
    let run = || {
        let input = std::io::read_to_string(std::io::stdin())?;
        let (url, json) = input.split_once('\n').unwrap_or_default();

        if email::is_url(url) {
            let mailing = Mailing::parse(url)?;
            let transport = mailing.transport()?;
            service::sandbox::drop_privileges()?;

            return mailing.send(&transport, &serde_json::from_str(json)?);
        }

        let agent = plinth_http::client::agent(None, WEBHOOK_TIMEOUT)?;
        service::sandbox::drop_privileges()?;

        let response = agent.post(url).content_type("application/json").send(json);
        let mut response = response.map_err(|e| anyhow!(e.to_string().replace(url, "the URL")))?;
        ensure!(response.status().is_success(), "HTTP status {}", response.status());

        // The status has confirmed the delivery, so a body that cannot be read changes nothing.
        let mut reply = Vec::new();
        drop(response.body_mut().as_reader().take(REPLY_BYTES_MAX).read_to_end(&mut reply));
        crate::diagnostics::chat::hidden_failure(&String::from_utf8_lossy(&reply))
            .map_or(Ok(()), |failure| Err(anyhow!("{failure}")))
    };
    i32::from(run().inspect_err(|e| tool::output::print_stderr(format_args!("{e}\n"))).is_err())
}
