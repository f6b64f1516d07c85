//! Deliberate bugs in a director's glue code, which test whether the simulator detects them.

/// One deliberate bug in the glue code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Mutation {
    /// A master ignores adverts.
    DeafMaster,
    /// The address is announced only when it is taken over.
    SilentHeal,
    /// Weight 0 is treated as 1.
    WeightAtLeastOne,
    /// Sync messages from other directors are dropped.
    DropSync,
    /// The address is taken over without waiting for connection sync.
    TakeEarly,
}

impl Mutation {
    /// All mutations.
    pub const ALL: [Mutation; 5] = [
        Mutation::DeafMaster,
        Mutation::SilentHeal,
        Mutation::WeightAtLeastOne,
        Mutation::DropSync,
        Mutation::TakeEarly,
    ];
}
