//! The files of the page, as build.rs has found them.

/// Name, media type, content.
static FILES: &[(&str, &str, &str)] = include!(concat!(env!("OUT_DIR"), "/files.rs"));

/// The media type and the content.
pub fn find(name: &str) -> Option<(&'static str, &'static str)> {
    FILES.iter().find(|file| file.0 == name).map(|&(_, kind, content)| (kind, content))
}
