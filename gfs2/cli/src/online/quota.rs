//! `gfs2_quota`: shows, sets and checks quotas.

use std::collections::BTreeMap;

use gfs2_engine::api::{AdminCommand, QuotaInfo, QuotaOption, QuotaOwner};
use tool::getopt::{JSON, OptionSpec};
use tool::{ExitError, ParsedArgs, Terminal};

use super::mount_point::Gfs2MountPoint;
use crate::cli_common;

/// How long to wait for other nodes to merge their usage changes. Nodes mounted with quota=on merge every second.
const QUOTA_MERGE_DELAY: std::time::Duration = std::time::Duration::from_secs(3);

const HELP: &str = "Usage: gfs2_quota ACTION [OPTION...] -f DIRECTORY

  list               List all users and groups that have usage or limits
  get                Show the quota of the user or group given with -u or -g
  limit, warn        Set the hard limit or the warning level to the value of -l; 0 means none
  sync               Make this node's usage changes visible to other nodes
  check              Compare recorded usage with the files; run it while no files are changing
  init               Set recorded usage from the files
  reset              Remove all limits and usage counts

  -u USER, -g GROUP  User or group, by name or ID
  -l SIZE            Size in MiB (-m), KiB (-k), sectors (-s) or file system blocks (-b)
  -n                 Print IDs instead of names
  --json             Print the output of list and get as JSON, in blocks

Mount with -o quota=account to track usage, or with -o quota=on to also enforce limits.
";

/// Looks up the name and ID of a user or group with getent(1), which covers /etc/passwd, /etc/group and other sources.
fn getent_entry(is_user: bool, key: &str) -> Option<(String, u32)> {
    let getent = std::process::Command::new("getent")
        .args([if is_user { "passwd" } else { "group" }, "--", key])
        .output();
    let line = String::from_utf8(getent.ok()?.stdout).ok()?;
    let mut fields = line.split(':');

    Some((fields.next()?.to_owned(), fields.nth(1)?.trim().parse().ok()?))
}

fn owner(parsed: &ParsedArgs) -> Result<QuotaOwner, ExitError> {
    let id = |is_user: bool, name: &str| {
        let unknown = || format!("can't find {} {name}", if is_user { "user" } else { "group" });
        name.parse().ok().or_else(|| Some(getent_entry(is_user, name)?.1)).ok_or_else(unknown)
    };
    match (parsed.option('u'), parsed.option('g')) {
        (Some(user), None) => Ok(QuotaOwner::User(id(true, user)?)),
        (None, Some(group)) => Ok(QuotaOwner::Group(id(false, group)?)),
        _ => Err("specify either one user (-u) or one group (-g)".into()),
    }
}

struct QuotaContext<'a> {
    args: &'a ParsedArgs,
    mount_point: Gfs2MountPoint,
    block_bytes: u64,
    /// The unit of sizes on the command line and in the output, in bytes.
    unit_bytes: u64,
}

