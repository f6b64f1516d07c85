//! `gfs2_tool`: inspects and controls mounted file systems.

use std::fmt::Write as _;

use base::text::escape_unprintable;
use gfs2_engine::api::{self, AdminCommand, GlockInfo, MountStatus, PathLockInfo, QuotaOption};
use rustix::fs::{IFlags, Mode, OFlags};
use tool::getopt::{JSON, OptionSpec};
use tool::{ExitError, ParsedArgs, Terminal};

use super::mount_point::Gfs2MountPoint;
use crate::{cli_common, superblock};

const HELP: &str = "Usage: gfs2_tool ACTION ... [--json]

  df DIRECTORY                  Show locking, journals and space usage; -k in KiB, -H with units
  journals DIRECTORY            List the journals and their sizes
  list                          List the mounted file systems
  getargs DIRECTORY             Show the mount options
  gettune DIRECTORY             Show the tunable parameters
  settune DIRECTORY NAME VALUE  Set quota_account or quota_enforce
  freeze DIRECTORY              Block writes on all nodes, so that the device can be copied
  unfreeze DIRECTORY            Resume writes; run it on the node that froze the file system
  sync DIRECTORY                Flush this node's changes to the device, and wait for completion
  glock holders PATH            Show who holds a file's glock and who is waiting for it
  lockdump DIRECTORY            List this node's glocks
  withdraw DIRECTORY            Withdraw the mount on this node
  setflag FLAG FILE...          Set a flag (clearflag clears it): jdata, immutable, appendonly, noatime, sync, topdir
  sb DEVICE FIELD [VALUE]       Show or set a superblock field: proto, table, ondisk, multihost, uuid or all; -O skips the prompt
  version                       Print the version
";

pub fn run(args: &[String], t: &mut Terminal<'_>) -> i32 {
    let Some(parsed) =
        ParsedArgs::read(&cli_common::with_short_options(args), &OptionSpec::short("cDhHkOVX"), t)
    else {
        return 1;
    };

    let result = run_command(&parsed, t);
    t.finish("gfs2_tool", result.map(|()| 0))
}

fn show<T: serde::Serialize>(
    parsed: &ParsedArgs,
    value: &T,
    text: impl FnOnce(&T) -> String,
    t: &mut Terminal<'_>,
) -> Result<(), ExitError> {
    if parsed.has(JSON) {
        return Ok(t.json(value)?);
    }

    t.print(&text(value));
    Ok(())
}

fn run_command(parsed: &ParsedArgs, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    let operands: Vec<&str> = parsed.operands.iter().map(String::as_str).collect();
    let mount_point = |path: &str| Gfs2MountPoint::of(path).map(|(mount_point, _)| mount_point);

    match operands[..] {
        _ if parsed.has('h') => t.print(HELP),
        _ if parsed.has('V') => t.print(&superblock::version()),
        ["version"] => t.print(&superblock::version()),
        ["sb", ..] => superblock::run(&parsed.operands[1..], parsed.has('O'), t)?,
        ["list"] => {
            let all: Vec<MountStatus> = tool::query::<api::ListMounts>(&t.root).map_err(|e| e.to_string())?;
            let line = |m: &MountStatus| {
                format!(
                    "{} {}\n",
                    escape_unprintable(&m.options.device),
                    escape_unprintable(m.options.locktable.as_deref().unwrap_or_default())
                )
            };

            show(parsed, &all, |all| all.iter().map(line).collect(), t)?;
        }
        ["df", path] => {
            let mount_point = mount_point(path)?;
            let all = (mount_point.status(t)?, mount_point.request::<[i64; 3]>(t, AdminCommand::Totals)?);
            show(parsed, &all, |(mount, totals)| df(parsed, &mount_point, mount, *totals), t)?;
        }
        ["journals", path] => {
            let line = |(jid, bytes): (usize, &u64)| format!("journal{jid} - {}MB\n", bytes >> 20);
            let text = |all: &Vec<u64>| {
                format!(
                    "{}{} journal(s) found.\n",
                    all.iter().enumerate().map(line).collect::<String>(),
                    all.len()
                )
            };

            show(parsed, &mount_point(path)?.request(t, AdminCommand::Journals)?, text, t)?;
        }
        ["getargs", path] => show(parsed, &mount_point(path)?.status(t)?.options, format_mount_options, t)?,
        ["gettune", path] => show(parsed, &mount_point(path)?.status(t)?.options, format_tunables, t)?,
        ["settune", path, name, value] => set_tunable(&mount_point(path)?, name, value, t)?,
        ["freeze", path] => {
            let mount_point = mount_point(path)?;
            mount_point.request::<()>(t, AdminCommand::Freeze)?;
            mount_point.request::<()>(t, AdminCommand::ConfirmFreeze)?;
        }
        ["unfreeze", path] => {
            if !mount_point(path)?.request::<bool>(t, AdminCommand::Thaw)? {
                return Err(format!(
                    "{path}: not frozen by this node; unfreeze it on the node that froze it"
                )
                .into());
            }
        }
        ["sync", path] => mount_point(path)?.request(t, AdminCommand::Sync)?,
        ["withdraw", path] => mount_point(path)?.request(t, AdminCommand::Withdraw)?,
        ["lockdump", path] => show(
            parsed,
            &mount_point(path)?.request(t, AdminCommand::Glocks)?,
            |all: &Vec<GlockInfo>| all.iter().map(format_glock).collect(),
            t,
        )?,
        // `why` is an alias that the help does not list.
        ["glock", "holders", path] => {
            let (mount_point, names) = Gfs2MountPoint::of(path)?;
            show(parsed, &mount_point.request(t, AdminCommand::ExplainPath(names))?, format_lock_info, t)?;
        }
        [action @ ("setflag" | "clearflag"), flag, _, ..] => {
            operands[2..].iter().try_for_each(|path| set_flag(path, flag, action == "setflag"))?;
        }
        _ => {
            return Err(format!(
                "unknown action or wrong arguments: {:?}; use -h for help",
                operands.join(" ")
            )
            .into());
        }
    }

    Ok(())
}

