//! Compares the package with the packages that it replaces, whose contents ../record-replaced-packages records.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

const RECORDED: &str = include_str!("../replaced-packages.txt");
const LIMITS: &str = include_str!("../../../docs/reference/limits.md");
const MAINTAINER_SCRIPT: &str = include_str!("../../scripts/events.sh");

fn file_names(directory: &Path) -> impl Iterator<Item = String> + use<> {
    fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap())
}

/// The names of the programs and units, and the paths of the directories.
fn provided() -> BTreeSet<String> {
    let links = tempfile::tempdir().unwrap();
    let plinth = Path::new(env!("CARGO_BIN_EXE_plinth-package")).with_file_name("plinth");
    let output = Command::new(plinth).arg("links").arg(links.path()).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    let units = file_names(&Path::new(env!("CARGO_MANIFEST_DIR")).join("systemd/stock-names"));
    let directories = MAINTAINER_SCRIPT.lines().find_map(|line| line.strip_prefix("directories=")).unwrap();
    let directories = directories.trim_matches('"').split(' ').flat_map(|path| Path::new(path).ancestors());

    file_names(links.path()).chain(units).chain(directories.map(|path| path.display().to_string())).collect()
}

/// Pairs of a package and a name from the manual's table. Advice may follow a row's names after a colon.
fn documented_limits() -> BTreeSet<(&'static str, &'static str)> {
    let (_, section) = LIMITS.split_once("\n## Replaced packages\n").unwrap();
    let lines = section.lines().take_while(|line| !line.starts_with('#'));
    let rows = lines.filter_map(|line| line.strip_prefix("| ")?.split_once(" | "));

    rows.flat_map(|(package, cell)| {
        let names = cell.split(':').next().unwrap().split('`').skip(1).step_by(2);
        names.map(move |name| (package, name))
    })
    .collect()
}

/// Needs the `plinth` program, which `--workspace` builds.
#[test]
fn every_program_unit_and_directory_is_provided_or_a_documented_limit() {
    let provided = provided();
    let recorded =
        RECORDED.lines().filter(|line| !line.starts_with('#')).map(|line| line.split_once(' ').unwrap());
    let missing: BTreeSet<_> = recorded.filter(|(_, name)| !provided.contains(*name)).collect();
    let limits = documented_limits();

    let undocumented = Vec::from_iter(missing.difference(&limits));
    assert!(undocumented.is_empty(), "neither provided nor in docs/reference/limits.md: {undocumented:?}");

    let outdated = Vec::from_iter(limits.difference(&missing));
    assert!(
        outdated.is_empty(),
        "docs/reference/limits.md lists these, but they are not missing: {outdated:?}"
    );
}
