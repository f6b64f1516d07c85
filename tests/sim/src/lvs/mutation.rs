//! Deliberate bugs in a director's glue code, which test whether the simulator detects them.

/// One deliberate bug in the glue code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Mutation {
    /// A master ignores adverts.
    MasterIgnoresAdverts,
    /// The address is announced only when it is taken over.
    NoAnnounceAfterHeal,
    /// Weight 0 is treated as 1.
    WeightAtLeastOne,
    /// Sync messages from other directors are dropped.
    DropSync,
    /// The address is taken over without waiting for connection sync.
    TakeOverEarly,
}

impl Mutation {
    /// All mutations.
    pub const ALL: [Mutation; 5] = [
        Mutation::MasterIgnoresAdverts,
        Mutation::NoAnnounceAfterHeal,
        Mutation::WeightAtLeastOne,
        Mutation::DropSync,
        Mutation::TakeOverEarly,
    ];
}
