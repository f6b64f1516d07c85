//! The names of the trap's nftables table, sets and checkpoints, for the code that writes them and the code that reads them.

/// The table's name in each of the families ip, ip6 and netdev.
pub const TABLE_NAME: &str = "plinth_lvs";
/// How long a checkpoint remembers a service.
pub const CHECKPOINT_EXPIRY_S: u32 = 60;
/// The nftables sets that select services. For each of these sets, every checkpoint has its own set with the same key type.
pub const SELECTOR_SETS: [&str; 3] = ["services", "services_all_ports", "marks"];

/// The points in the host's network stack that a connection's first packet passes, in order.
#[derive(Clone, Copy)]
pub enum Checkpoint {
    /// The start of `prerouting`.
    Arrived,
    /// The end of `prerouting`.
    Prerouted,
    /// The start of `input`.
    Routed,
    /// The end of `input`.
    Admitted,
    /// The packet came back through `lo` instead of going to the daemon or a real server.
    Returned,
}

impl Checkpoint {
    pub const ALL: [Checkpoint; 5] =
        [Self::Arrived, Self::Prerouted, Self::Routed, Self::Admitted, Self::Returned];

    /// The name of the checkpoint's chain, which is also the prefix of its set names.
    pub fn name(self) -> &'static str {
        match self {
            Self::Arrived => "seen_arrived",
            Self::Prerouted => "seen_prerouted",
            Self::Routed => "seen_routed",
            Self::Admitted => "seen_admitted",
            Self::Returned => "seen_returned",
        }
    }
}