impl QuotaContext<'_> {
    fn format_size(&self, blocks: i128) -> String {
        let bytes = blocks * i128::from(self.block_bytes);
        match self.unit_bytes {
            0x10_0000 => format!("{:.1}", bytes as f64 / self.unit_bytes as f64),
            unit => (bytes / i128::from(unit)).to_string(),
        }
    }

    fn format_quota(&self, quota: &QuotaInfo) -> String {
        let (kind, id) = match quota.owner {
            QuotaOwner::User(id) => ("user ", id),
            QuotaOwner::Group(id) => ("group", id),
        };

        let account = (!self.args.has('n')).then(|| getent_entry(kind == "user ", &id.to_string())).flatten();
        let name = account.map_or_else(|| id.to_string(), |(name, _)| name);
        let [limit, warn, value] =
            [quota.limit.into(), quota.warn.into(), quota.value.into()].map(|n| self.format_size(n));

        format!("{kind} {name:>10}:  limit: {limit:<10} warn: {warn:<10} value: {value:<10}\n")
    }

    fn show(&self, quotas: &[QuotaInfo], t: &mut Terminal<'_>) -> Result<(), ExitError> {
        if self.args.has(JSON) {
            return Ok(t.json(&quotas)?);
        }

        for quota in quotas.iter() {
            t.print(&self.format_quota(quota));
        }
        Ok(())
    }

    fn limit_in_blocks(&self) -> Result<u64, ExitError> {
        let text = self.args.option('l').ok_or("need a new value: -l SIZE")?;
        let bytes = text.parse::<u64>().ok().and_then(|size| size.checked_mul(self.unit_bytes));
        let blocks =
            bytes.ok_or_else(|| format!("invalid size {text:?} for -l: expected a whole number of units"))?;

        Ok(blocks.div_ceil(self.block_bytes))
    }

    /// Returns the owners whose usage in the quota file differs from the blocks that their files use, each with the recorded and the
    /// actual usage.
    fn mismatches(&self, t: &Terminal<'_>) -> Result<Vec<(QuotaOwner, i64, u64)>, ExitError> {
        let mut all: BTreeMap<QuotaOwner, (i64, u64)> = BTreeMap::new();
        for (owner, blocks) in self.mount_point.request::<Vec<(QuotaOwner, u64)>>(t, AdminCommand::Usage)? {
            all.entry(owner).or_default().1 = blocks;
        }

        for quota in self.mount_point.request::<Vec<QuotaInfo>>(t, AdminCommand::Quotas)? {
            all.entry(quota.owner).or_default().0 = quota.value;
        }

        Ok(all
            .into_iter()
            .filter(|(_, (recorded, actual))| *recorded != *actual as i64)
            .map(|(quota_owner, (recorded, actual))| (quota_owner, recorded, actual))
            .collect())
    }

    fn run_action(&self, action: &str, t: &mut Terminal<'_>) -> Result<i32, ExitError> {
        let set = |t: &Terminal<'_>, owner, numbers| {
            self.mount_point.request::<()>(t, AdminCommand::SetQuota(owner, numbers))
        };

        match action {
            "list" if self.args.has('u') || self.args.has('g') => return self.run_action("get", t),
            "list" => self.show(&self.mount_point.request::<Vec<QuotaInfo>>(t, AdminCommand::Quotas)?, t)?,
            "get" => self.show(&[self.mount_point.request(t, AdminCommand::Quota(owner(self.args)?))?], t)?,
            "limit" => set(t, owner(self.args)?, [Some(self.limit_in_blocks()?), None, None])?,
            "warn" => set(t, owner(self.args)?, [None, Some(self.limit_in_blocks()?), None])?,
            "sync" => self.mount_point.request(t, AdminCommand::Sync)?,
            "init" => self
                .mismatches(t)?
                .into_iter()
                .try_for_each(|(quota_owner, _, actual)| set(t, quota_owner, [None, None, Some(actual)]))?,
            "check" => {
                let mismatches = self.mismatches(t)?;
                for (owner, recorded, actual) in &mismatches {
                    let owner = match owner {
                        QuotaOwner::User(id) => format!("user {id}"),
                        QuotaOwner::Group(id) => format!("group {id}"),
                    };
                    t.print(&format!("mismatch: {owner}: scan = {actual}, quotafile = {recorded}\n"));
                }

                return Ok((!mismatches.is_empty()).into());
            }
            _ => {
                if cli_common::confirm(t, "This removes all quota limits and usage counts. Continue? [y/n] ")
                    != Some(true)
                {
                    return Ok(1);
                }

                let all: Vec<QuotaInfo> = self.mount_point.request(t, AdminCommand::Quotas)?;
                all.into_iter().try_for_each(|quota| set(t, quota.owner, [Some(0); 3]))?;
            }
        }

        Ok(0)
    }
}

pub fn run(args: &[String], t: &mut Terminal<'_>) -> i32 {
    let Some(parsed) =
        ParsedArgs::read(&cli_common::with_short_options(args), &OptionSpec::short("bf:g:hkl:mnsu:V"), t)
    else {
        return 1;
    };

    if parsed.has('h') || parsed.has('V') {
        t.print(&if parsed.has('h') { HELP.to_owned() } else { cli_common::version("gfs2_quota") });
        return 0;
    }

    let result = run_command(&parsed, t);
    t.finish("gfs2_quota", result)
}

fn run_command(parsed: &ParsedArgs, t: &mut Terminal<'_>) -> Result<i32, ExitError> {
    const ACTIONS: [&str; 8] = ["list", "sync", "get", "limit", "warn", "check", "init", "reset"];

    let action = match &parsed.operands[..] {
        [action] if ACTIONS.contains(&action.as_str()) => action,
        _ => {
            return Err(
                format!("expected one of these actions: {}; use -h for help", ACTIONS.join(", ")).into()
            );
        }
    };

    // Reject options that the action would ignore. For example, `reset -u anna` must not remove everybody's limits.
    let accepts = |letter| match letter {
        'l' => ["limit", "warn"].contains(&action.as_str()),
        _ => ["get", "limit", "warn", "sync", "list"].contains(&action.as_str()),
    };
    if let Some(letter) = ['u', 'g', 'l'].into_iter().find(|letter| parsed.has(*letter) && !accepts(*letter))
    {
        return Err(format!("{action} does not take -{letter}; `gfs2_quota -h` lists the options").into());
    }

    let (mount_point, _) =
        Gfs2MountPoint::of(parsed.option('f').ok_or("need a filesystem to work on: -f DIRECTORY")?)?;
    let mount = mount_point.status(t)?;
    if mount.options.quota != QuotaOption::On && ["limit", "warn"].contains(&action.as_str()) {
        t.print_stderr(
            "gfs2_quota: warning: limits are not enforced on this node, because the file system is not mounted with -o quota=on\n",
        );
    }

    if mount.options.lockproto.as_deref() == Some("lock_dlm") && ["check", "init"].contains(&action.as_str())
    {
        std::thread::sleep(QUOTA_MERGE_DELAY);
    }

    let block_bytes = mount.superblock.block_bytes.into();
    let unit = |(letter, _): &(char, String)| match letter {
        'b' => Some(block_bytes),
        'k' => Some(1 << 10),
        'm' => Some(1 << 20),
        's' => Some(512),
        _ => None,
    };

    let unit_bytes = parsed.options.iter().rev().find_map(unit).unwrap_or(1 << 20);
    QuotaContext { args: parsed, mount_point, block_bytes, unit_bytes }.run_action(action, t)
}
