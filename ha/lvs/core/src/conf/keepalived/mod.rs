//! Parses keepalived.conf in three passes: preprocess the text into lines, split the lines into words and blocks, and interpret each
//! block with its keyword table.

mod addresses;
#[cfg(test)]
mod audit_contexts;
mod checker;
mod global;
mod instance;
mod keywords;
mod preprocessor;
mod rules;
mod stop_scripts;
mod syntax_tree;
mod tracked;
mod virtual_server;

use base::SharedSort;

#[cfg(test)]
pub(crate) use self::audit_contexts::contexts;
use self::global::{GARP_PACING_NOTICE, GlobalDefs, LINKS_NOTICE, PROCESS_NOTICE};
use self::keywords::KeywordAction::{Reject, Set, Skip};
use self::keywords::{KeywordArgs, KeywordTable, ParserState};
use self::tracked::TrackerDefinitions;
use self::virtual_server::{VirtualServerContext, VirtualServerGroups};
use crate::conf::diagnostics::{Error, Notices, Result, SourceLocation};
use crate::conf::host_access::HostAccess;
use crate::conf::services::ServiceCollector;
use crate::model::desired::{DesiredConfig, KeepalivedOptions, KeepalivedPart, Script};
use crate::model::vrrp::{INSTANCES_MAX, VrrpConfig, VrrpConfigError};

/// The default user for scripts. It applies only if the user exists and the file does not name another user.
const SCRIPT_USER: &str = "keepalived_script";

#[derive(Default)]
struct KeepalivedFile {
    global: GlobalDefs,
    definitions: TrackerDefinitions,
    groups: VirtualServerGroups,
    vrrp: VrrpConfig,
    services: ServiceCollector,
    namespace: Option<String>,
}

const TOP_LEVEL: KeywordTable<KeepalivedFile> = KeywordTable {
    name: "the top level",
    parts: &[&[
        ("global_defs", Set(|f, a| a.block(&global::TABLE, &mut f.global))),
        ("SSL", Set(|f, a| a.block(&global::SSL, &mut f.global))),
        ("vrrp_script", Set(|f, a| f.definitions.script(a))),
        ("track_file vrrp_track_file", Set(|f, a| f.definitions.file(a))),
        ("vrrp_track_process", Set(|f, a| f.definitions.process(a))),
        ("virtual_server_group", Set(|f, a| f.groups.read(a))),
        ("local_address_group", Set(|f, a| f.groups.parse_local_address_group(a))),
        ("vrrp_instance", Set(KeepalivedFile::instance)),
        ("vrrp_sync_group", Set(KeepalivedFile::group)),
        ("virtual_server", Set(KeepalivedFile::service)),
        ("static_ipaddress", Set(|f, a| addresses::addresses(&mut f.vrrp.static_addresses, a))),
        ("static_routes", Set(|f, a| addresses::routes(&mut f.vrrp.static_routes, a))),
        ("static_rules", Set(|f, a| rules::rules(&mut f.vrrp.static_rules, a))),
        ("bfd_instance", Reject(instance::BFD_HINT)),
        ("net_namespace", Set(KeepalivedFile::namespace)),
        (
            "net_namespace_ipvs",
            Reject("put the virtual servers into a file of their own, with net_namespace"),
        ),
        (
            "interface_up_down_delays",
            Reject("set dont_track_primary, and track a script with `fall` and `rise` that checks the link"),
        ),
        ("track_group", Reject("track a script that checks for the address")),
        ("instance use_pid_dir child_wait_time namespace_with_ipsets", Skip(PROCESS_NOTICE)),
        ("linkbeat_use_polling linkbeat_interfaces", Skip(LINKS_NOTICE)),
        ("garp_group", Skip(GARP_PACING_NOTICE)),
    ]],
};

/// Returns a top-level block's sort key. Each block is parsed after the blocks that it can refer to, regardless of its position in the
/// file.
fn rank(line: &syntax_tree::ConfigLine) -> u8 {
    match line.tokens.first().map_or("", |word| &word.raw) {
        "vrrp_script" => 1,
        "vrrp_instance" | "virtual_server" => 2,
        "vrrp_sync_group" => 3,
        _ => 0,
    }
}

