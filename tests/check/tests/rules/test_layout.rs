//! Checks the layout of test programs. Each one costs a compilation and a link, so a crate must not have an empty test program, or
//! more than one program for integration tests. Manifests disable the empty programs, so this module also checks that no disabled
//! program contains a test.

use cargo_metadata::Package;

use super::sources::SourceFile;

/// Returns the violations of one crate.
pub fn check(package: &Package, sources: &[SourceFile]) -> Vec<String> {
    let in_src = || sources.iter().filter(|source| source.path.starts_with("src/"));
    let roots = || package.targets.iter().filter(|target| target.is_lib() || target.is_bin());
    let mut violations = Vec::new();
    let mut compare = |key: &str, exists: bool, runs: bool| match (exists, runs) {
        (true, false) => violations.push(format!("{}: `{key} = false` hides tests in src/", package.name)),
        (false, true) => {
            violations.push(format!("{}: no such tests in src/; set `{key} = false`", package.name));
        }
        _ => {}
    };
    let has_unit_tests = in_src().any(|source| source.text.lines().any(|line| line.trim() == "#[test]"));
    compare("test", has_unit_tests, roots().any(|target| target.test));
    compare(
        "doctest",
        in_src().any(|source| has_doctest(&source.text)),
        roots().any(|target| target.doctest),
    );

    if package.targets.iter().any(cargo_metadata::Target::is_bench) {
        violations.push(format!("{}: CI does not lint benches/; use tests/bench", package.name));
    }

    let programs = package.targets.iter().filter(|target| target.is_test()).count();
    // Test crates are exempt, because the suites and a test that counts the process's resources each need a program of their
    // own.
    if programs > 1 && package.metadata["plinth"]["role"] != "test" {
        violations.push(format!("{}: merge the {programs} programs in tests/ into one", package.name));
    }
    violations
}

fn has_doctest(text: &str) -> bool {
    let documentation =
        text.lines().map(str::trim).filter_map(|l| l.strip_prefix("///").or(l.strip_prefix("//!")));
    let fences = documentation.filter_map(|line| line.trim().strip_prefix("```"));
    fences
        .step_by(2)
        .any(|language| ["", "rust", "no_run", "should_panic", "compile_fail"].contains(&language))
}

/// Whether the file declares a fuzz module or entry point that would be compiled into the product.
pub fn has_ungated_fuzz_code(source: &SourceFile) -> bool {
    let lines: Vec<&str> = source.text.lines().collect();
    let declares = |line: &str| line.ends_with("mod fuzz;") || line.starts_with("pub fn fuzz");
    let is_ungated = |pair: &[&str]| declares(pair[1]) && !pair[0].contains("feature = \"fuzzing\"");
    !source.path.ends_with("/fuzz.rs") && lines.windows(2).any(is_ungated)
}

#[test]
fn only_rust_code_blocks_are_doctests() {
    assert!(has_doctest("//! ```text\n//! a\n//! ```\n/// ```\n/// a();\n/// ```\n"));
    assert!(!has_doctest("//! ```text\n//! a\n//! ```\nfn a() {}\n"));
}

#[test]
fn fuzz_code_needs_the_feature() {
    let is_found =
        |text: &str| has_ungated_fuzz_code(&SourceFile::new("ha/cluster", "src/lib.rs", text.to_owned()));
    assert!(is_found("mod api;\nmod fuzz;\n"));
    assert!(!is_found("#[cfg(feature = \"fuzzing\")]\nmod fuzz;\n"));
}