fn df(
    parsed: &ParsedArgs,
    mount_point: &Gfs2MountPoint,
    mount: &MountStatus,
    [total, free, inodes]: [i64; 3],
) -> String {
    let sb = &mount.superblock;
    let options = &mount.options;
    let quoted = |text: &Option<String>| format!("{:?}", text.as_deref().unwrap_or_default());
    let flag = |is_set: bool| if is_set { "TRUE" } else { "FALSE" }.to_owned();
    let is_nolock = options.lockproto.as_deref() == Some("lock_nolock");
    let lines = [
        ("SB lock proto", format!("{:?}", sb.lockproto)),
        ("SB lock table", format!("{:?}", sb.locktable)),
        ("SB ondisk format", sb.format.to_string()),
        ("SB multihost format", gfs2_formats::ondisk::MULTIHOST_FORMAT.to_string()),
        ("Block size", sb.block_bytes.to_string()),
        ("Journals", mount.journals.to_string()),
        ("Resource Groups", mount.groups.to_string()),
        ("Mounted lock proto", quoted(&options.lockproto)),
        ("Mounted lock table", quoted(&options.locktable)),
        ("Mounted host data", quoted(&mount.jid.map(|jid| format!("jid={jid}")))),
        ("Journal number", mount.jid.map_or_else(|| "-1".into(), |jid| jid.to_string())),
        ("Lock module flags", "0".into()),
        ("Local flocks", flag(options.localflocks || is_nolock)),
        ("Local caching", flag(is_nolock)),
    ];

    let amount = |blocks: i64| {
        let bytes = (blocks.max(0) as u64).saturating_mul(sb.block_bytes.into());
        match (parsed.has('H'), parsed.has('k')) {
            (true, _) => tool::size::text(bytes),
            (_, true) => (bytes >> 10).to_string(),
            _ => blocks.to_string(),
        }
    };

    let unit = if parsed.has('H') {
        "Size"
    } else if parsed.has('k') {
        "KiB"
    } else {
        "Blocks"
    };

    let row = |kind: &str, all: i64, used: i64| {
        let percent = (i128::from(used) * 100 + i128::from(all) / 2).checked_div(all.into()).unwrap_or(0);
        let [all, used, free] =
            [all, used, all - used].map(|n| if kind == "data" { amount(n) } else { n.to_string() });
        format!("  {kind:<15}{all:<15}{used:<15}{free:<15}{percent}%\n")
    };

    let lines: String = lines.iter().map(|(name, value)| format!("  {name} = {value}\n")).collect();
    let heading = format!(
        "  {:<15}{:<15}{:<15}{:<15}{:<15}\n  {}\n",
        "Type",
        format!("Total {unit}"),
        format!("Used {unit}"),
        format!("Free {unit}"),
        "use%",
        "-".repeat(72)
    );

    format!(
        "{}:\n{lines}\n{heading}{}{}",
        mount_point.at.display(),
        row("data", total, total - free),
        row("inodes", inodes + free, inodes)
    )
}

fn format_mount_options(options: &api::MountRequest) -> String {
    let text = |text: &Option<String>| text.clone().unwrap_or_default();
    let flags = [
        ("spectator", options.spectator.into()),
        ("localflocks", options.localflocks.into()),
        ("posix_acl", options.acl.into()),
        ("suiddir", options.suiddir.into()),
        ("quota", options.quota as u8),
        ("data", 2),
    ];

    let flags: String = flags.iter().map(|(name, value)| format!("{name} {value}\n")).collect();
    format!("lockproto {}\nlocktable {}\n{flags}", text(&options.lockproto), text(&options.locktable))
}

