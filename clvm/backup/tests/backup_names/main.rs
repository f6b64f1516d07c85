//! Tests which existing files a backup replaces.
#![allow(clippy::disallowed_methods)]

use std::fs::write;

use plinth_clvm_backup::OutputPaths;

fn description() -> String {
    let sha256 = "0".repeat(64);
    format!(r#"{{"version":1,"volume":"data/home","uuid":"u","bytes":512,"sha256":"{sha256}","taken":1}}"#)
}

#[test]
fn only_leftover_backup_files_are_replaced_without_force() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let [image, about, sum] = ["home", "home.json", "home.sha256"].map(|name| dir.path().join(name));
    let names = OutputPaths { image: Some(&image), description: None, force: false };
    for (path, left) in [(&about, description()), (&sum, format!("{}  home\n", "0".repeat(64)))] {
        write(path, "{}")?;
        assert!(names.check().is_err_and(|e| e.to_string().contains("use --force to replace it")));
        OutputPaths { force: true, ..names }.check()?;
        write(path, left)?;
        names.check()?;
    }
    write(&image, "another backup")?;
    assert!(names.check().is_err());
    assert!(OutputPaths { description: Some(&sum), force: true, ..names }.check().is_err());
    Ok(())
}

#[test]
fn stale_description_of_previous_image_is_removed() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let [image, about, elsewhere] = ["home", "home.json", "other"].map(|name| dir.path().join(name));
    let names = OutputPaths { image: Some(&image), description: Some(&elsewhere), force: true };
    for (text, stays) in [("{}".to_owned(), true), (description(), false)] {
        write(&about, text)?;
        names.remove_outdated()?;
        assert_eq!(about.exists(), stays);
    }
    Ok(())
}
