//! What a read gives that needs no request: see [`crate::Channel::read_now`].

use std::any::Any;
use std::fmt;

use crate::Buf;

/// All bytes that were asked for.
#[derive(Debug)]
pub enum Found {
    /// A copy.
    Bytes(Buf),
    /// They are zeroes.
    Zeroes,
    /// No copy.
    Lent(Loan),
}

/// The device's own pages, which nobody here can look at: the ring of the channel's thread can send them, once. Until the other end has
/// them, it gets whatever is written to them.
pub struct Loan(Box<dyn Any>);

impl Loan {
    /// What `holder` has.
    pub fn new(holder: impl Any) -> Loan {
        Loan(Box::new(holder))
    }

    /// Who has the pages, where that is a `T`.
    pub fn holder<T: Any>(&self) -> Option<&T> {
        self.0.downcast_ref()
    }
}

impl fmt::Debug for Loan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Loan")
    }
}
