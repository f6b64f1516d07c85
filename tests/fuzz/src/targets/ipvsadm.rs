//! Fuzzes `ipvsadm` command lines. A service or server that a line creates must be saved as a line that recreates it.

use lvs_ctl::ipvsadm::{Names, Order, read, rules};
use lvs_model::api::Change;
use lvs_model::{Scheduler, Service};

use crate::Target;

/// The input is one command per line.
pub const TARGET: Target =
    Target { name: "ipvsadm", about: "command lines of ipvsadm", input_bytes_max: 512, run };

fn run(bytes: &[u8]) {
    let names = Names::none();
    let order = |line: &str| read(&line.split(' ').collect::<Vec<_>>(), &names);
    for line in String::from_utf8_lossy(bytes).lines() {
        let Ok(Order::Change(change)) = order(line) else { continue };
        let saved = match &change {
            Change::AddService(service) => rules(service, &[], &names),
            Change::AddServer(key, server) => rules(&Service::new(*key, Scheduler::Rr), &[*server], &names),
            _ => continue,
        };
        assert_eq!(saved.lines().last().map(order), Some(Ok(Order::Change(change))), "{line}\n{saved}");
    }
}