fn format_tunables(options: &api::MountRequest) -> String {
    let lines = [
        ("quota_account", (options.quota != QuotaOption::Off).into()),
        ("quota_enforce", (options.quota == QuotaOption::On).into()),
        ("quota_quantum", options.quota_quantum.unwrap_or(60)),
        ("statfs_quantum", options.statfs_quantum.unwrap_or(30)),
        ("log_flush_secs", options.commit.unwrap_or(5)),
    ];
    lines.iter().map(|(name, value)| format!("{name} = {value}\n")).collect()
}

fn set_tunable(
    mount_point: &Gfs2MountPoint,
    name: &str,
    value: &str,
    t: &Terminal<'_>,
) -> Result<(), ExitError> {
    let current = mount_point.status(t)?.options.quota;
    let quotas =
        match (name, value) {
            ("quota_account", "0") => QuotaOption::Off,
            ("quota_enforce", "1") => QuotaOption::On,
            ("quota_account", "1") if current == QuotaOption::Off => QuotaOption::Account,
            ("quota_enforce", "0") if current == QuotaOption::On => QuotaOption::Account,
            ("quota_account", "1") | ("quota_enforce", "0") => current,
            ("quota_account" | "quota_enforce", _) => return Err(format!("{name} must be 0 or 1").into()),
            _ => return Err(format!(
                "cannot set {name}: use the mount options commit=, statfs_quantum= and quota_quantum= instead"
            )
            .into()),
        };

    mount_point.request(t, AdminCommand::SetQuotas(quotas))
}

fn format_glock(glock: &GlockInfo) -> String {
    let target = glock.target.as_ref().unwrap_or(&glock.state);
    let demote = glock.demote.as_deref().unwrap_or("-");
    format!(
        "G:  s:{} n:{} t:{target} d:{demote} w:{} m:{}\n",
        glock.state, glock.name, glock.waiters, glock.releases
    )
}

fn format_lock_info(info: &PathLockInfo) -> String {
    let glock = &info.glock;
    let mut text = format!("{}: glock {}\n", escape_unprintable(&info.path), glock.name);
    let Some(cluster) = &info.cluster else {
        return text + "  the file system is local to this node (lock_nolock)\n";
    };

    let mode = |mode: Option<&'static str>| mode.map_or("UN", |name| if name == "PR" { "SH" } else { name });
    let mut line = |content: String| _ = writeln!(text, "  {content}");

    match &glock.target {
        Some(target) => line(format!(
            "this node has been waiting for mode {target} for {:.0} s, with {} requests queued",
            glock.seconds, glock.waiters
        )),
        None => line(format!(
            "this node holds it in mode {} and has released it {} times",
            glock.state, glock.releases
        )),
    }

    let holders = cluster.holders.iter().filter(|party| party.mode.is_some_and(|mode| mode.name() != "NL"));
    for party in holders {
        line(format!("held {} by {party}", mode(party.mode.map(|mode| mode.name()))));
    }

    for party in cluster.waiters.iter() {
        line(format!("requested {} by {party}", mode(party.requested.map(|mode| mode.name()))));
    }

    for blocker in cluster.blockers.iter() {
        line(format!("the lock master, node {}, is waiting for {blocker}", cluster.master));
    }

    for blocker in info.blocked_by.iter() {
        line(format!("the file system is waiting for {blocker}"));
    }
    text
}

fn set_flag(path: &str, name: &str, is_set: bool) -> Result<(), ExitError> {
    let flag = match name {
        "jdata" | "inherit_jdata" => IFlags::JOURNALING,
        "immutable" => IFlags::IMMUTABLE,
        "appendonly" => IFlags::APPEND,
        "noatime" => IFlags::NOATIME,
        "sync" => IFlags::SYNC,
        "topdir" => IFlags::TOPDIR,
        _ => {
            return Err(format!(
                "unrecognized flag {name}; expected jdata, immutable, appendonly, noatime, sync or topdir"
            )
            .into());
        }
    };

    let set = || {
        let file =
            rustix::fs::open(path, OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty())?;
        let mut flags = rustix::fs::ioctl_getflags(&file)?;
        flags.set(flag, is_set);

        rustix::fs::ioctl_setflags(&file, flags)
    };

    set().map_err(|e| format!("can't change the flag {name} of {path}: {e}").into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_glock_action_is_refused() {
        let dir = world::TestDir::new();
        let path = dir.write_file("file", "").display().to_string();
        let glock = |action: &str| {
            let args = ["gfs2_tool", "glock", action, path.as_str()].map(str::to_owned);
            Terminal::capture(dir.root(), "", |t| run(&args, t))
        };

        assert!(!glock("holders").2.contains("unknown action"));
        assert!(glock("other").2.contains("unknown action"));
    }
}
