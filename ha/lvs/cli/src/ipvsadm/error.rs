//! Errors in a command line. Their texts are those of the stock ipvsadm.

/// Why a command line is not executed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CommandLineError {
    /// The line does not start with a command. Exits with status 255.
    NoCommand,
    /// The line is invalid. Exits with status 2.
    InvalidUsage(String),
    /// The line has an unknown option or requests an unsupported feature. Exits with status 255. During a restore, processing
    /// continues with the next line instead.
    Refused(String),
}

impl From<String> for CommandLineError {
    fn from(text: String) -> CommandLineError {
        CommandLineError::InvalidUsage(text)
    }
}

impl From<&str> for CommandLineError {
    fn from(text: &str) -> CommandLineError {
        CommandLineError::InvalidUsage(text.to_owned())
    }
}
