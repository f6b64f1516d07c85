//! Tests which existing files a backup replaces.
#![allow(clippy::disallowed_methods)]

use std::fs::write;

use backup::OutputPaths;

fn description() -> String {
    let sha256 = "0".repeat(64);
    format!(r#"{{"version":1,"volume":"data/home","uuid":"u","bytes":512,"sha256":"{sha256}","taken":1}}"#)
}

#[test]
fn only_leftover_backup_files_are_replaced_without_force() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let [image, description_path, checksum_path] =
        ["home", "home.json", "home.sha256"].map(|name| dir.path().join(name));
    let paths = OutputPaths { image: Some(&image), description: None, force: false };

    for (path, leftover) in
        [(&description_path, description()), (&checksum_path, format!("{}  home\n", "0".repeat(64)))]
    {
        write(path, "{}")?;
        assert!(paths.check().is_err_and(|e| e.to_string().contains("use --force to replace it")));

        OutputPaths { force: true, ..paths }.check()?;
        write(path, leftover)?;
        paths.check()?;
    }

    write(&image, "another backup")?;
    assert!(paths.check().is_err());
    assert!(OutputPaths { description: Some(&checksum_path), force: true, ..paths }.check().is_err());
    Ok(())
}

#[test]
fn stale_description_of_previous_image_is_removed() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let [image, description_path, elsewhere] =
        ["home", "home.json", "other"].map(|name| dir.path().join(name));
    let paths = OutputPaths { image: Some(&image), description: Some(&elsewhere), force: true };

    for (text, is_kept) in [("{}".to_owned(), true), (description(), false)] {
        write(&description_path, text)?;
        paths.remove_outdated()?;
        assert_eq!(description_path.exists(), is_kept);
    }
    Ok(())
}
