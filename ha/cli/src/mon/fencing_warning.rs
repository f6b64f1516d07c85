//! Warns about nodes that no device can fence. Services fail over only after a fence, even with `stonith-enabled=false`.

use ha_cluster::node::api::ClusterStatus;

/// `nodes` has each node's name, and whether it can be fenced without an operator.
fn warning(nodes: &[(&str, bool)]) -> Option<String> {
    let unfenceable = nodes.iter().filter(|(_, can_be_fenced)| !can_be_fenced);
    let names: Vec<&str> = unfenceable.map(|(name, _)| *name).collect();

    // A single node has no peer that could take over.
    (nodes.len() > 1 && !names.is_empty()).then(|| {
        format!(
            "No stonith device can fence {}. If such a node fails, nothing fails over until you run `pcs stonith confirm`, even with \
             stonith-enabled=false. Add a device with `pcs stonith create`.",
            names.join(", ")
        )
    })
}

/// The warning for the cluster.conf `text`, if that is valid and needs one.
pub fn of_configuration(text: &str) -> Option<String> {
    let conf = ha_conf::parse(text).ok()?;
    let nodes = conf
        .nodes
        .iter()
        .map(|node| (node.name.as_str(), node.methods.iter().any(|method| conf.is_automatic(method))));

    warning(&Vec::from_iter(nodes))
}

/// Like [`of_configuration`], for users who cannot read the configuration. They cannot tell that a method is manual.
pub(super) fn of_cluster(cluster: &ClusterStatus) -> Option<String> {
    let nodes = cluster.nodes.iter().filter(|node| node.configured);
    warning(&Vec::from_iter(nodes.map(|node| (node.name.as_str(), !node.methods.is_empty()))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warning_names_the_nodes_without_an_automatic_method() {
        let of = |agent: &str| {
            of_configuration(&format!(
                r#"<cluster name="c" config_version="1"><clusternodes><clusternode name="n1" nodeid="1"/>
                <clusternode name="n2" nodeid="2"><fence><method name="1"><device name="d"/></method></fence></clusternode>
                </clusternodes><fencedevices><fencedevice name="d" agent="{agent}"/></fencedevices></cluster>"#
            ))
        };

        assert!(of("fence_apc").unwrap().contains("can fence n1. "));
        assert!(of("fence_manual").unwrap().contains("can fence n1, n2. "));
        assert_eq!([warning(&[("n1", false)]), warning(&[("n1", true), ("n2", true)])], [None, None]);
    }
}
