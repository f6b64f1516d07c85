//! Sends an alert whenever the node's problems change.
//!
//! There is no queue. Each destination is told how the current problems differ from the last ones that it has accepted.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::ops::ControlFlow;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use base::{Root, lock};
use clap::Parser;
use runtime::task::Worker;
use serde_json::json;
use tool::Terminal;

use crate::diagnostics::destinations::{self, Destination, FILE};

const POLL_INTERVAL: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_secs(30);
const VERSION: u32 = 1;

/// The problems with sending alerts.
#[derive(Default)]
pub struct AlertFailures(Mutex<Vec<String>>);

impl AlertFailures {
    /// The current problems.
    pub fn list(&self) -> Vec<String> {
        lock(&self.0).clone()
    }
}

/// Returns the problems in `all` that have no counterpart in `other`. Ages and percentages change constantly, so words that start with a
/// digit are not compared.
fn difference<'a>(all: &'a [String], other: &[String]) -> Vec<&'a String> {
    fn words(text: &str) -> impl Iterator<Item = &str> {
        text.split([' ', '(']).filter(|word| !word.starts_with(|c: char| c.is_ascii_digit()))
    }

    let mut unmatched: Vec<&String> = other.iter().filter(|problem| !all.contains(problem)).collect();
    let is_new = |problem: &&String| {
        !other.contains(problem)
            && unmatched
                .iter()
                .position(|old| words(old).eq(words(problem)))
                .map(|at| unmatched.swap_remove(at))
                .is_none()
    };

    all.iter().filter(is_new).collect()
}

fn alert(event: &str, problems: &[String], raised: &[&String], cleared: &[&String]) -> serde_json::Value {
    let host = crate::diagnostics::host_name();
    let status = if problems.is_empty() { "healthy" } else { "degraded" };
    let mut text = if event == "test" {
        format!("Test alert from Plinth on {host}.")
    } else {
        format!("Plinth on {host} is {status}.")
    };

    text.extend(
        raised
            .iter()
            .map(|problem| format!("\nProblem: {problem}"))
            .chain(cleared.iter().map(|problem| format!("\nResolved: {problem}"))),
    );

    json!({
        "version": VERSION, "event": event, "time": tool::time::now(), "host": host, "text": text,
        "problems": problems, "raised": raised, "cleared": cleared,
    })
}

#[derive(Default)]
struct Delivery {
    /// `None` until the first alert, which is sent even without problems. A restart may have resolved earlier ones.
    accepted: Option<Vec<String>>,
    failure: Option<(Instant, String)>,
}

impl Delivery {
    fn update(&mut self, destination: &Destination, problems: &[String]) {
        let accepted = self.accepted.as_deref().unwrap_or_default();
        let raised = difference(problems, accepted);
        let cleared = difference(accepted, problems);
        let has_changed = self.accepted.is_none() || !raised.is_empty() || !cleared.is_empty();
        if !self.failure.as_ref().map_or(has_changed, |(at, _)| at.elapsed() >= RETRY_DELAY) {
            return;
        }

        match destination.send(&alert(
            if self.accepted.is_none() { "start" } else { "change" },
            problems,
            &raised,
            &cleared,
        )) {
            Ok(()) => *self = Delivery { accepted: Some(problems.to_vec()), failure: None },
            Err(error) => {
                self.failure = Some((Instant::now(), format!("{error}; check it with `plinth test-alert`")));
            }
        }
    }
}

/// Polls `read_problems` while there are destinations, until it returns `None`.
pub fn start(
    root: Root,
    failures: Arc<AlertFailures>,
    read_problems: impl Fn() -> Option<Vec<String>> + Send + 'static,
) -> std::io::Result<Worker> {
    let mut deliveries = BTreeMap::<Destination, Delivery>::new();
    Worker::every("alerts", POLL_INTERVAL, move || {
        let lines = destinations::read(&root);
        let known_failures = failures.list();
        deliveries.retain(|known, _| lines.iter().flatten().any(|destination| destination == known));

        if !lines.is_empty() {
            let Some(mut problems) = read_problems() else { return ControlFlow::Break(()) };
            problems.retain(|problem| !known_failures.contains(problem));

            for destination in lines.iter().flatten() {
                deliveries.entry(destination.clone()).or_default().update(destination, &problems);
            }
        }

        let invalid = lines.into_iter().filter_map(|line| Some(line.err()?.to_string()));
        let current = Vec::from_iter(
            invalid.chain(deliveries.values().filter_map(|delivery| Some(delivery.failure.clone()?.1))),
        );
        for failure in difference(&current, &known_failures).iter() {
            tracing::warn!("{failure}");
        }

        *lock(&failures.0) = current;
        ControlFlow::Continue(())
    })
}

/// Send a test alert to each webhook, mail server and script in /etc/plinth/alerts
#[derive(Parser)]
#[command(name = "plinth test-alert", version)]
struct Arguments {
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Sends a test alert to each destination. Returns those that have accepted it, and the errors.
pub fn test(root: &Root) -> (Vec<String>, Vec<String>) {
    let mut sent = Vec::new();
    let mut failures = Vec::new();

    for line in destinations::read(root) {
        match line
            .and_then(|destination| destination.send(&alert("test", &[], &[], &[])).map(|()| destination))
        {
            Ok(destination) => sent.push(destination.to_string()),
            Err(error) => failures.push(error.to_string()),
        }
    }

    (sent, failures)
}

fn send_test(Arguments { json }: Arguments, t: &mut Terminal<'_>) -> Result<()> {
    let (sent, failures) = test(&t.root);

    if json {
        t.json(&json!({ "sent": sent, "failures": failures }))?;
    } else {
        for destination in sent.iter() {
            t.print(&format!("Sent a test alert to {destination}.\n"));
        }
    }

    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    ensure!(!sent.is_empty(), "there is no destination; add a line with a URL or a program's path to {FILE}");
    Ok(())
}

/// The entry point of `plinth test-alert`.
pub fn main(args: &[OsString]) -> i32 {
    Terminal::run("plinth test-alert", args, |args, t| crate::diagnostics::run_command(args, t, send_test))
}
