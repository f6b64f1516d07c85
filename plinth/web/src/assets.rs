//! The web UI's static files, embedded by build.rs.

/// Each file's name, media type and content.
static FILES: &[(&str, &str, &str)] = include!(concat!(env!("OUT_DIR"), "/files.rs"));

/// Returns a file's media type and content.
pub fn find(name: &str) -> Option<(&'static str, &'static str)> {
    FILES.iter().find(|file| file.0 == name).map(|&(_, kind, content)| (kind, content))
}
