//! Applies plans, or only records them for `--dry-run`.
use std::fmt;
use std::sync::Arc;

use anyhow::{Result, anyhow, ensure};
use pool_api::operations::EraseProgress;
use serde::Serialize;
use tool::Progress;

use crate::cluster::equivalent_commands;
use crate::cluster::erasure::Erasure;
use crate::cluster::hosts::{SetupHosts, SetupRequest, UnknownRequest};
use crate::cluster::steps::{Host, Plan, Step};
use crate::cluster::survey::{Finding, Severity};

/// The options that all setup and repair commands have.
#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub struct RunOptions {
    /// Run the checks and print the steps without changing anything
    #[arg(long)]
    pub dry_run: bool,
    /// Continue even if a check of `plinth doctor` fails
    #[arg(long)]
    pub ignore_checks: bool,
}

/// A step as the operator sees it.
#[derive(Clone, Debug, Serialize)]
pub struct ShownStep {
    /// The host.
    #[serde(rename = "machine")]
    pub host: String,
    /// The equivalent command, or a comment.
    pub command: String,
}

impl fmt::Display for ShownStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}# {}", self.host, self.command)
    }
}

/// Follows a procedure that has no terminal.
pub trait Observer: Send + Sync {
    /// A step begins on `host`. `ratio` is the completed part of its plan.
    fn step(&self, host: &str, description: &str, ratio: Option<f64>);

    /// The hosts were checked.
    fn findings(&self, findings: &[Finding]);
}

/// One run of a procedure.
pub struct Runner {
    /// Reaches the hosts.
    pub hosts: SetupHosts,
    /// The options.
    pub options: RunOptions,
    /// The steps so far.
    pub steps: Vec<ShownStep>,
    /// Problems that do not stop the procedure.
    pub warnings: Vec<String>,
    /// Also receives the steps. It receives the findings instead of `warnings`.
    pub observer: Option<Arc<dyn Observer>>,
}

impl Runner {
    /// Starts a run.
    pub fn new(hosts: SetupHosts, options: RunOptions) -> Runner {
        Runner { hosts, options, steps: Vec::new(), warnings: Vec::new(), observer: None }
    }

    fn notify(&self, host: &Host, description: &str, ratio: Option<f64>) {
        if let Some(observer) = &self.observer {
            observer.step(&host.name, description, ratio);
        }
    }

    /// Fails if a finding is an error. The others become warnings.
    pub fn require(&mut self, findings: Vec<Finding>) -> Result<()> {
        if let Some(observer) = &self.observer {
            observer.findings(&findings);
        }

        let mut errors = Vec::new();
        for finding in findings {
            match finding.severity {
                Severity::Error if !self.options.ignore_checks => errors.push(finding.to_string()),
                Severity::Error | Severity::Warning if self.observer.is_none() => {
                    self.warnings.push(finding.to_string());
                }
                _ => {}
            }
        }

        ensure!(
            errors.is_empty(),
            "{}\nNothing was changed. If a check is wrong, use --ignore-checks",
            errors.join("\n")
        );
        Ok(())
    }

    /// Applies a plan, with a progress bar.
    pub fn apply(&mut self, plan: &Plan) -> Result<()> {
        let progress = Progress::steps("steps done", self.options.dry_run);
        progress.of(plan.steps.len() as u64);

        let result = self.apply_with(plan, &mut |index, step| {
            progress.at(index as u64);
            progress.set_message(step.to_string().lines().next().unwrap_or_default().to_owned());
        });
        progress.done();
        result
    }

    /// Applies a plan, and calls `announce` before each step.
    pub fn apply_with(&mut self, plan: &Plan, announce: &mut dyn FnMut(usize, &ShownStep)) -> Result<()> {
        for (index, (host, step)) in plan.steps.iter().enumerate() {
            self.notify(host, &step.description(), Some(index as f64 / plan.steps.len() as f64));
            self.apply_step(host, step, &mut |shown| announce(index, shown)).map_err(|error| {
                anyhow!(
                    "{}: {error:#}\ncompleted steps are kept; run the same command again to resume",
                    host.name
                )
            })?;
        }
        Ok(())
    }

    /// Applies a step whose failure only causes a warning that starts with `consequence`.
    pub fn apply_or_warn(&mut self, host: &Host, step: &Step, consequence: &str) {
        self.notify(host, &step.description(), None);
        if let Err(error) = self.apply_step(host, step, &mut |_| ()) {
            self.warnings.push(format!("{consequence}: {error:#}"));
        }
    }

    fn apply_step(&mut self, host: &Host, step: &Step, announce: &mut dyn FnMut(&ShownStep)) -> Result<()> {
        for command in equivalent_commands::commands(step)? {
            let shown = ShownStep { host: host.name.clone(), command };
            announce(&shown);
            self.steps.push(shown);
        }

        match step {
            _ if self.options.dry_run => Ok(()),
            Step::Erase(erasure) => self.erase(host, erasure.clone(), &step.description()),
            _ => self.hosts.apply(host, step),
        }
    }

    /// Erases a disk, with a progress bar.
    fn erase(&self, host: &Host, mut erasure: Erasure, description: &str) -> Result<()> {
        let bar = Progress::bytes(Some(0), false);

        let result = loop {
            let reply = self.hosts.call::<EraseProgress>(host, &SetupRequest::Erase(erasure.clone()));
            match reply {
                Ok(progress) if !progress.is_complete() => {
                    bar.of(progress.end);
                    bar.at(progress.position);
                    self.notify(host, description, Some(progress.position as f64 / progress.end as f64));
                    erasure.skip_to(progress.position);
                }
                Err(error) if error.is::<UnknownRequest>() => {
                    break Err(anyhow!("the host's release cannot erase a whole disk; upgrade Plinth there"));
                }
                result => break result.map(drop),
            }
        };

        bar.done();
        result
    }

    /// Performs an action that only this host ever performs. Returns `None` in a dry run.
    pub fn perform<T>(&mut self, description: &str, action: impl FnOnce() -> Result<T>) -> Result<Option<T>> {
        self.notify(&Host::local(), description, None);
        self.steps.push(ShownStep { host: Host::local().name, command: format!("({description})") });

        (!self.options.dry_run).then(action).transpose()
    }
}
