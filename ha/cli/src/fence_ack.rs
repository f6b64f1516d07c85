//! `fence_ack_manual`: lets an administrator confirm that a node is powered off.

use ha_cluster::node::api::NodeRequest;
use ha_engine::cluster::operations::AcknowledgeFence;
use tool::Terminal;

use crate::daemon_client::{is_not_in_cluster, perform};

const USAGE: &str = "usage:
 	fence_ack_manual <nodename>
 	fence_ack_manual -n <nodename>

The -n flag exists to preserve compatibility with previous
releases of fence_ack_manual, and is no longer required.
";

/// The text that `--help` prints after the stock tool's usage.
const DESCRIPTION: &str = "
Confirms that a failed node is powered off, so that the cluster can recover.
Run the command on a surviving node that has quorum. When it asks for
confirmation, type \"absolutely\".

To bring the node back, power it on and start plinthd. If it has replicated
disks and plinth-drbd is not enabled, also run `drbdadm up all` there.
";

/// Runs the command and returns its exit code.
pub fn run(args: &[String], t: &mut Terminal<'_>) -> i32 {
    let operands: Vec<&str> = args.iter().skip(1).map(String::as_str).collect();
    let node = match operands.as_slice() {
        ["--help", ..] => {
            t.print(USAGE);
            t.print(DESCRIPTION);
            return 0;
        }
        ["-h", ..] | [] | ["-n"] => None,
        ["-n", node, ..] | [node, ..] => Some((*node).to_owned()),
    };

    let Some(node) = node else {
        t.print(USAGE);
        return 1;
    };

    let answer = t.prompt(&format!(
        "About to override fencing for {node}.\nImproper use of this command can cause severe file system damage.\n\n\
         Continue [NO/absolutely]? "
    ));
    if answer.as_deref() != Some("absolutely") {
        t.print("Aborted.\n");
        return 1;
    }

    match perform::<AcknowledgeFence>(&t.root, &NodeRequest { node }) {
        Ok(()) => {
            t.print("Done\n");
            0
        }
        Err(e) => {
            let reason =
                if is_not_in_cluster(&e) { "this node is not in a cluster".into() } else { e.to_string() };
            t.finish("fence_ack_manual", Err(reason.into()))
        }
    }
}
