//! Checks that a file has at most [`LINES_MAX`] lines of code, excluding its tests, to keep it to one purpose. Clippy checks the length
//! of functions.

use super::sources::SourceFile;

/// The maximum number of lines in a file, excluding its test module.
pub const LINES_MAX: usize = 800;
/// The maximum number of lines in a file that contains only tests.
pub const TEST_LINES_MAX: usize = 1000;

/// Returns a message if the file is too long.
pub fn check(source: &SourceFile) -> Option<String> {
    let max = if source.is_test() { TEST_LINES_MAX } else { LINES_MAX };
    let is_code = |line: &&str| !line.is_empty() && !line.starts_with("//");
    let lines = source.text_without_tests().lines().map(str::trim).filter(is_code).count();

    (lines > max).then(|| {
        format!(
            "{}: {lines} lines of code exceed the limit of {max}; split the file by responsibility",
            source.display_path()
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_code_outside_inline_tests_counts_toward_file_length() {
        let lines = |n| "x();\n\n  // A comment.\n".repeat(n);
        let check = |path: &str, text: String| check(&SourceFile::new("ha/cluster", path, text));
        assert_eq!(check("src/a.rs", lines(LINES_MAX)), None);
        assert_eq!(check("src/a.rs", lines(700) + "#[cfg(test)]\nmod tests {\n" + &lines(700) + "}\n"), None);
        assert_eq!(check("tests/a.rs", lines(900)), None);

        let violation = check("src/a.rs", lines(801)).unwrap();
        assert!(violation.starts_with("ha/cluster/src/a.rs: 801 lines"), "{violation}");
    }
}
