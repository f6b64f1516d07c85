//! The subcommands `integrity` and `scrub`, which `plinth replica` and `plinth pool` share.

use std::time::{Duration, Instant};

use base::shell_command;
use clap::{Args, Subcommand};
use scrub::{DiskStatus, IntegrityAction, IntegrityStatus};
use tool::{Progress, size, time};

/// Allows for allocating a large checksum file.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(300);
/// How long the peer and the scrubber get to follow a change.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(4);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The question before [`IntegrityAction::Accept`].
const ACCEPT_QUESTION: &str =
    "Reads of the damaged blocks will return wrong data instead of an error. Continue?";

/// Manage the checksums that detect corrupt blocks
#[derive(Debug, Subcommand)]
pub enum IntegrityCommand {
    /// Show the checksums, the scrub's progress and any damage. Exit code 3 means that there is a problem
    Status {
        /// The resource or pool
        name: String,
    },
    /// Turn checksums on for all of its disks, or change the scrub schedule
    Enable {
        /// The resource or pool
        name: String,
        /// The time between scrubs, such as 1w, or `never`. At first, it is 30d
        #[arg(long, value_name = "INTERVAL", value_parser = scrub_interval)]
        scrub_every: Option<u64>,
    },
    /// Turn checksums off, and delete them
    Disable {
        /// The resource or pool
        name: String,
    },
    /// Make the blocks that cannot be repaired readable, although their contents are wrong
    Accept {
        /// The resource or pool
        name: String,
    },
}

fn scrub_interval(text: &str) -> Result<u64, &'static str> {
    let seconds =
        if text == "never" { Some(0) } else { time::interval(text).ok().filter(|seconds| *seconds > 0) };
    seconds.ok_or("expected `never`, or a positive number with the unit s, m, h, d or w, such as 2w")
}

/// Read all disks, bypassing caches, and repair corrupt blocks
#[derive(Debug, Args)]
pub struct ScrubArguments {
    /// The resource or pool
    name: String,
    /// Show the progress until the scrub has finished. Exit code 3 means that there is a problem, or that a disk was not scrubbed
    #[arg(long)]
    wait: bool,
}

/// Either subcommand.
#[derive(Debug)]
pub struct IntegrityJob {
    /// The resource or pool.
    pub name: String,
    /// What to do.
    pub action: IntegrityAction,
    /// Whether to wait until a scrub has finished.
    pub waits: bool,
}

impl From<IntegrityCommand> for IntegrityJob {
    fn from(command: IntegrityCommand) -> IntegrityJob {
        let (name, action) = match command {
            IntegrityCommand::Status { name } => (name, IntegrityAction::Status),
            IntegrityCommand::Enable { name, scrub_every } => (name, IntegrityAction::Enable(scrub_every)),
            IntegrityCommand::Disable { name } => (name, IntegrityAction::Disable),
            IntegrityCommand::Accept { name } => (name, IntegrityAction::Accept),
        };
        IntegrityJob { name, action, waits: false }
    }
}

impl From<ScrubArguments> for IntegrityJob {
    fn from(ScrubArguments { name, wait }: ScrubArguments) -> IntegrityJob {
        IntegrityJob { name, action: IntegrityAction::Scrub, waits: wait }
    }
}

fn disks(status: &IntegrityStatus) -> impl Iterator<Item = &DiskStatus> {
    status.local.iter().chain(&status.peer)
}

fn lacks_disk(status: &IntegrityStatus) -> bool {
    status.lacks_disk || disks(status).count() <= status.is_replicated.into()
}

