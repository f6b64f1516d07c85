//! The names and secrets of NVMe over TCP, which pools, their target and their hosts share.

mod secret;

pub use secret::{Hash, Key, SecretError};

/// The TCP port of I/O controllers.
pub const PORT: u16 = 4420;
/// The TCP port at which hosts look for a discovery controller.
pub const DISCOVERY_PORT: u16 = 8009;
/// The name of every discovery subsystem.
pub const DISCOVERY_NQN: &str = "nqn.2014-08.org.nvmexpress.discovery";
/// The maximum length of an NVMe qualified name (NQN).
pub const NQN_BYTES_MAX: usize = 223;

/// Whether a name is an NQN, and not an iSCSI name.
pub fn is_nqn(name: &str) -> bool {
    name.get(..4).is_some_and(|prefix| prefix.eq_ignore_ascii_case("nqn."))
}

/// The name of the subsystem that serves the volumes of an iSCSI target. Hosts store it, so it must never change.
pub fn subsystem_of(target: &str) -> String {
    let target = target.to_ascii_lowercase();
    let rest =
        target.strip_prefix("iqn.").map_or_else(|| format!("2026-01.dev.plinth:{target}"), str::to_owned);

    format!("nqn.{rest:.0$}", NQN_BYTES_MAX - 4)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subsystem_is_named_after_its_target() {
        assert_eq!(subsystem_of("IQN.2001-04.com.example:tank"), "nqn.2001-04.com.example:tank");
        assert_eq!(subsystem_of("eui.02004567a425678d"), "nqn.2026-01.dev.plinth:eui.02004567a425678d");
        assert_eq!(subsystem_of(&format!("naa.{}", "1".repeat(219))).len(), NQN_BYTES_MAX);
    }
}
