//! Tests with realistic configuration files, both valid and invalid.
#![allow(clippy::unwrap_used)]

mod invalid_files;
mod openstack;
mod valid_files;

use lvs_core::conf::InMemoryHost;
use lvs_core::model::desired::DesiredConfig;

macro_rules! files {
    ($($name:literal),*) => { [$(($name, include_str!(concat!("files/", $name)))),*] };
}

const FILES: [(&str, &str); 9] = files!(
    "packaged.conf",
    "kubernetes.conf",
    "gateway.conf",
    "resolvers.conf",
    "templated.conf",
    "storage.conf",
    "shop.cf",
    "mail.cf",
    "marks.cf"
);

fn text(name: &str) -> &'static str {
    FILES.iter().find(|(file_name, _)| *file_name == name).unwrap().1
}

/// Parses the first of `files`. The others are available for includes.
fn read(files: &[(&str, &[u8])]) -> Result<DesiredConfig, String> {
    let mut host = InMemoryHost { hostname: "lb1.example.net".into(), ..InMemoryHost::default() };
    host.hosts = vec![
        ("mail.example.net".into(), [10, 9, 0, 5].into()),
        ("r1.example.net".into(), [10, 9, 1, 1].into()),
    ];

    host.files.insert("/etc/services".into(), "smtp 25/tcp mail # of old\n".into());
    host.files.extend(files.iter().map(|(name, bytes)| (format!("/{name}"), bytes.to_vec())));
    lvs_core::conf::read(&format!("/{}", files[0].0), &mut host).map_err(|error| error.to_string())
}

/// Parses one of [`FILES`] after replacing the first occurrence of `old` with `new`.
fn read_edited(name: &str, old: &str, new: &str) -> Result<DesiredConfig, String> {
    assert!(text(name).contains(old), "{old}");
    read(&[(name, text(name).replacen(old, new, 1).as_bytes())])
}
