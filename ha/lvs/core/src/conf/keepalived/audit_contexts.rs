//! Valid files that contain each kind of block, for the keyword audit.

use super::keywords::KeywordTable;
use super::{TOP_LEVEL, checker, global, instance, tracked, virtual_server};
use crate::conf::audit_context::AuditContext;

/// Definitions that the blocks can refer to.
const DEFINITIONS: &str = "vrrp_script other {;script /bin/false;};vrrp_track_file other {;file /other;};\
    vrrp_track_process other {;process x;};local_address_group other {;10.0.0.9;};";
/// Blocks whose meaning depends on the global defaults and on the definitions named `used`.
const DEPENDENT_BLOCKS: &str = "static_ipaddress {;10.0.0.8;};virtual_server_group web {;10.0.9.1 443;};\
    vrrp_instance other {;interface eth1;virtual_router_id 8;use_vmac;preempt_delay 1;notify /bin/false;\
    virtual_ipaddress {;10.0.1.80;};track_script {;used;};track_file {;used;};track_process {;used;};};\
    vrrp_instance six {;interface eth1;virtual_router_id 6;virtual_ipaddress {;fe80::80;};};\
    virtual_server group web {;protocol TCP;real_server 10.0.9.2 443 {;SSL_GET {;url {;path /;};};};};";
const SCRIPT: &str = "vrrp_script used {;script /bin/false;";
const FILE: &str = "track_file used {;file /used;";
const PROCESS: &str = "vrrp_track_process used {;process x y;";
const INSTANCE: &str =
    "vrrp_instance V {;interface eth0;virtual_router_id 9;virtual_ipaddress {;10.0.0.80;};";
const PASSWORD: &str = "authentication {;auth_type PASS;auth_pass x;";
const SERVICE: &str = "virtual_server 10.0.0.80 80 {;protocol TCP;sorry_server 10.0.0.3 80;quorum 3;";
const SERVER: &str = "real_server 10.0.0.1 80 {;";
const HEAVY_SERVER: &str = "real_server 10.0.0.2 80 {;weight 9;};";
const GET: &str = "HTTP_GET {;url {;path /;};};";

/// Builds one context for each entry of `blocks`, which holds the parts of an unclosed block. The context tries the keywords of
/// `table` at the end of that block.
fn contexts_in_blocks<T>(table: &KeywordTable<T>, blocks: &[&[&str]]) -> Vec<AuditContext> {
    let context = |parts: &&[&str]| {
        let unclosed = parts.concat();
        let closing = "};".repeat(unclosed.matches('{').count() - unclosed.matches('}').count());
        let others = [SCRIPT, FILE, PROCESS].into_iter().filter(|block| !unclosed.starts_with(&block[..15]));
        let mut others: String = others.flat_map(|block| [block, "};"]).chain([DEPENDENT_BLOCKS]).collect();

        // The keywords of instances and services have a visible effect without the other blocks. Omit those blocks, because a short
        // file is parsed faster.
        if unclosed.starts_with(INSTANCE) || unclosed.starts_with("virtual_server") {
            others = format!("{FILE}}};");
        }

        AuditContext {
            path: "/a.conf",
            text: format!("{DEFINITIONS}{others};{unclosed}@@;{closing}"),
            keywords: table.keywords().collect(),
        }
    };
    blocks.iter().map(context).collect()
}

/// Returns, for each keyword table, the files in which to try its keywords.
pub(crate) fn contexts() -> Vec<Vec<AuditContext>> {
    let by_mark = "virtual_server fwmark 1 {;lvs_method TUN;";
    let mut all = vec![
        contexts_in_blocks(&global::TABLE, &[&["global_defs {;"]]),
        contexts_in_blocks(&global::SSL, &[&["SSL {;"], &["SSL {;certificate /certificate;"]]),
        contexts_in_blocks(&tracked::SCRIPT, &[&[SCRIPT]]),
        contexts_in_blocks(&tracked::FILE, &[&[FILE]]),
        contexts_in_blocks(&tracked::PROCESS, &[&[PROCESS], &["vrrp_track_process used {;process x;"]]),
        contexts_in_blocks(
            &instance::TABLE,
            &[&[INSTANCE, PASSWORD, "};"], &[INSTANCE, "nopreempt;use_vmac;"]],
        ),
        contexts_in_blocks(&instance::AUTHENTICATION, &[&[INSTANCE, PASSWORD]]),
        contexts_in_blocks(&instance::GROUP, &[&["vrrp_sync_group G {;group {;six;};"]]),
        contexts_in_blocks(
            &virtual_server::TABLE,
            &[&[SERVICE, HEAVY_SERVER, SERVER, GET, "};"], &[by_mark, SERVER, "};"]],
        ),
        contexts_in_blocks(&virtual_server::REAL_SERVER, &[&[SERVICE, SERVER, "uthreshold 99;", GET]]),
        contexts_in_blocks(&checker::URL, &[&[SERVICE, SERVER, "SSL_GET {;url {;path /;regex a;"]]),
    ];

    for (table, _) in &checker::CHECKER_KINDS {
        let required = match table.name {
            "HTTP_GET" | "SSL_GET" => "virtualhost www;url {;path /;};",
            "UDP_CHECK" => "require_reply 00;",
            "MISC_CHECK" => "misc_path /bin/false;",
            "FILE_CHECK" => "track_file used;",
            _ => "",
        };
        all.push(contexts_in_blocks(table, &[&[SERVICE, SERVER, table.name, " {;", required]]));
    }

    // Skip the top-level keywords that the contexts above already use to open their blocks.
    let mut top = contexts_in_blocks(&TOP_LEVEL, &[&[]]);
    top[0]
        .keywords
        .retain(|word| !all.iter().flatten().any(|context| context.text.contains(&format!(";{word} "))));
    all.push(top);
    all
}
