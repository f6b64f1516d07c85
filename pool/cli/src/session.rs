//! What all commands share: their options, confirmations, output and errors.

use std::sync::Arc;

use anyhow::{Result, bail, ensure};
use clap::{Parser, Subcommand};
use ha_admin::ssh::Prompts;
use pool_api::PoolClient;
use pool_api::procedures::Failure;
use pool_catalog::api::{AccessOutcome, Edit, Outcome, Page, PageRequest, typed};
use pool_catalog::{ErrorKind, PoolError};
use serde::Serialize;
use tool::{ExitError, Progress, Table, Terminal};

use crate::connection::ConnectionOptions;
use crate::recorder::Recorder;

/// The exit code of a list that shows a problem, as for `plinth cluster status`.
pub const PROBLEM_EXIT_CODE: i32 = 3;

#[derive(Debug, Parser)]
#[command(version)]
struct Arguments<C: Subcommand> {
    /// Print JSON
    #[arg(long, global = true)]
    json: bool,
    /// Do not ask for confirmation
    #[arg(long, short, global = true)]
    yes: bool,
    #[command(flatten)]
    connection: ConnectionOptions,
    #[command(subcommand)]
    command: C,
}

/// One run of a command.
pub struct Session<'a, 't> {
    pub t: &'a mut Terminal<'t>,
    pub client: PoolClient,
    pub exit_code: i32,
    pub json: bool,
    yes: bool,
    /// Present if the command runs for the REST API.
    pub recorder: Option<Arc<Recorder>>,
}

/// Shows or records how many bytes have been processed.
pub struct ByteProgress {
    bar: Progress,
    recorder: Option<Arc<Recorder>>,
    text: &'static str,
}

impl ByteProgress {
    pub fn set(&self, done: u64, total: u64) {
        self.bar.of(total);
        self.bar.at(done);

        if let Some(recorder) = &self.recorder {
            recorder.progress(self.text, (total > 0).then(|| done as f64 / total as f64));
        }
    }

    pub fn done(self) {
        self.bar.done();
    }
}

/// Gives an error its kind.
pub fn classify(error: &anyhow::Error) -> PoolError {
    let kind = error.downcast_ref::<PoolError>().map_or(ErrorKind::Refused, |error| error.kind);
    kind.error(format!("{error:#}"))
}

/// Parses the arguments, runs `body`, and returns the exit code.
pub fn run<C: Subcommand>(
    args: &[String],
    t: &mut Terminal<'_>,
    body: impl FnOnce(C, &mut Session<'_, '_>) -> Result<()>,
) -> i32 {
    let Arguments { json, yes, connection, command } = match tool::arguments(args, t) {
        Ok(arguments) => arguments,
        Err(code) => return code,
    };

    let result = connection.client(t).and_then(|client| {
        let mut session = Session { client, t, exit_code: 0, json, yes, recorder: None };
        body(command, &mut session).map(|()| session.exit_code)
    });

    let result = result.map_err(|error| {
        let mut error = classify(&error);
        error.message = tool::output::without_passwords(&error.message);

        if json {
            t.print(&format!("{:#}\n", serde_json::json!({ "error": error })));
        }

        ExitError::new(if error.kind == ErrorKind::Invalid { 2 } else { 1 }, error.message)
    });

    t.finish(args.first().map_or("plinth", String::as_str), result)
}

impl<'a, 't> Session<'a, 't> {
    /// A session for the REST API. It prints JSON, and never prompts.
    pub fn recorded(t: &'a mut Terminal<'t>, client: PoolClient, recorder: Arc<Recorder>, yes: bool) -> Self {
        Session { t, client, exit_code: 0, json: true, yes, recorder: Some(recorder) }
    }

    /// Whether ssh may prompt.
    pub fn prompts(&self) -> Prompts {
        if self.recorder.is_some() { Prompts::Forbidden } else { Prompts::Allowed }
    }

    /// Starts to show the progress of the work that `text` describes.
    pub fn progress(&self, text: &'static str) -> ByteProgress {
        ByteProgress { bar: Progress::bytes(Some(0), self.json), recorder: self.recorder.clone(), text }
    }

    /// Prints `value` as JSON, or else as `text`.
    pub fn show<T: Serialize>(&mut self, value: &T, text: impl FnOnce(&T) -> String) -> Result<()> {
        if self.json {
            return Ok(self.t.json(value)?);
        }

        self.t.print(&format!("{}\n", text(value).trim_end()));
        Ok(())
    }

