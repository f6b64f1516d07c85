//! What each parser gives to the keyword audit.

/// A valid file with one placeholder line, `@@`, and the keywords that may replace the placeholder.
pub(crate) struct AuditContext {
    pub path: &'static str,
    pub text: String,
    pub keywords: Vec<&'static str>,
}
