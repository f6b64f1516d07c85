//! The output of `ccs_tool lsnode`, `lsfence` and `update`.

use std::fmt::Write;

use roxmltree::{Document, Node};

use crate::edit::EditError;
use crate::xml::{children_named, elements, open};
use crate::{ClusterConf, Diagnostic, parse};

/// Formats the output of `ccs_tool lsnode`. `verbose` corresponds to `-v`.
pub fn list_nodes(text: &str, verbose: bool) -> Result<String, EditError> {
    let document = open(text).map_err(EditError::Malformed)?;
    let root = document.root_element();
    let of_root = |name| root.attribute(name).unwrap_or_default();
    let mut out =
        format!("\nCluster name: {}, config_version: {}\n\n", of_root("name"), of_root("config_version"));
    let nodes = section(&document, "clusternodes")?;

    let multicast = children_named(root, "cman")
        .next()
        .and_then(|c| children_named(c, "multicast").next()?.attribute("addr"));
    if let Some(address) = multicast {
        let _ = writeln!(out, "Multicast address for cluster: {address}\n");
    }

    out += "Nodename                        Votes Nodeid Fencetype\n";
    for node in children_named(nodes, "clusternode") {
        let fence = children_named(node, "fence").next().and_then(|f| children_named(f, "method").next());
        let device = fence.and_then(|m| children_named(m, "device").next());
        let _ = writeln!(
            out,
            "{:<32} {:>3}  {:>3}    {}",
            node.attribute("name").unwrap_or_default(),
            node.attribute("votes").unwrap_or("1"),
            node.attribute("nodeid").unwrap_or("0"),
            device.and_then(|d| d.attribute("name")).unwrap_or_default(),
        );

        if !verbose {
            continue;
        }

        if let Some(altname) = children_named(node, "altname").next() {
            let _ = write!(out, " altname name={}", altname.attribute("name").unwrap_or_default());
            let altname_properties = properties(altname, "", &[]);
            out += if altname_properties.is_empty() { "\n" } else { &altname_properties };
        }

        out += &properties(node, "  Node properties: ", &["votes", "nodeid"]);
        out += &device.map_or(String::new(), |d| properties(d, "  Fence properties: ", &["agent"]));
    }

    Ok(out)
}

/// Formats the output of `ccs_tool lsfence`. `verbose` corresponds to `-v`.
pub fn list_fences(text: &str, verbose: bool) -> Result<String, EditError> {
    let document = open(text).map_err(EditError::Malformed)?;
    let mut out = "Name             Agent\n".to_owned();

    for device in children_named(section(&document, "fencedevices")?, "fencedevice") {
        let value = |name| device.attribute(name).unwrap_or_default();
        let _ = writeln!(out, "{:<16} {}", value("name"), value("agent"));

        if verbose {
            out += &properties(device, "  Properties: ", &["agent"]);
        }
    }

    Ok(out)
}

/// Formats all attributes except `name` and those in `excluded` as one line. Returns an empty string if there are none.
fn properties(node: Node, prefix: &str, excluded: &[&str]) -> String {
    let rest = node.attributes().filter(|a| a.name() != "name" && !excluded.contains(&a.name()));
    let all: String = rest.map(|a| format!(" {}={}", a.name(), a.value())).collect();
    if all.is_empty() { all } else { format!("{prefix}{all}\n") }
}

/// A configuration that is a valid replacement for the current one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfUpdate {
    /// The previous version.
    pub from: u64,
    /// The new configuration.
    pub conf: ClusterConf,
}

impl std::fmt::Display for ConfUpdate {
    /// Prints ccs_tool's message for an update that has reached all nodes.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        writeln!(f, "Config file updated from version {} to {}\n", self.from, self.conf.version)?;
        f.write_str("Update complete.")
    }
}

/// Why a configuration cannot replace the current one.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UpdateError {
    /// The version is not greater: either someone else changed the file, or the user forgot to increment it.
    #[error(
        "Proposed updated config file does not have greater version number.\n  Current config_version :: {current}\n  \
         Proposed config_version:: {proposed}\n\nFailed to update config file."
    )]
    NotNewer {
        /// The version in use.
        current: u64,
        /// The version of the new file.
        proposed: u64,
    },
    /// The file is for a different cluster.
    #[error(
        "Cluster names for current and update configs do not match.\n  Current cluster name:: <{current}>\n  \
         Proposed update name:: <{proposed}>\n\nFailed to update config file."
    )]
    OtherCluster {
        /// The name in use.
        current: String,
        /// The name in the new file.
        proposed: String,
    },
    /// The file is invalid.
    #[error("{}\n\nFailed to update config file.", lines(.0))]
    Problems(Vec<Diagnostic>),
}

fn lines(problems: &[Diagnostic]) -> String {
    problems.iter().map(Diagnostic::to_string).collect::<Vec<_>>().join("\n")
}

/// Checks whether `proposed` may replace `current` (`ccs_tool update`).
pub fn update(current: &ClusterConf, proposed: &str) -> Result<ConfUpdate, UpdateError> {
    let conf = parse(proposed).map_err(UpdateError::Problems)?;
    if conf.name != current.name {
        return Err(UpdateError::OtherCluster { current: current.name.clone(), proposed: conf.name });
    }
    if conf.version <= current.version {
        return Err(UpdateError::NotNewer { current: current.version, proposed: conf.version });
    }

    Ok(ConfUpdate { from: current.version, conf })
}

fn section<'a, 'i>(document: &'a Document<'i>, name: &'static str) -> Result<Node<'a, 'i>, EditError> {
    elements(document.root_element()).find(|n| n.tag_name().name() == name).ok_or(EditError::NoSection(name))
}
