//! Checks the directions in which crates may depend on each other (ARCHITECTURE.md, Directories and roles).

/// The product's directories. Each may use only those before it.
const DIRECTORIES: [&str; 9] =
    ["common", "ha", "replicator", "target", "initiator", "clvm", "gfs2", "pool", "plinth"];

/// Packages that provide a runtime, sockets, files or threads.
const IO_PACKAGES: &[&str] = &[
    "async-io",
    "async-std",
    "crossbeam-channel",
    "io-uring",
    "libc",
    "memmap2",
    "mio",
    "nix",
    "polling",
    "rayon",
    "rustix",
    "smol",
    "socket2",
    "tokio",
    "tokio-util",
];

/// What a crate does, from `package.metadata.plinth.role`. A crate may use only its own role and those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// `formats` and `core`: encodings and state machines.
    SansIo,
    /// Shared code that performs I/O.
    Library,
    /// A subsystem's control operations.
    Api,
    /// A client of the daemon. It uses no engine, so that a change to one does not rebuild it.
    Client,
    /// Threads, sockets and disks. The daemon does not depend on the imitations of other tools.
    Engine,
    /// Commands.
    Cli,
    /// Test code, which the product may use only in its tests.
    Test,
}

impl Role {
    pub fn parse(name: &str) -> Option<Role> {
        Some(match name {
            "formats" | "core" => Role::SansIo,
            "library" => Role::Library,
            "api" => Role::Api,
            "client" => Role::Client,
            "engine" => Role::Engine,
            "cli" => Role::Cli,
            "test" => Role::Test,
            _ => return None,
        })
    }
}

/// One crate of the workspace.
#[derive(Clone, Debug)]
pub struct Crate {
    /// The package name.
    pub name: String,
    /// The top-level directory.
    pub directory: String,
    pub role: Role,
    /// The packages that it uses outside its tests.
    pub dependencies: Vec<String>,
}

impl Crate {
    fn check_dependency(&self, used: &Crate) -> Option<String> {
        let position = |krate: &Crate| DIRECTORIES.iter().position(|name| *name == krate.directory);

        let reason = if used.role > self.role {
            format!("the role {:?} is above {:?}", used.role, self.role)
        } else if position(used) > position(self) {
            format!("{}/ is above {}/", used.directory, self.directory)
        } else {
            return None;
        };

        Some(format!("{} uses {}, but {reason}", self.name, used.name))
    }
}

/// Returns the violations of all product crates.
pub fn check(graph: &[Crate]) -> Vec<String> {
    let mut violations = Vec::new();

    for krate in graph.iter().filter(|krate| krate.role != Role::Test) {
        if !DIRECTORIES.contains(&krate.directory.as_str()) {
            violations.push(format!("{}: add {}/ to the order of directories", krate.name, krate.directory));
        }

        for name in &krate.dependencies {
            if let Some(used) = graph.iter().find(|used| used.name == *name) {
                violations.extend(krate.check_dependency(used));
            } else if krate.role == Role::SansIo && IO_PACKAGES.contains(&name.as_str()) {
                violations.push(format!("{} uses {name}, but must not perform I/O", krate.name));
            }
        }
    }

    violations
}

#[cfg(test)]
mod tests {
    use super::*;

    fn krate(path: &str, role: Role, uses: &[&str]) -> Crate {
        Crate {
            name: path.to_owned(),
            directory: path.split('/').next().unwrap().to_owned(),
            role,
            dependencies: uses.iter().map(|name| (*name).to_owned()).collect(),
        }
    }

    #[test]
    fn upward_dependencies_and_io_in_a_core_are_reported() {
        let graph = [
            krate("common/base", Role::SansIo, &["thiserror", "tokio"]),
            krate("ha/engine", Role::Engine, &["common/base", "tokio", "clvm/api"]),
            krate("clvm/api", Role::Api, &["common/base", "tests/kit"]),
            krate("plinth/web", Role::Client, &["clvm/api", "ha/engine"]),
            krate("nvme/core", Role::SansIo, &[]),
            krate("tests/kit", Role::Test, &["plinth/web"]),
        ];

        assert_eq!(
            check(&graph),
            [
                "common/base uses tokio, but must not perform I/O",
                "ha/engine uses clvm/api, but clvm/ is above ha/",
                "clvm/api uses tests/kit, but the role Test is above Api",
                "plinth/web uses ha/engine, but the role Engine is above Client",
                "nvme/core: add nvme/ to the order of directories",
            ]
        );
    }
}
