//! The result of a fast-path read, which needs no request. See [`crate::Channel::read_now`].

use std::any::Any;
use std::fmt;

use crate::Buf;

/// The complete data of a fast-path read.
#[derive(Debug)]
pub enum FastRead {
    /// A copy of the data.
    Bytes(Buf),
    /// The data is all zeroes.
    Zeroes,
    /// The device's own pages, for a zero-copy send.
    ZeroCopy(PageLoan),
}

/// An opaque reference to the device's own pages. The ring of the channel's thread can send the pages once. Until the peer has
/// received the data, a write to these pages changes what is sent.
pub struct PageLoan(Box<dyn Any>);

impl PageLoan {
    /// Wraps `holder`, which owns the pages.
    pub fn new(holder: impl Any) -> PageLoan {
        PageLoan(Box::new(holder))
    }

    /// Returns the owner of the pages, if it is a `T`.
    pub fn holder<T: Any>(&self) -> Option<&T> {
        self.0.downcast_ref()
    }
}

impl fmt::Debug for PageLoan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PageLoan")
    }
}
