//! Lines of `key = value`.

/// The maximum line length that open-iscsi reads.
pub const LINE_BYTES_MAX: usize = 2046;
/// The maximum key length that open-iscsi stores.
pub const KEY_BYTES_MAX: usize = 127;
/// The maximum value length that open-iscsi stores.
pub const VALUE_BYTES_MAX: usize = 255;

/// An error in a line. The caller prefixes it with the file's name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {message}")]
pub struct LineError {
    /// The line number, starting at 1.
    pub line: usize,
    /// What is wrong, and how to correct it.
    pub message: String,
}

/// A line with a key and a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyValueLine<'a> {
    /// The line number, starting at 1.
    pub number: usize,
    /// The key.
    pub key: &'a str,
    /// The trimmed value, which is never empty.
    pub value: &'a str,
}

impl KeyValueLine<'_> {
    /// Creates an error for this line.
    pub fn error(&self, message: impl Into<String>) -> LineError {
        LineError { line: self.number, message: message.into() }
    }
}

/// Returns the lines of `text` that set a value, skipping empty lines and comments. A comment that starts with
/// `extension_prefix` is parsed like a normal line.
pub fn lines<'a>(
    text: &'a str,
    extension_prefix: &'a str,
) -> impl Iterator<Item = Result<KeyValueLine<'a>, LineError>> {
    text.lines().enumerate().filter_map(move |(index, line)| {
        let number = index + 1;
        let line = line.trim();
        let content = match line.strip_prefix('#') {
            Some(comment)
                if extension_prefix.is_empty() || !comment.trim_start().starts_with(extension_prefix) =>
            {
                return None;
            }
            Some(comment) => comment.trim_start(),
            None if line.is_empty() => return None,
            None => line,
        };

        match split(content) {
            // A template writes an empty value for a setting that was not specified. Skip it, so that the default applies.
            Ok((_, "")) => None,
            Ok((key, value)) => Some(Ok(KeyValueLine { number, key, value })),
            Err(reason) => {
                // Whatever follows the word "password" is a secret, so it must not appear in the message.
                let public = content.split_inclusive("password").next().unwrap_or(content);
                let excerpt: String = public.chars().take(40).collect();
                Some(Err(LineError {
                    line: number,
                    message: format!("{excerpt:?} {reason}; expected `key = value`"),
                }))
            }
        }
    })
}

/// Why a line is not `key = value`. In an error message, this text follows the quoted line.
#[derive(Debug, thiserror::Error)]
enum MalformedLine {
    #[error("is too long")]
    TooLong,
    #[error("has no `=`")]
    NoEqualsSign,
    #[error("has an empty key or whitespace in its key")]
    InvalidKey,
    #[error("has a key longer than 127 bytes or a value longer than 255 bytes")]
    FieldTooLong,
}

fn split(line: &str) -> Result<(&str, &str), MalformedLine> {
    if line.len() > LINE_BYTES_MAX {
        return Err(MalformedLine::TooLong);
    }

    let (key, value) = line.split_once('=').ok_or(MalformedLine::NoEqualsSign)?;
    let key = key.trim_end();
    let value = value.trim_start();

    if key.is_empty() || key.contains(char::is_whitespace) {
        return Err(MalformedLine::InvalidKey);
    }
    if key.len() > KEY_BYTES_MAX || value.len() > VALUE_BYTES_MAX {
        return Err(MalformedLine::FieldTooLong);
    }

    Ok((key, value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_parsed_and_malformed_ones_are_reported() {
        let text = "# a comment\n\n a.b = c d = e \nx=1\n# own.key = 2\nbad\n= 3\nk =\nk k = 4\n";
        let read: Vec<_> = lines(text, "own.").collect();
        let good: Vec<_> = read.iter().flatten().map(|l| (l.number, l.key, l.value)).collect();
        assert_eq!(good, [(3, "a.b", "c d = e"), (4, "x", "1"), (5, "own.key", "2")]);

        let bad: Vec<_> = read.iter().filter_map(|l| l.as_ref().err()).map(|e| e.line).collect();
        assert_eq!(bad, [6, 7, 9], "a key without a value is skipped");

        let crlf: Vec<_> = lines("k = v\r\nl=w\r\n", "").flatten().map(|l| (l.key, l.value)).collect();
        assert_eq!(crlf, [("k", "v"), ("l", "w")]);
        assert_eq!(
            lines("bad", "").next().unwrap().unwrap_err().to_string(),
            "line 1: \"bad\" has no `=`; expected `key = value`"
        );
    }
}
