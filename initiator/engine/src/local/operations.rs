//! The operations of [`initiator_api::operations`], and the login, which involves this host's records and attachments.

use attach::Attachment;
use initiator_api::Sid;
pub use initiator_api::operations::*;
use runtime::control;
use serde::{Deserialize, Serialize};

use crate::local::startup::LoginParams;

control::operations! {
    /// Creates a session, and attaches its disks.
    Login = "iscsi.login": LoginParams => LoginReply;
    /// Creates a session on the kernel data path, and scans it.
    KernelLogin = "iscsi.kernel_login": LoginParams => LoginReply;
}

/// The reply to [`Login`].
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LoginReply {
    /// The session ID.
    pub sid: Sid,
    /// The block devices of the session's disks. No command uses this field, so it is not deserialized, and its format cannot make a
    /// login fail.
    #[serde(skip_deserializing)]
    pub attached: Vec<Attachment>,
    /// Problems that did not prevent the session, such as a disk that could not be attached.
    pub problems: Vec<String>,
}
