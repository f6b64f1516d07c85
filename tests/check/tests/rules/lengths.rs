//! A file does one job: it has at most [`LINES_MAX`] lines without its tests. (The length of functions is clippy's to check.)

use super::sources::Source;

/// Lines of a file, its test module aside.
pub const LINES_MAX: usize = 800;
/// Lines of a file that has nothing but tests.
pub const TEST_LINES_MAX: usize = 1000;

/// What is wrong with it, if anything.
pub fn check(source: &Source) -> Option<String> {
    let max = if source.is_test() { TEST_LINES_MAX } else { LINES_MAX };
    let lines = source.product().lines().count();
    (lines > max).then(|| {
        format!("{}: {lines} lines, and {max} are allowed; a part of it is a job of its own", source.shown())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tests_in_the_file_do_not_count() {
        let lines = |n| "// x\n".repeat(n);
        let check = |path: &str, text: String| check(&Source::new("ha/link", path, text));
        assert_eq!(check("src/a.rs", lines(LINES_MAX)), None);
        assert_eq!(check("src/a.rs", lines(700) + "#[cfg(test)]\nmod tests {\n" + &lines(700) + "}\n"), None);
        assert_eq!(check("tests/a.rs", lines(900)), None);
        let wrong = check("src/a.rs", lines(801)).unwrap();
        assert!(wrong.starts_with("ha/link/src/a.rs: 801 lines"), "{wrong}");
    }
}
