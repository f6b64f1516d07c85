//! Moves a pool's reservations and fences between its node and its catalog.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::io;
use std::path::PathBuf;

use pool_catalog::{ErrorKind, Handover, PoolError, PoolResult};
use pool_store::OpenPool;
use runtime::state;
use target_config::admission::FencedNode;
use target_config::service_targets::ServiceTargetOp;

use super::{TargetFrontend, refused};

const WWN_DIGITS: usize = 32;

fn failure(error: impl Display) -> PoolError {
    ErrorKind::Refused.error(format!("cannot move the pool's reservations and fences: {error}"))
}

impl TargetFrontend {
    fn reservations_dir(&self) -> PathBuf {
        self.host.root().join(target_engine::RESERVATIONS_DIR)
    }

    fn reservations_file(&self, wwn: &str) -> PathBuf {
        self.reservations_dir().join(format!("{wwn}.json"))
    }

    /// The WWNs with this prefix that have a file.
    fn stored_reservations(&self, wwn_prefix: &str) -> io::Result<BTreeSet<String>> {
        let entries = match std::fs::read_dir(self.reservations_dir()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(BTreeSet::new()),
            entries => entries?,
        };

        let mut wwns = BTreeSet::new();
        for entry in entries {
            let name = entry?.file_name();
            let wwn = name.to_str().and_then(|name| name.strip_suffix(".json"));
            wwns.extend(wwn.filter(|wwn| wwn.starts_with(wwn_prefix)).map(str::to_owned));
        }
        Ok(wwns)
    }

    /// Closes the target, so that the state is final, and returns it.
    pub fn hand_over(&self, pool: &OpenPool) -> PoolResult<Handover> {
        self.serve(&ServiceTargetOp::Closed)?;
        self.engine.save_reservations(&self.pool.target).map_err(refused)?;

        self.durable_state(pool)
    }

    /// The state of a single-host pool that would survive a restart of this node.
    pub fn durable_state(&self, pool: &OpenPool) -> PoolResult<Handover> {
        let mut handover = Handover { fences: self.fences()?, ..Handover::default() };
        let stored = self.stored_reservations(pool.wwn_prefix()).map_err(failure)?;
        for wwn in
            pool.catalog().units().map(|(_, volume)| pool.wwn(volume)).filter(|wwn| stored.contains(wwn))
        {
            let text = std::fs::read_to_string(self.reservations_file(&wwn)).map_err(failure)?;
            handover.reservations.insert(wwn, text);
        }

        Ok(handover)
    }

    /// The cluster nodes that are fenced at this node.
    pub fn fences(&self) -> PoolResult<Vec<String>> {
        self.engine
            .admission()
            .closed()
            .iter()
            .map(|node| serde_json::to_string(node).map_err(failure))
            .collect()
    }

    /// Adds stored fences to this node's own.
    pub fn adopt_fences(&self, handover: &Handover) -> PoolResult {
        let parse = |text: &String| serde_json::from_str(text).ok().filter(FencedNode::is_valid);
        let fences: Option<Vec<FencedNode>> = handover.fences.iter().map(parse).collect();
        let fences = fences.ok_or_else(|| failure("the disk has an invalid fence"))?;

        if fences.is_empty() { Ok(()) } else { self.engine.admission().adopt(&fences).map_err(failure) }
    }

    /// Replaces whatever this node has stored for the pool's volumes, and adds the fences to its own.
    pub(super) fn adopt(&self, wwn_prefix: &str, handover: &Handover) -> PoolResult {
        // A WWN from the disk becomes a file name.
        let is_own = |wwn: &String| {
            wwn.starts_with(wwn_prefix)
                && wwn.len() == WWN_DIGITS
                && wwn.bytes().all(|digit| digit.is_ascii_hexdigit())
        };
        if !handover.reservations.keys().all(is_own) {
            return Err(failure("the disk has an invalid WWN"));
        }

        self.adopt_fences(handover)?;
        self.replace_reservations(wwn_prefix, handover).map_err(failure)
    }

    fn replace_reservations(&self, wwn_prefix: &str, handover: &Handover) -> io::Result<()> {
        state::make_dir(&self.reservations_dir())?;

        for wwn in self.stored_reservations(wwn_prefix)? {
            std::fs::remove_file(self.reservations_file(&wwn))?;
        }
        for (wwn, text) in &handover.reservations {
            state::write_durably(&self.reservations_file(wwn), text.as_bytes(), 0o600)?;
        }

        std::fs::File::open(self.reservations_dir())?.sync_all()
    }
}
