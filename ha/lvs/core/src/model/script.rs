//! The programs that checks and notifications run.

/// A program and its arguments, such as a notify script.
#[derive(
    Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize,
)]
pub struct Script {
    /// The program and its arguments.
    #[serde(rename = "words")]
    pub args: Vec<String>,
    /// The user to run as. Defaults to the daemon's user.
    pub user: Option<String>,
    /// The group to run as. Defaults to the user's group.
    pub group: Option<String>,
    /// Refuse to run the script as root if other users could change it.
    #[serde(rename = "is_guarded")]
    pub requires_secure_path: bool,
}
