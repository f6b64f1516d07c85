//! What `tgtadm --help` prints: tgt's lines, then the options that Plinth adds.

use target_config::lun_params::{LUN_PARAMETERS, LunParameter, ParameterKind, ParameterOrigin};

use crate::version_text;

/// (synopsis, explanation) in tgt's order.
const USAGES: &[(&str, &[&str])] = &[
    (
        "--lld <driver> --mode target --op new --tid <id> --targetname <name>",
        &["add a new target with <id> and <name>. <id> must not be zero."],
    ),
    (
        "--lld <driver> --mode target --op delete [--force] --tid <id>",
        &[
            "delete the specific target with <id>.",
            "With force option, the specific target is deleted",
            "even if there is an activity.",
        ],
    ),
    ("--lld <driver> --mode target --op show", &["show all the targets."]),
    ("--lld <driver> --mode target --op show --tid <id>", &["show the specific target's parameters."]),
    (
        "--lld <driver> --mode target --op update --tid <id> --name <param> --value <value>",
        &["change the target parameters of the target with <id>."],
    ),
    ("--lld <driver> --mode target --op bind --tid <id> --initiator-address <address>", &[]),
    (
        "--lld <driver> --mode target --op bind --tid <id> --initiator-name <name>",
        &["enable the target to accept the specific initiators."],
    ),
    ("--lld <driver> --mode target --op unbind --tid <id> --initiator-address <address>", &[]),
    (
        "--lld <driver> --mode target --op unbind --tid <id> --initiator-name <name>",
        &["disable the specific permitted initiators."],
    ),
    (
        "--lld <driver> --mode logicalunit --op new --tid <id> --lun <lun>
  --backing-store <path> --bstype <type> --bsopts <bs options> --bsoflags <options>",
        &[
            "add a new logical unit with <lun> to the specific",
            "target with <id>. The logical unit is offered",
            "to the initiators. <path> must be block device files",
            "(including LVM and RAID devices) or regular files.",
            "bstype option is optional.",
            "bsopts are specific to the bstype.",
            "bsoflags supported options are sync and direct",
            "(sync:direct for both).",
        ],
    ),
    (
        "--lld <driver> --mode logicalunit --op delete --tid <id> --lun <lun>",
        &["delete the specific logical unit with <lun> that", "the target with <id> has."],
    ),
    (
        "--lld <driver> --mode account --op new --user <name> --password <pass>",
        &["add a new account with <name> and <pass>."],
    ),
    (
        "--lld <driver> --mode account --op delete --user <name>",
        &["delete the specific account having <name>."],
    ),
    (
        "--lld <driver> --mode account --op bind --tid <id> --user <name> [--outgoing]",
        &[
            "add the specific account having <name> to",
            "the specific target with <id>.",
            "<user> could be <IncomingUser> or <OutgoingUser>.",
            "If you use --outgoing option, the account will",
            "be added as an outgoing account.",
        ],
    ),
    (
        "--lld <driver> --mode account --op unbind --tid <id> --user <name> [--outgoing]",
        &[
            "delete the specific account having <name> from specific",
            "target. The --outgoing option must be added if you",
            "delete an outgoing account.",
        ],
    ),
    (
        "--lld <driver> --mode lld --op start",
        &["Start the specified lld without restarting the tgtd process."],
    ),
    ("--control-port <port> use control port <port>", &[]),
    ("--help", &["display this help and exit"]),
];

/// The help for the extensions, which a stock tgtd refuses.
fn extensions_help(parameters: &[LunParameter]) -> String {
    let mut synopses = Vec::new();
    let mut descriptions = Vec::new();

    for parameter in parameters {
        if let ParameterOrigin::Plinth { help, .. } = parameter.origin {
            let value = match parameter.kind {
                ParameterKind::Flag => "<on|off>",
                ParameterKind::Number(_) | ParameterKind::Rate | ParameterKind::Bytes => "<n>",
                ParameterKind::Text(_) | ParameterKind::Name(_) => "<text>",
            };

            synopses.push(format!("{}={value}", parameter.name));
            descriptions.push(help);
        }
    }

    descriptions.dedup();
    let synopses = synopses.join(",");
    let descriptions = descriptions.join(", ");
    format!(
        "
Plinth extensions (not supported by a stock tgtd):
--json with --op show or stat
\tprint JSON.
--extended with --op stat
\tprint rates and latencies per LUN and initiator.
--mode logicalunit --op update --params {synopses},write-cache=<on|off>
\t{descriptions}, enable or disable its write cache.
--root <dir>
\tconnect to the daemon whose files are under <dir>.
"
    )
}

pub(super) fn text() -> String {
    let mut out = format!(
        "Linux SCSI Target administration utility, version {}\n\nUsage: tgtadm [OPTION]\n",
        version_text()
    );

    for (synopsis, explanation) in USAGES {
        out.push_str(synopsis);
        out.push('\n');

        for line in *explanation {
            out.push('\t');
            out.push_str(line);
            out.push('\n');
        }
    }

    out + "\nReport bugs to <stgt@vger.kernel.org>.\n" + &extensions_help(LUN_PARAMETERS)
}

#[cfg(test)]
mod tests {
    use target_config::fake_backend::table_with_one_more;

    use super::*;

    #[test]
    fn help_lists_plinth_specific_parameters() {
        let limits = "--params naa=<text>,initiators=<text>,iops_limit=<n>,bps_limit=<n>,write-cache=<on|off>
\tset the LUN's NAA ID (hexadecimal), select its initiators (NAME[/LUN][/ro] ...), limit its I/O rate (0: no limit), enable or disable its write cache.
--root";
        assert!(text().contains(limits));

        let with_one_more = "--params naa=<text>,initiators=<text>,iops_limit=<n>,bps_limit=<n>,one_more=<n>,write-cache=<on|off>
\tset the LUN's NAA ID (hexadecimal), select its initiators (NAME[/LUN][/ro] ...), limit its I/O rate (0: no limit), add one, enable or disable its write cache.
--root";
        assert!(extensions_help(&table_with_one_more()).contains(with_one_more));
    }
}
