//! A command's output and its errors. A reader that closes the pipe (`| head -1`) is not an error: it stops the printing, but not
//! the work. Any other write error, such as a full disk, is reported at the end and fails the command.

use std::fmt;
use std::io::{self, Write};
use std::sync::Mutex;

use crate::typed_secrets;

/// The first error of standard output.
static STDOUT_ERROR: Mutex<Option<io::Error>> = Mutex::new(None);

/// Standard output, which records its first error.
#[derive(Debug, Default)]
pub struct CheckedStdout;

impl Write for CheckedStdout {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        record_print_error(io::stdout().write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        record_print_error(io::stdout().flush())
    }
}

/// Records the error, if any, of a write to standard output. Call it for output that bypasses [`CheckedStdout`].
pub fn record_print_error<T>(printed: io::Result<T>) -> io::Result<T> {
    printed.inspect_err(|e| {
        let kind = e.kind();
        let code = e.raw_os_error();

        if kind != io::ErrorKind::Interrupted {
            let error_copy = code.map_or_else(|| kind.into(), io::Error::from_raw_os_error);
            base::lock(&STDOUT_ERROR).get_or_insert(error_copy);
        }
    })
}

/// Prints to standard output.
pub fn print(text: fmt::Arguments<'_>) {
    let _ = CheckedStdout.write_fmt(text);
}

/// Masks the passwords of URLs, and those on the command line. The latter are known, so they are masked even if they contain spaces.
pub fn without_passwords(text: &str) -> String {
    let arguments: Vec<String> =
        std::env::args_os().map(|word| word.to_string_lossy().into_owned()).collect();
    let text = typed_secrets::mask_arguments(base::url::without_passwords(text).into_owned(), &arguments);

    arguments.iter().fold(text, |text, argument| {
        let value = argument
            .split_once('=')
            .filter(|_| argument.starts_with("--"))
            .map_or(argument.as_str(), |(_, value)| value);
        match base::url::password(value) {
            Some(password) => text.replace(&format!("{password}@"), &format!("{}@", base::url::MASK)),
            None => text,
        }
    })
}

/// Prints to standard error, and masks passwords. Write errors are ignored, because they cannot be reported anywhere.
pub fn print_stderr(text: fmt::Arguments<'_>) {
    let _ = io::stderr().write_all(without_passwords(&text.to_string()).as_bytes());
}

/// Prints the help that the user asked for, or a usage error.
pub fn print_usage(error: &clap::Error) {
    if error.use_stderr() {
        print_stderr(format_args!("{}", typed_secrets::usage_error(error)));
    } else {
        let _ = record_print_error(error.print());
    }
}

/// Whether the reader of standard output has closed the pipe.
pub fn is_stdout_closed() -> bool {
    let error = base::lock(&STDOUT_ERROR);
    error.as_ref().is_some_and(|e| e.kind() == io::ErrorKind::BrokenPipe)
}

/// Flushes the output and returns the final exit code of a command that ended with `code`.
pub fn finish(code: i32) -> i32 {
    let _ = CheckedStdout.flush();
    match base::lock(&STDOUT_ERROR).take() {
        Some(e) if e.kind() != io::ErrorKind::BrokenPipe => {
            print_stderr(format_args!("could not write the output: {e}\n"));
            if code == 0 { 1 } else { code }
        }
        _ => code,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_disk_is_an_error_but_closed_pipe_is_not() {
        let fail_with = |code| record_print_error::<()>(Err(io::Error::from_raw_os_error(code))).unwrap_err();
        assert_eq!((finish(0), finish(3)), (0, 3));

        fail_with(rustix::io::Errno::NOSPC.raw_os_error());
        fail_with(rustix::io::Errno::PIPE.raw_os_error());
        assert!(!is_stdout_closed(), "only the first error is recorded");
        assert_eq!((finish(0), finish(0)), (1, 0));

        fail_with(rustix::io::Errno::PIPE.raw_os_error());
        assert!(is_stdout_closed());
        assert_eq!(finish(3), 3);

        fail_with(rustix::io::Errno::NOSPC.raw_os_error());
        assert_eq!(finish(28), 28);
    }
}