fn block_of(word: &str) -> Option<&'static str> {
    let blocks = [
        TOP_LEVEL.block_of(word),
        virtual_server::TABLE.block_of(word),
        virtual_server::REAL_SERVER.block_of(word),
        global::TABLE.block_of(word),
        instance::TABLE.block_of(word),
        instance::AUTHENTICATION.block_of(word),
        instance::GROUP.block_of(word),
        tracked::SCRIPT.block_of(word),
        checker::URL.block_of(word),
    ];
    blocks
        .into_iter()
        .flatten()
        .next()
        .or_else(|| checker::CHECKER_KINDS.iter().find_map(|(table, _)| table.block_of(word)))
}

/// Parses a file. `command` is `None` unless the `keepalived` command loads the file.
pub(crate) fn read(
    path: &str,
    text: &str,
    command: Option<&KeepalivedOptions>,
    files: &mut dyn HostAccess,
) -> Result<DesiredConfig> {
    let mut notices = Notices::default();
    let KeepalivedOptions { config_id, only } = command.cloned().unwrap_or_default();
    let mut lines =
        syntax_tree::build(&preprocessor::Preprocessor::read(path, text, config_id, files, &mut notices)?)?;

    lines.shared_sort_by_key(rank);
    let script_defaults =
        Script { user: files.has_user(SCRIPT_USER).then(|| SCRIPT_USER.into()), ..Script::default() };
    let mut file = KeepalivedFile::default();

    let mut parser = ParserState {
        notices,
        script_defaults,
        stop_scripts: command.is_none().then(Default::default),
        next_rule_priority: rules::FIRST_PRIORITY,
        block_of,
    };

    TOP_LEVEL.read(&lines, &mut file, files, &mut parser)?;
    let KeepalivedFile { global, definitions, mut vrrp, services, namespace, .. } = file;
    for address in &mut vrrp.static_addresses {
        address.interface.get_or_insert_with(|| global.default_interface.as_deref().unwrap_or("eth0").into());
    }

    definitions.move_into(&mut vrrp, &mut parser.notices);
    vrrp.check().map_err(|error| locate(path, error))?;

    let sync = global.sync.map(|sync| sync.settings(&vrrp)).transpose()?;
    let timeouts = global.timeouts;
    let notices = parser.notices.lines;
    let common = DesiredConfig { namespace, notices, ..DesiredConfig::default() };

    Ok(match only {
        None => DesiredConfig { services: services.all, vrrp, sync, timeouts, ..common },
        Some(KeepalivedPart::Vrrp) => DesiredConfig { vrrp, ..common },
        Some(KeepalivedPart::VirtualServers) => {
            DesiredConfig { services: services.all, sync, timeouts, ..common }
        }
    })
}

/// Adds a location to a VRRP error: the instance or group that caused it, or else the whole file.
fn locate(path: &str, error: VrrpConfigError) -> Error {
    let file = SourceLocation::whole_file(path);
    match error {
        VrrpConfigError::Block { location, block } => Error { location, ..file.error(block) },
        error => file.error(error),
    }
}

impl KeepalivedFile {
    fn namespace(&mut self, args: &mut KeywordArgs<'_>) -> Result {
        let name = args.text()?;
        if name.is_empty() || name.contains('/') {
            return Err(args.error("expected a name that `ip netns` lists"));
        }

        self.namespace = Some(name);
        Ok(())
    }

    fn instance(&mut self, args: &mut KeywordArgs<'_>) -> Result {
        if self.vrrp.instances.len() >= INSTANCES_MAX {
            return Err(args.error(format!("too many instances (the limit is {INSTANCES_MAX})")));
        }
        instance::read(args, &mut self.global, &self.definitions)
            .map(|instance| self.vrrp.instances.push(instance))
    }

    fn group(&mut self, args: &mut KeywordArgs<'_>) -> Result {
        if self.vrrp.groups.len() >= INSTANCES_MAX {
            return Err(args.error(format!("too many sync groups (the limit is {INSTANCES_MAX})")));
        }
        instance::read_group(args, &self.vrrp, &self.definitions).map(|group| self.vrrp.groups.push(group))
    }

    fn service(&mut self, args: &mut KeywordArgs<'_>) -> Result {
        let context = VirtualServerContext {
            global: &self.global,
            groups: &self.groups,
            definitions: &self.definitions,
        };
        virtual_server::read(args, &context, &mut self.services)
    }
}
