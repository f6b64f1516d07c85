//! Applies the role in packaging/ansible to the empty hosts of a demo. The checks are in tests/ansible/run.

use interop::apt;
use interop::target::our_binary;
use testkit::command::TestCommand;
use testkit::suite::{logs, repository};

use crate::{CaseRegistry, LONG_TIMEOUT};

/// Registers the case.
pub fn register(registry: &mut CaseRegistry<'_, '_>) {
    let case = registry.add("e2e::ansible::role_builds_san_and_is_idempotent", |_| {
        apt::require(&[("ansible-core", "ansible-playbook"), ("curl", "curl"), ("nftables", "nft")])?;
        let script = TestCommand::new(repository().join("tests/ansible/run")).limit(LONG_TIMEOUT);
        script.env("PLINTH_BINARY", our_binary()?).env("PLINTH_ANSIBLE_LOGS", logs()?).success().map(drop)
    });
    case.timeout(LONG_TIMEOUT);
}
