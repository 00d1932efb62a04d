//! What replicas must agree on before they talk.

use crate::executor::COMMANDS_VERSION;
use crate::formation::Founding;
use crate::transport::Agreement;
use skink_engine::key::HASH_VERSION;

/// What both ends of a session must have in common: all that makes states differ, and the length of log files, as what one replica sends
/// must fit one at the other. The versions of messages are no part of it.
pub(super) fn agreement(founding: &Founding, log_file_len: u64) -> Agreement {
    // One by one, so that what is added to a founding some day is no reason to refuse those who don't know it.
    let Founding { cluster, seed, segments, max_value_len, disks } = founding;
    let alike = (cluster, seed, segments, max_value_len, disks, HASH_VERSION, COMMANDS_VERSION, log_file_len);
    let bytes = match postcard::to_stdvec(&alike) {
        Ok(bytes) => bytes,
        Err(error) => unreachable!("plain data can be encoded: {error}"),
    };
    // Two clusters that began with one backup have one number.
    let founded = disks.iter().fold(0_u64, |sum, (_, disk)| sum.wrapping_add(*disk)) as u32;
    let description = format!(
        "cluster {cluster:016x} (founded as {founded:08x}), {segments} segments, values up to {max_value_len} bytes, key hash {HASH_VERSION}, \
         commands {COMMANDS_VERSION}, --log-file-mb {}",
        log_file_len >> 20
    );
    Agreement::new(&bytes, &description)
}

#[cfg(test)]
mod tests {
    use super::agreement;
    use crate::formation::Founding;
    use crate::paxos::ReplicaId;
    use crate::transport::Agreement;

    #[test]
    fn replicas_agree_on_what_makes_states_differ_and_on_no_version_of_messages() {
        let disks = vec![(ReplicaId::FIRST, 300)];
        let founding = Founding { cluster: 7, seed: 8, segments: 300, max_value_len: 1 << 20, disks };
        let bytes = [7, 8, 172, 2, 128, 128, 64, 1, 1, 172, 2, 1, 4, 128, 128, 128, 1];
        let text = "cluster 0000000000000007 (founded as 0000012c), 300 segments, values up to 1048576 bytes, key hash 1, commands 4, --log-file-mb 2";
        // A release that hashes anything else is refused by those before it.
        assert_eq!(agreement(&founding, 2 << 20), Agreement::new(&bytes, text));
    }
}