impl IntegrityJob {
    /// What the user must confirm, given the current status.
    pub fn question(&self, status: &IntegrityStatus) -> Option<&'static str> {
        let has_damage = disks(status).any(|disk| disk.damaged_bytes > 0);
        (self.action == IntegrityAction::Accept || self.action == IntegrityAction::Disable && has_damage)
            .then_some(ACCEPT_QUESTION)
    }

    /// Performs the action with `request`, and waits for its effect.
    pub fn run<E>(
        &self,
        is_quiet: bool,
        request: impl Fn(IntegrityAction) -> Result<IntegrityStatus, E>,
    ) -> Result<IntegrityStatus, E> {
        let mut status = request(self.action)?;
        let deadline = Instant::now() + SETTLE_TIMEOUT;
        let round = status.local.as_ref().map_or(0, |disk| disk.scrub_round);
        let progress = Progress::bytes(Some(0), is_quiet || !self.waits);

        loop {
            let remaining = |disk: &DiskStatus| {
                if disk.scrub_round < round { disk.size_bytes } else { disk.scrub_remaining_bytes }
            };
            let remaining =
                disks(&status).filter(|disk| disk.error.is_none()).map(remaining).max().unwrap_or(0);

            let is_settling = match self.action {
                IntegrityAction::Status => false,
                IntegrityAction::Enable(_) => lacks_disk(&status),
                IntegrityAction::Scrub => self.waits && lacks_disk(&status),
                IntegrityAction::Disable => status.peer.is_some(),
                IntegrityAction::Accept => {
                    disks(&status).any(|disk| disk.damaged_bytes + disk.differing_bytes > 0)
                }
            };

            if !(is_settling && Instant::now() < deadline || self.waits && remaining > 0) {
                progress.done();
                return Ok(status);
            }

            let total = disks(&status).map(|disk| disk.size_bytes).max().unwrap_or(0);
            progress.of(total);
            progress.at(total.saturating_sub(remaining));
            std::thread::sleep(POLL_INTERVAL);

            // A failover may have lost the request.
            let is_lost = disks(&status)
                .map(|disk| disk.scrub_round)
                .max()
                .is_some_and(|latest| self.waits && latest < round);

            status = request(if is_lost { self.action } else { IntegrityAction::Status })?;
        }
    }

    /// Whether the command must exit with code 3.
    pub fn reports_problem(&self, status: &IntegrityStatus) -> bool {
        match self.action {
            IntegrityAction::Enable(_) => status.error.is_some() || status.peer_error.is_some(),
            action => {
                (self.waits || action == IntegrityAction::Status) && !status.problems("", "").is_empty()
                    || self.waits && lacks_disk(status)
            }
        }
    }

    /// Describes the status. `kind` is `replica` or `pool`.
    pub fn describe(&self, kind: &str, status: &IntegrityStatus) -> String {
        let mut lines = Vec::new();
        if let Some(settings) = status.settings.filter(|settings| settings.enabled) {
            let schedule =
                Some(settings.scrub_every_seconds).filter(|seconds| *seconds > 0).map(time::interval_text);
            let is_on_disk = status
                .local
                .as_ref()
                .map_or(settings.contents == scrub::DiskContents::PoolWithChecksums, |disk| disk.is_on_disk);

            lines.push(if is_on_disk {
                "Checksums:  on, stored on the pool's disks".to_owned()
            } else {
                format!("Checksums:  on, stored in {}", status.file)
            });

            lines.push(format!(
                "Scrubs:     {}",
                schedule.map_or("not scheduled".to_owned(), |interval| format!("every {interval}"))
            ));

            lines.push(format!(
                "Disk:       {}",
                status.local.as_ref().map_or("detached, or without checksums".to_owned(), describe_disk)
            ));

            let absent = "unknown, because the peer is disconnected, diskless, or without checksums";
            lines.extend(status.is_replicated.then(|| {
                format!("Peer disk:  {}", status.peer.as_ref().map_or(absent.to_owned(), describe_disk))
            }));
        } else {
            lines.push("Checksums:  off".to_owned());
        }

        lines
            .extend(status.problems(kind, &self.name).iter().map(|problem| format!("Problem:    {problem}")));
        lines.extend(status.differing.iter().map(|range| {
            let place = match IntegrityStatus::split_address(range.start) {
                (0, offset) => format!("disk offset {offset}"),
                (disk, offset) => format!("offset {offset} of disk {disk}"),
            };
            format!("Differs:    {} at {place}", size::text(range.end - range.start))
        }));

        if self.waits && lacks_disk(status) {
            lines.push("Problem:    not every disk was scrubbed".to_owned());
        }

        if !status.damaged.is_empty() {
            lines.push(format!(
                "Remedy:     {}overwrite the aligned 64 KiB around the damage, or run `{}`",
                if lacks_disk(status) { "reconnect the peer; if that does not help, " } else { "" },
                shell_command!("plinth {} integrity accept {}", kind, self.name)
            ));
        }

        lines.join("\n") + "\n"
    }
}

fn describe_disk(disk: &DiskStatus) -> String {
    let left = disk
        .scrub_seconds_left
        .map(|seconds| format!(", about {} min left", seconds.div_ceil(60)))
        .unwrap_or_default();

    let progress = format!(
        "{} of {}{left}",
        size::text(disk.size_bytes.saturating_sub(disk.scrub_remaining_bytes)),
        size::text(disk.size_bytes)
    );

    let scrub = match disk.last_scrub {
        None => format!("computing checksums, {progress}"),
        Some(_) if disk.scrub_remaining_bytes > 0 => format!("scrubbing, {progress}"),
        Some(finished) => format!("scrubbed at {}", time::iso(finished)),
    };

    let in_doubt = if disk.has_unresolved_blocks && disk.damaged_bytes == 0 {
        "; some blocks are unverified after a crash or an error"
    } else {
        ""
    };

    let saved = match disk.saved_blocks {
        0 => String::new(),
        count => format!("; {count} blocks from before a resync are in {}/*.overwritten", scrub::DIRECTORY),
    };

    format!(
        "{scrub}; {} bad blocks found, {} repaired{in_doubt}{saved}",
        disk.bad_blocks, disk.repaired_blocks
    )
}
