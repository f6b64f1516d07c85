//! Reads a file as text, and rejects the characters that editors insert unnoticed.

use crate::conf::diagnostics::{Result, SourceLocation};
use crate::conf::host_access::{FILE_BYTES_MAX, FileError, HostAccess};

/// The maximum length of a line, without its comment and after variable substitution.
pub(crate) const LINE_BYTES_MAX: usize = 8192;

/// Reads a file and normalises its line endings to `\n`. Invalid UTF-8 becomes U+FFFD instead of an error, because comments may be in
/// any encoding.
pub(crate) fn read(path: &str, files: &mut dyn HostAccess) -> std::result::Result<Option<String>, FileError> {
    let Some(bytes) = files.read(path)? else { return Ok(None) };
    if bytes.len() > FILE_BYTES_MAX {
        return Err(FileError::TooLarge);
    }

    // DOS ended files with ^Z, and converting a file twice doubles each CR.
    let mut decoded = base::text::decode(&bytes);
    decoded.text = decoded.text.trim_end_matches('\x1a').replace("\r\r\n", "\n");
    Ok(Some(decoded.with_lf_line_ends().text))
}

/// Rejects a line that is too long, or that has invalid UTF-8, a typographic quote or an invisible character. `line` must not include
/// its comment.
pub(crate) fn check(line: &str, location: &SourceLocation) -> Result {
    if line.len() > LINE_BYTES_MAX {
        return Err(location.error(format!("line is longer than {LINE_BYTES_MAX} bytes")));
    }

    let mut is_quoted = false;
    for (at, c) in line.char_indices() {
        is_quoted ^= c == '"';
        let reason = match c {
            '\u{fffd}' => "invalid UTF-8; save the file as UTF-8".into(),
            '\0' => "NUL byte, as in UTF-16 without a byte order mark; save the file as UTF-8".into(),
            '“' | '”' | '„' | '‘' | '’' if !is_quoted => {
                format!("typographic quote {c}; use \" instead")
            }
            '\t' | '\x0c' => continue,
            c if base::text::is_nonprinting(c) || c == '\u{200b}' => {
                format!("invisible character U+{:04X}; delete it", u32::from(c))
            }
            _ => continue,
        };

        return Err(location.after(&line[..at]).error(reason));
    }

    Ok(())
}
