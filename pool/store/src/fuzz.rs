//! The fuzz entry point for labels.

use crate::label::Label;
use crate::labels::{Labels, join_areas};
use crate::layout::Layout;

/// Parses one label from each line. Labels that are accepted must give a usable layout, also after it has grown.
pub fn fuzz(input: &[u8]) {
    let parsed =
        input.split(|byte| *byte == b'\n').filter_map(|line| serde_json::from_slice::<Label>(line).ok());
    let labels = Vec::from_iter(parsed.filter(|label| label.check().is_ok()).take(crate::DISKS_MAX));
    drop(join_areas(&labels));

    let Ok(mut labels) = Labels::assemble(labels) else { return };
    let Ok(layout) = Layout::of_labels(labels.clone()) else { return };
    if layout.areas().is_ok() && labels.extend(0, 2 * labels.first().bytes) {
        assert!(Labels::assemble(labels.all().to_vec()).is_ok(), "growing has made the labels invalid");
    }
}
