//! Applies the role in packaging/ansible to the empty hosts of a demo. The checks are in tests/ansible/run.

use interop::packages;
use interop::target::our_binary;
use testkit::command::Run;
use testkit::suite::{logs, repository};

use crate::{LONG_TIMEOUT, Registry};

/// Registers the case.
pub fn register(registry: &mut Registry<'_, '_>) {
    let case = registry.add("e2e::ansible::role_builds_san_and_is_idempotent", |_| {
        packages::require(&[("ansible-core", "ansible-playbook"), ("curl", "curl"), ("nftables", "nft")])?;
        let script = Run::new(repository().join("tests/ansible/run")).limit(LONG_TIMEOUT);
        script.env("PLINTH_BINARY", our_binary()?).env("PLINTH_ANSIBLE_LOGS", logs()?).success().map(drop)
    });
    case.timeout(LONG_TIMEOUT);
}
