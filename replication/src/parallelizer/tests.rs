//! Tests all parallelizers against a model, with random commands, conflicts, workers and completion orders.

mod model;

use super::{
    BitmapParallelizer, GraphParallelizer, Kind, Parallelizer, SequentialParallelizer, TableParallelizer, build,
};
use model::{Exactness, Model, Plan};
use proptest::prelude::*;

fn table(start: u64) -> Box<dyn Parallelizer> {
    Box::new(TableParallelizer::starting_at(start))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(512))]

    /// Tags wrap at 2^30 and 2^31, so the test starts a few commands before a wraparound.
    #[test]
    #[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
    fn table_is_exact(plan in model::plan(), before_wrap in 0_u64..40, wraps in 0_u64..3) {
        let start = ((wraps + 1) << 31) - before_wrap;
        Model::run(&plan, table(start), Exactness::Command)?;
    }

    #[test]
    fn bitmap_preserves_conflict_order(plan in model::plan(), bits in prop_oneof![1_u32..12, Just(1_000)]) {
        Model::run(&plan, Box::new(BitmapParallelizer::new(plan.workers, bits)), Exactness::Safe)?;
    }

    #[test]
    fn graph_is_exact_per_batch(plan in model::plan()) {
        Model::run(&plan, Box::<GraphParallelizer>::default(), Exactness::Batch)?;
    }

    #[test]
    fn sequential_preserves_conflict_order(plan in model::plan()) {
        Model::run(&plan, Box::<SequentialParallelizer>::default(), Exactness::Safe)?;
    }

    #[test]
    fn named_parallelizers_preserve_order(plan in model::plan(), name in prop::sample::select(NAMES.to_vec())) {
        Model::run(&plan, build(name.parse().unwrap(), plan.workers), Exactness::Safe)?;
    }
}

const NAMES: [&str; 4] = ["table", "bitmap", "graph", "sequential"];

#[test]
fn names_round_trip() {
    for name in NAMES {
        assert_eq!(name.parse::<Kind>().unwrap().to_string(), name);
    }
    let error = "tables".parse::<Kind>().unwrap_err().to_string();
    assert_eq!(error, "unknown parallelizer \"tables\": expected table, bitmap, graph or sequential");
}

/// Checks that the model catches a parallelizer that ignores conflicts, and one that loses a batch.
#[test]
fn model_detects_faulty_parallelizers() {
    use super::{BatchNumber, Footprints, Unit};
    use model::Shape;

    /// Hands out batches regardless of conflicts, and drops the second batch if `loses` is set.
    struct Careless {
        queue: Vec<(BatchNumber, u32)>,
        loses: bool,
        outstanding: usize,
    }

    impl Parallelizer for Careless {
        fn admit(&mut self, batch: BatchNumber, footprints: &Footprints) {
            self.outstanding += footprints.len();
            if !self.loses || batch.get() != 2 {
                self.queue.push((batch, footprints.len() as u32));
            }
        }

        fn next_ready(&mut self, _worker: usize, _most: usize) -> Option<Unit> {
            self.queue.pop().map(|(batch, count)| Unit::whole(batch, 0, count))
        }

        fn complete(&mut self, unit: Unit) {
            self.outstanding -= unit.commands().len();
        }

        fn outstanding(&self) -> usize {
            self.outstanding
        }

        fn memory_bytes(&self) -> usize {
            0
        }
    }

    let plan = |digests: [u32; 2]| Plan {
        batches: digests.map(|digest| vec![Shape::Keys(vec![(digest, true)])]).to_vec(),
        workers: 2,
        finds_before: false,
        steps: vec![0, 0, 1, 1],
    };
    let run = |loses, digests| {
        let parallelizer = Careless { queue: Vec::new(), loses, outstanding: 0 };
        Model::run(&plan(digests), Box::new(parallelizer), Exactness::Safe).map_err(|error| error.to_string())
    };
    assert!(run(false, [1, 2]).is_ok());
    assert!(run(false, [1, 1]).unwrap_err().contains("waits for"));
    assert!(run(true, [1, 2]).unwrap_err().contains("stranded"));
}
