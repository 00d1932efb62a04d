//! S3: all replicas have the same segment digests at the same instance.

use super::e2;
use skink_engine::position::Instance;
use std::collections::BTreeMap;

/// The segment digests at an instance, and the replicas that reported them.
#[derive(Debug)]
struct Seen {
    digests: Vec<u64>,
    by: Vec<usize>,
}

/// All observed states, by instance.
#[derive(Debug, Default)]
pub struct States {
    seen: BTreeMap<Instance, Seen>,
}

impl States {
    /// Records a replica's digests at an instance and compares them with earlier observations.
    pub fn check(&mut self, at: usize, instance: Instance, digests: Vec<u64>) -> Result<(), String> {
        let Some(seen) = self.seen.get_mut(&instance) else {
            self.seen.insert(instance, Seen { digests, by: vec![at] });
            return Ok(());
        };
        if seen.by.contains(&at) {
            return e2::check_again(at, instance, &seen.digests, &digests);
        }
        if seen.digests != digests {
            let Seen { digests: others, by } = seen;
            return Err(format!(
                "S3: at {instance}, {at} has segment digests {digests:x?}, but {by:?} have {others:x?}"
            ));
        }
        seen.by.push(at);
        Ok(())
    }
}

#[test]
fn detects_divergence_across_and_within_replicas() {
    let (mut states, instance) = (States::default(), Instance::ZERO.next());
    for at in [0, 1, 0] {
        assert_eq!(states.check(at, instance, vec![1, 2]), Ok(()));
    }
    assert!(states.check(2, instance, vec![2, 1]).unwrap_err().starts_with("S3"));
    assert!(states.check(1, instance, vec![2, 1]).unwrap_err().starts_with("E2"));
}
