//! The compatibility fingerprint that replicas compare before opening a session.

use crate::cluster::bootstrap::Founding;
use crate::transport::Agreement;
use skink_engine::key::HASH_VERSION;

/// Returns the fingerprint that both ends of a session must share. It covers everything that could make states diverge,
/// and the WAL file length, because what one replica sends must fit in the other's WAL files. Wire versions are
/// negotiated separately.
pub(super) fn agreement(founding: &Founding, log_file_len: u64) -> Agreement {
    // List the fields explicitly, so that adding one to `Founding` does not lock out older releases.
    let Founding { cluster, seed, segments, max_value_len, disks, version: _, is_shard: _ } = founding;
    let alike = (cluster, seed, segments, max_value_len, disks, HASH_VERSION, log_file_len);
    let bytes = match postcard::to_vec(&alike) {
        Ok(bytes) => bytes,
        Err(error) => unreachable!("plain data can be encoded: {error}"),
    };
    let founded = founding.origin() as u32;
    let description = format!(
        "cluster {cluster:016x} (founded as {founded:08x}), {segments} segments, values up to {max_value_len} \
         bytes, key hash {HASH_VERSION}, --log-file-mb {}",
        log_file_len >> 20
    );
    Agreement::new(&bytes, &description)
}

#[cfg(test)]
mod tests {
    use super::agreement;
    use crate::cluster::bootstrap::Founding;
    use crate::paxos::ReplicaId;
    use crate::transport::Agreement;
    use skink_engine::version::ClusterVersion;

    #[test]
    fn fingerprint_covers_state_parameters_not_wire_versions() {
        let disks = vec![(ReplicaId::FIRST, 300)];
        let founding = Founding {
            cluster: 7,
            seed: 8,
            segments: 300,
            max_value_len: 1 << 20,
            disks,
            version: ClusterVersion::NEWEST,
            is_shard: false,
        };
        let bytes = [7, 8, 172, 2, 128, 128, 64, 1, 1, 172, 2, 1, 128, 128, 128, 1];
        let text = "cluster 0000000000000007 (founded as 0000012c), 300 segments, values up to 1048576 bytes, key hash 1, \
             --log-file-mb 2";
        // Older releases refuse a release that hashes anything else.
        assert_eq!(agreement(&founding, 2 << 20), Agreement::new(&bytes, text));
    }
}
