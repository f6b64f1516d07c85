//! The result of a step on the metadata. A step never blocks: it says what it has to wait for.

use block::IoErrorKind;

use crate::thin::layout::BlockKind;

/// Why a step has to wait or has failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum WaitReason {
    /// These blocks must be read first.
    Missing(Vec<(u64, BlockKind)>),
    /// Another thread is working, or there is no space. The caller must wait for a wakeup.
    Wakeup,
    /// A commit is needed first, to free space.
    Commit,
    /// The step has failed.
    Failed(IoErrorKind),
}

pub(crate) type StepResult<T> = Result<T, WaitReason>;
