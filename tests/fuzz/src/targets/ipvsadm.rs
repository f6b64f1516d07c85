//! Fuzzes `ipvsadm` command lines. If a line adds a service or server, saving that service or server must produce an equivalent line.

use lvs_cli::ipvsadm::{IpvsadmAction, NameResolver, read, rules};
use lvs_core::model::api::TableChange;
use lvs_core::model::{Scheduler, Service};

use crate::FuzzTarget;

/// The input is one command per line.
pub const TARGET: FuzzTarget =
    FuzzTarget { name: "ipvsadm", description: "ipvsadm command lines", input_bytes_max: 512, run };

fn run(bytes: &[u8]) {
    let names = NameResolver::numeric();
    let parse_line = |line: &str| read(&line.split(' ').collect::<Vec<_>>(), &names);

    for line in String::from_utf8_lossy(bytes).lines() {
        let Ok(IpvsadmAction::Change(change)) = parse_line(line) else { continue };
        let saved = match &change {
            TableChange::AddService(service) => rules(service, &[], &names),
            TableChange::AddServer(key, server) => {
                rules(&Service::new(*key, Scheduler::Rr), &[*server], &names)
            }
            _ => continue,
        };

        assert_eq!(
            saved.lines().last().map(parse_line),
            Some(Ok(IpvsadmAction::Change(change))),
            "{line}\n{saved}"
        );
    }
}
