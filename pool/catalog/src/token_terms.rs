//! Who a token depends on, and where its prefix ends.

use serde::{Deserialize, Serialize};

use crate::Role;

/// What can follow a prefix. `@` starts the name of a snapshot.
const SEPARATORS: [char; 4] = ['.', '_', '-', '@'];

/// Who has created a token. The token ends with its creator.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Creator {
    /// The token with this digest.
    Token([u8; 32]),
    /// The web UI's user with this account ID.
    User(String),
}

/// The limits of a token that release 0.4 did not have. The default describes that release's tokens.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TokenTerms {
    /// `None` for root.
    pub creator: Option<Creator>,
    /// In a name, the prefix must be followed by a separator, or by nothing.
    pub needs_separator: bool,
    /// It releases a host's stale LUNs only together with that host's CHAP secret, because all nodes share it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub needs_host_secret: bool,
}

impl TokenTerms {
    /// The terms of a new token.
    pub fn new(creator: Option<Creator>, role: Role, prefix: Option<&str>) -> TokenTerms {
        TokenTerms {
            creator,
            needs_separator: prefix.is_some_and(|prefix| !prefix.ends_with(SEPARATORS)),
            needs_host_secret: role == Role::Node,
        }
    }

    pub(crate) fn covers(&self, prefix: &str, name: &str) -> bool {
        name.strip_prefix(prefix)
            .is_some_and(|rest| !self.needs_separator || rest.is_empty() || rest.starts_with(SEPARATORS))
    }
}
