//! The errors of editing a draft.

use crate::diagnostics::quote_value;

/// Why a draft cannot be edited or serialized.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DraftError {
    /// An attribute's name is not valid in XML.
    #[error("invalid name {}: expected a letter or _, followed by letters, digits, _, - and dots", quote_value(.0))]
    InvalidName(String),
    /// An attribute's value has characters that XML does not allow.
    #[error("{} contains characters that XML does not allow", quote_value(.0))]
    InvalidValue(String),
    /// No resource has this ID.
    #[error("Resource '{0}' does not exist")]
    UnknownResource(String),
    /// The resource that a position refers to is not a member of the group.
    #[error("'{id}' is not in the group '{group}'")]
    NotInGroup {
        /// The resource's ID.
        id: String,
        /// The group's ID.
        group: String,
    },
    /// Both sides of a merge changed this element or attribute, in different ways.
    #[error("{0} has a conflicting change in the cluster")]
    Conflict(String),
}
