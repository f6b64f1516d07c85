//! Generates the list of the files below page/, so that they are embedded in the binary.
#![allow(clippy::disallowed_methods)]

use std::error::Error;
use std::fmt::Write;
use std::path::Path;

/// Adds the files below `page/{prefix}` to `names`.
fn collect(prefix: &str, names: &mut Vec<String>) -> std::io::Result<()> {
    for entry in std::fs::read_dir(Path::new("page").join(prefix))? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.starts_with('.') {
            continue;
        }

        if entry.file_type()?.is_dir() {
            collect(&format!("{prefix}{name}/"), names)?;
        } else {
            names.push(format!("{prefix}{name}"));
        }
    }

    Ok(())
}

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=page");

    let mut names = Vec::new();
    collect("", &mut names)?;
    names.sort();

    let mut list = String::from("&[");
    for name in names {
        let kind = match name.rsplit('.').next() {
            Some("html") => "text/html; charset=utf-8",
            Some("js") => "text/javascript; charset=utf-8",
            Some("css") => "text/css; charset=utf-8",
            Some("svg") => "image/svg+xml",
            _ => continue,
        };
        write!(
            list,
            r#"({name:?}, {kind:?}, include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/page/", {name:?}))),"#
        )?;
    }

    Ok(std::fs::write(Path::new(&std::env::var("OUT_DIR")?).join("files.rs"), list + "]")?)
}