    /// Prints a list as JSON, or else as a table.
    pub fn list<T: Serialize, const N: usize>(
        &mut self,
        items: &[T],
        heading: [&str; N],
        row: impl Fn(&T) -> [String; N],
    ) -> Result<()> {
        let mut table = Table::new(heading);
        table.extend(items.iter().map(row));
        self.show(&items, |_| table.to_string())
    }

    /// Fetches a list from one pool, or from every pool that responds. JSON is never partial, because a script could mistake it for the
    /// whole list.
    pub fn fetch<T, Q: typed::Request<Reply = Page<T>>>(
        &mut self,
        pool: Option<&str>,
        query: impl Fn(PageRequest) -> Q,
    ) -> Result<Vec<T>> {
        if self.json || pool.is_some() {
            return Ok(self.client.list(pool, query)?);
        }

        let mut all = Vec::new();
        for pool in self.client.scope(None)? {
            match self.client.list(Some(&pool), &query) {
                Ok(items) => all.extend(items),
                Err(error) => {
                    self.warn(&format!("pool {pool} is not listed: {error}"));
                    self.exit_code = 1;
                }
            }
        }
        Ok(all)
    }

    pub fn warn(&mut self, warning: &str) {
        match &self.recorder {
            Some(recorder) => recorder.warning(warning),
            None => self.t.print_stderr(&format!("Warning: {warning}\n")),
        }
    }

    /// Warns of hosts whose settings differ between pools.
    pub fn warn_of_host_conflicts(&mut self, pool: Option<&str>) {
        let conflicts = self.client.without_retries().host_conflicts(pool);
        for warning in
            conflicts.unwrap_or_else(|error| vec![format!("cannot compare the pools' hosts: {error}")])
        {
            self.warn(&warning);
        }
    }

    /// Asks for confirmation, unless `--yes` was given.
    pub fn confirm(&mut self, question: &str) -> Result<()> {
        if let Some(recorder) = &self.recorder {
            recorder.question(question);
            ensure!(self.yes, Failure::unconfirmed(question));
        } else if !self.yes {
            self.t.print_stderr(&format!("{question} [y/N] "));
            if !self.t.prompt("").is_some_and(|answer| ["y", "yes"].contains(&answer.to_lowercase().as_str()))
            {
                bail!("not confirmed, so nothing was changed; use --yes in scripts");
            }
        }
        Ok(())
    }

    /// Performs a destructive edit. On a storage node, it asks only if the edit is possible and would change something.
    pub fn confirmed_edit(&mut self, pool: &str, edit: Edit, question: &str) -> Result<Outcome> {
        if self.client.is_remote() {
            self.confirm(question)?;
            return Ok(self.client.edit(pool, edit)?);
        }

        if !self.client.send(pool, typed::Check(edit.clone()))?.changed {
            return Ok(Outcome::default());
        }

        self.confirm(question)?;

        // If a failover interrupts the edit, the repeated one may find nothing left to change.
        Ok(self.client.edit(pool, edit).map(|_| Outcome { changed: true })?)
    }

    /// Reports the deletion of `object`.
    pub fn deleted(&mut self, outcome: &Outcome, object: &str) -> Result<()> {
        self.show(outcome, |outcome| describe_deletion(outcome.changed, object))
    }

    pub fn deleted_in_pools(&mut self, outcome: &AccessOutcome, object: &str) -> Result<()> {
        self.warn_of_unreached(&outcome.unreached);
        self.show(outcome, |outcome| describe_deletion(outcome.changed, object))
    }

    pub fn warn_of_unreached(&mut self, unreached: &[String]) {
        for what in unreached {
            self.warn(&format!("cannot reach {what}"));
        }
    }
}

fn describe_deletion(existed: bool, object: &str) -> String {
    if existed { format!("Deleted {object}.") } else { format!("There is no {object}.") }
}

/// Formats labeled values, and omits the empty ones.
pub fn fields<const N: usize>(rows: [(&str, String); N]) -> String {
    let mut table = Table::default();
    table.extend(
        rows.into_iter()
            .filter(|(_, value)| !value.is_empty())
            .map(|(label, value)| [format!("{label}:"), value]),
    );

    table.to_string()
}

pub fn joined(names: impl IntoIterator<Item = impl ToString>) -> String {
    names.into_iter().map(|name| name.to_string()).collect::<Vec<_>>().join(", ")
}

pub fn yes_no(value: bool) -> String {
    (if value { "yes" } else { "no" }).to_owned()
}
