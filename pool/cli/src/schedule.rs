//! `plinth snapshot schedule`.

use anyhow::Result;
use clap::{Args, Subcommand};
use pool_catalog::Retention;
use pool_catalog::api::{Edit, Follower, GroupEdit, ScheduleSettings, ScheduleView, typed};
use tool::time::{self, interval, interval_text};

use crate::operands::{ObjectPath, pool_name, within};
use crate::session::{Session, joined};

#[derive(Debug, Subcommand)]
pub enum ScheduleCommand {
    /// Create a schedule, or replace its settings
    Set {
        /// POOL/NAME
        schedule: ObjectPath,
        /// A volume; can be repeated
        #[arg(long, required_unless_present = "group")]
        volume: Vec<String>,
        /// A protection group, whose volumes the schedule always has
        #[arg(long, conflicts_with = "volume")]
        group: Option<String>,
        /// The interval, such as 15m, 1h or 1d
        #[arg(long, value_name = "INTERVAL", value_parser = interval)]
        every: u64,
        #[command(flatten)]
        keep: KeepOptions,
    },
    /// List the schedules
    List {
        /// Only those of this pool
        #[arg(value_parser = pool_name)]
        pool: Option<String>,
    },
    /// Delete a schedule, and keep its snapshots
    Delete {
        /// POOL/NAME
        schedule: ObjectPath,
    },
}

#[derive(Debug, Args)]
#[group(required = true, multiple = true)]
#[allow(clippy::struct_field_names, reason = "they are the names of the options")]
pub struct KeepOptions {
    /// How many of its latest snapshots to keep for each volume
    #[arg(long, value_name = "N")]
    keep: Option<u32>,
    /// Also keep the last snapshot of each of this many hours
    #[arg(long, value_name = "N")]
    keep_hourly: Option<u32>,
    /// The same for days, which end at midnight UTC
    #[arg(long, value_name = "N")]
    keep_daily: Option<u32>,
    /// The same for weeks, which end on Sunday
    #[arg(long, value_name = "N")]
    keep_weekly: Option<u32>,
    /// The same for months
    #[arg(long, value_name = "N")]
    keep_monthly: Option<u32>,
}

impl KeepOptions {
    fn retention(&self) -> Retention {
        let counts = [self.keep_hourly, self.keep_daily, self.keep_weekly, self.keep_monthly];
        let [hourly, daily, weekly, monthly] = counts.map(Option::unwrap_or_default);

        Retention { hourly, daily, weekly, monthly }
    }
}

fn kept(keep: u32, retention: Retention) -> String {
    if retention.is_empty() { keep.to_string() } else { format!("{keep} latest, {retention}") }
}

fn set(
    session: &mut Session<'_, '_>,
    path: &ObjectPath,
    settings: ScheduleSettings,
    group: Option<String>,
) -> Result<()> {
    let ScheduleSettings { every_seconds, keep, retention, .. } = settings;
    let existing: Vec<ScheduleView> = session.client.list(Some(&path.pool), typed::Schedules)?;
    let keeps_less = |old: &ScheduleView| old.keep > keep || retention.keeps_less_than(old.retention);

    if keep > 0 && existing.iter().any(|old| old.name == path.name && keeps_less(old)) {
        let rest = if retention.is_empty() { format!("latest {keep}") } else { kept(keep, retention) };
        session.confirm(&format!(
            "The next run deletes all but the {rest} snapshots of this schedule. Continue?"
        ))?;
    }

    let mut outcome = session.client.edit(&path.pool, Edit::SetSchedule(path.name.clone(), settings))?;
    if let Some(group) = group {
        let follow = GroupEdit::Follow(Follower::Schedule(path.name.clone()));
        outcome.changed |= session.client.edit(&path.pool, Edit::Group(group, follow))?.changed;
    }

    let every = interval_text(every_seconds);
    session.show(&outcome, |_| {
        format!("Schedule {path} takes snapshots every {every}, and keeps {}.", kept(keep, retention))
    })
}

pub fn execute(command: ScheduleCommand, session: &mut Session<'_, '_>) -> Result<()> {
    match command {
        ScheduleCommand::Set { schedule, volume, group, every, keep } => {
            let group = group.map(|group| within(&schedule.pool, &group)).transpose()?;
            let settings = ScheduleSettings {
                volumes: crate::group::volumes_of(
                    &session.client,
                    &schedule.pool,
                    &volume,
                    group.as_deref(),
                )?,
                every_seconds: every,
                keep: keep.keep.unwrap_or(1),
                retention: keep.retention(),
            };

            set(session, &schedule, settings, group)
        }
        ScheduleCommand::List { pool } => {
            let all: Vec<ScheduleView> = session.fetch(pool.as_deref(), typed::Schedules)?;

            session.list(&all, ["SCHEDULE", "EVERY", "KEEP", "NEXT", "VOLUMES"], |schedule| {
                let ScheduleView {
                    pool, name, volumes, every_seconds, keep, retention, next_run, error, ..
                } = schedule;
                [
                    format!("{pool}/{name}"),
                    interval_text(*every_seconds),
                    kept(*keep, *retention),
                    if error.is_some() { "failing".to_owned() } else { time::iso(*next_run) },
                    joined(volumes),
                ]
            })
        }
        ScheduleCommand::Delete { schedule } => {
            let outcome = session.client.edit(&schedule.pool, Edit::DeleteSchedule(schedule.name.clone()))?;
            session.deleted(&outcome, &format!("schedule {schedule}"))
        }
    }
}
