//! `plinth gfs2 status`: shows the GFS2 mounts of this node.

use base::shell_command;
use base::text::escape_unprintable;
use gfs2_engine::api::{self, MountState, MountStatus};
use tool::getopt::{JSON, LongOption, OptionSpec};
use tool::{ExitError, ParsedArgs, Terminal};

const GRAMMAR: OptionSpec = OptionSpec {
    long: &[LongOption::flag("watch", 'w'), LongOption::flag("help", 'h')],
    ..OptionSpec::short("hw")
};
const HELP: &str = "Usage: plinth gfs2 status [--watch] [--json]

Show the GFS2 file systems mounted on this node: their journals, glocks, latencies, and what they are waiting for.
";
const WATCH_INTERVAL: std::time::Duration = std::time::Duration::from_secs(1);

/// Explains a mount's state and what to do next.
fn explain(mount: &MountStatus) -> Option<String> {
    let path = &mount.options.path;
    Some(match mount.mount_state()? {
        MountState::Withdrawn => format!(
            "{}; all requests fail on this node, while other nodes continue; run `{}` and mount it again",
            mount.withdraw_reason.as_ref()?,
            shell_command!("umount {}", path)
        ),
        MountState::Frozen => {
            format!(
                "writes block on all nodes until you run `{}` on this node",
                shell_command!("gfs2_tool unfreeze {}", path)
            )
        }
        MountState::Mounting => "acquiring a journal and replaying unowned journals".into(),
        MountState::Unmounting => "flushing cached changes to the device".into(),
        MountState::Mounted | MountState::Unresponsive => return None,
    })
}

fn text(mount: &MountStatus) -> String {
    let options = &mount.options;
    let counts = &mount.counts;
    let locking =
        [&options.lockproto, &options.locktable].map(|text| text.as_deref().unwrap_or_default()).join(" ");
    let hit_percent =
        |misses: u64| 100.0 - 100.0 * misses.min(counts.requests) as f64 / counts.requests.max(1) as f64;

    let percentiles = |(p50, p99): (u64, u64)| format!("p50 {p50} us, p99 {p99} us");
    let journal = mount.jid.map_or_else(
        || format!("none of {}", mount.journals),
        |jid| {
            let used = 100 * mount.journal_blocks.0 / mount.journal_blocks.1.max(1);
            format!(
                "{jid} of {}, {used}% in use; {} commits, {} journals replayed",
                mount.journals, counts.commits, counts.replays
            )
        },
    );

    let glocks = format!(
        "{}, released {} times; {:.1}% of requests did not wait",
        mount.glocks,
        counts.lock_releases,
        hit_percent(counts.lock_waits)
    );

    let is_shared = options.lockproto.as_deref() == Some("lock_dlm");
    let lines = [
        ("state", explain(mount)),
        ("waiting for", mount.blocked_by.clone()),
        ("journal", Some(journal)),
        ("requests", Some(format!("{}, {}", counts.requests, percentiles(counts.request_us)))),
        ("glocks", is_shared.then_some(glocks)),
        (
            "glock waits",
            is_shared.then(|| format!("{}, {}", counts.lock_waits, percentiles(counts.lock_wait_us))),
        ),
        ("metadata", Some(format!("{} blocks cached, {} read", mount.cached_blocks, counts.blocks_read))),
        ("files", Some(format!("{} known to the kernel, {} open", mount.inodes, mount.open_files))),
    ];

    let lines: String =
        lines.iter().filter_map(|(name, line)| Some(format!("  {name:<12}{}\n", line.as_ref()?))).collect();
    format!(
        "{} on {} ({}): {}\n{lines}",
        escape_unprintable(&options.device),
        escape_unprintable(&options.path),
        escape_unprintable(locking.trim_end()),
        mount.state
    )
}

fn show(parsed: &ParsedArgs, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    loop {
        let all: Vec<MountStatus> = tool::query::<api::ListMounts>(&t.root)?;
        match &all[..] {
            _ if parsed.has(JSON) => t.json(&all)?,
            [] => t.print("No GFS2 file system is mounted on this node.\n"),
            all => t.print(&all.iter().map(text).collect::<Vec<_>>().join("\n")),
        }

        if !parsed.has('w') || t.out.flush().is_err() || tool::output::is_stdout_closed() {
            return Ok(());
        }

        std::thread::sleep(WATCH_INTERVAL);
        t.print(if parsed.has(JSON) { "" } else { "\n" });
    }
}

pub fn run(args: &[String], t: &mut Terminal<'_>) -> i32 {
    let Some(parsed) = ParsedArgs::read(args, &GRAMMAR, t) else { return 2 };
    if parsed.has('h') {
        t.print(HELP);
        return 0;
    }

    let result = match &parsed.operands[..] {
        [] => show(&parsed, t),
        [action] if action == "status" => show(&parsed, t),
        _ => Err(ExitError::new(2, HELP.lines().next().unwrap_or_default())),
    };

    t.finish("plinth gfs2", result.map(|()| 0))
}
