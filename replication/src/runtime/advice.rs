//! What to tell the operator about a fault that ends a server. The engine cannot know that: a member of a cluster has
//! peers with the same data, and a standalone server has only its files and its backups.

use skink_engine::directory::Directory;
use skink_engine::error::{Fault, disk_space_advice};
use std::path::Path;

/// Advice for a member whose data directory is unusable.
pub(super) const REBUILD_BY_HAND: &str = "once a quorum of the other replicas is ready, move the data directory aside and \
     start this replica with an empty one; it then copies the state from its peers";

/// Adds advice to a fault that has prevented the start on the data directory at `root`.
pub(super) fn at_startup(fault: Fault, root: &Path, is_member: bool) -> Fault {
    match fault {
        Fault::Full { ref source, .. } => {
            Fault::Refused(format!("{}; {}, and start again", fault.without_advice(), disk_space_advice(source)))
        }
        fault => for_corruption(fault, root, is_member),
    }
}

/// Adds advice to corruption in the data directory at `root`, unless it has some.
pub(super) fn for_corruption(fault: Fault, root: &Path, is_member: bool) -> Fault {
    let Fault::Corrupt { path, advice: None, .. } = &fault else { return fault };
    let directory = Directory::at(root);
    let advice = if !path.starts_with(root) {
        return fault;
    } else if is_member {
        REBUILD_BY_HAND.into()
    } else if *path == directory.format() || path.starts_with(directory.checkpoints()) && !fault.is_salvageable() {
        "restore a backup".into()
    } else if path.starts_with(directory.catalog()) {
        "unless this directory belongs to a member of a cluster, delete that file and its copy".into()
    } else {
        format!(
            "restore a backup, or keep what is intact with `skink restore {} --data NEW --accept-data-loss`",
            root.display()
        )
    };
    fault.with_advice(&advice)
}
