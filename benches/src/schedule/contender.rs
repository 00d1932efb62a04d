//! The schedulers that are measured, and what each costs on one core.
//!
//! The loop admits, hands out and completes, and executes nothing. Each worker has something in its hands from one turn to the
//! next, so that what it has not completed is there for others to wait for. For the bitmaps, making them is left out of the
//! time: the paper's proxies do that.

use super::batches::{Draw, Mix};
use skink_replication::parallelizer::{
    BatchNumber, Bitmap, BitmapParallelizer, Finder, Footprints, GraphParallelizer, Parallelizer,
    SequentialParallelizer, TableParallelizer, Unit,
};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Commands that a worker takes at a time at most, where the scheduler looks into batches; the worker pool's number.
pub const TAKE: usize = 32;

/// A scheduler under test.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Contender {
    /// The table, with so many commands taken at a time.
    Table(usize),
    /// The paper's, with bitmaps of so many bits.
    Bitmap(u32),
    /// CBASE's graph.
    Graph,
    /// None.
    Sequential,
}

/// All of them.
pub const ALL: [Contender; 6] = [
    Contender::Table(TAKE),
    Contender::Table(1),
    Contender::Bitmap(100_000),
    Contender::Bitmap(1_000_000),
    Contender::Graph,
    Contender::Sequential,
];

impl Contender {
    /// What it is called.
    pub fn name(self) -> String {
        match self {
            Contender::Table(1) => "table, one by one".to_owned(),
            Contender::Table(_) => "table".to_owned(),
            Contender::Bitmap(bits) => format!("bitmap 1e{}", bits.ilog10()),
            Contender::Graph => "graph".to_owned(),
            Contender::Sequential => "sequential".to_owned(),
        }
    }

    /// Commands that a worker takes at a time, at most.
    pub fn take(self) -> usize {
        match self {
            Contender::Table(take) => take,
            _ => TAKE,
        }
    }
}

/// Batches that a scheduler can be given again and again.
pub struct Supply {
    footprints: Vec<Footprints>,
    bitmaps: Vec<Arc<Bitmap>>,
}

impl Supply {
    /// So many batches of a mix, in the form that a contender takes.
    pub fn new(contender: Contender, mix: Mix, batches: usize, seed: u64) -> Supply {
        let mut draw = Draw::new(mix, seed);
        let footprints: Vec<Footprints> = (0..batches)
            .map(|_| {
                let mut footprints = Footprints::default();
                draw.batch().into_iter().for_each(|touches| footprints.push_keys(touches));
                footprints
            })
            .collect();
        let bitmaps = match contender {
            Contender::Bitmap(bits) => footprints.iter().map(|batch| Arc::new(Bitmap::of(batch, bits))).collect(),
            _ => Vec::new(),
        };
        Supply { footprints, bitmaps }
    }
}

/// A scheduler and where it stands in the supply.
pub struct Feed<'s> {
    supply: &'s Supply,
    parallelizer: AnyParallelizer,
    /// What the scheduler gave away to be done without it, and where it finds the next batch.
    finder: Option<(Finder, Footprints)>,
    admitted: u64,
}

/// The bitmaps have a way in of their own.
enum AnyParallelizer {
    Bitmap(BitmapParallelizer),
    Other(Box<dyn Parallelizer>),
}

impl<'s> Feed<'s> {
    /// A new scheduler for so many workers. With one worker, the table is what the pool builds for it: none.
    pub fn new(contender: Contender, workers: usize, supply: &'s Supply) -> Feed<'s> {
        let parallelizer = match contender {
            Contender::Bitmap(bits) => AnyParallelizer::Bitmap(BitmapParallelizer::new(workers, bits)),
            Contender::Graph => AnyParallelizer::Other(Box::<GraphParallelizer>::default()),
            Contender::Table(_) if workers > 1 => AnyParallelizer::Other(Box::<TableParallelizer>::default()),
            Contender::Table(_) | Contender::Sequential => {
                AnyParallelizer::Other(Box::<SequentialParallelizer>::default())
            }
        };
        Feed { supply, parallelizer, finder: None, admitted: 0 }
    }

    /// Does what it can without the scheduler in [`prepare`](Feed::prepare), as the worker pool does.
    pub fn split(mut self) -> Feed<'s> {
        self.finder = self.parallelizer().take_finder().map(|finder| (finder, Footprints::default()));
        self
    }

    /// The scheduler.
    pub fn parallelizer(&mut self) -> &mut dyn Parallelizer {
        match &mut self.parallelizer {
            AnyParallelizer::Bitmap(parallelizer) => parallelizer,
            AnyParallelizer::Other(parallelizer) => &mut **parallelizer,
        }
    }

    /// Lays the next batch out.
    pub fn lay_out(&mut self) {
        let place = self.admitted as usize % self.supply.footprints.len();
        if let Some((_, footprints)) = &mut self.finder {
            footprints.clone_from(&self.supply.footprints[place]);
        }
    }

    /// Does what can be done for the batch that is laid out, without the scheduler.
    pub fn prepare(&mut self) {
        if let Some((finder, footprints)) = &mut self.finder {
            finder.find(footprints);
        }
    }

    /// Admits the next batch.
    pub fn admit(&mut self) {
        let place = self.admitted as usize % self.supply.footprints.len();
        self.admitted += 1;
        let batch = BatchNumber::new(self.admitted);
        match &mut self.parallelizer {
            AnyParallelizer::Bitmap(parallelizer) => {
                let bitmap = Arc::clone(&self.supply.bitmaps[place]);
                parallelizer.admit_prepared(batch, self.supply.footprints[place].len(), bitmap);
            }
            AnyParallelizer::Other(parallelizer) => {
                let prepared = self.finder.as_ref().map(|(_, footprints)| footprints);
                parallelizer.admit(batch, prepared.unwrap_or(&self.supply.footprints[place]));
            }
        }
    }

    /// Batches that were admitted.
    pub fn admitted(&self) -> u64 {
        self.admitted
    }

    /// The commands of a batch, as the keys that they touch.
    pub fn footprints(&self, batch: BatchNumber) -> &'s Footprints {
        &self.supply.footprints[(batch.get() - 1) as usize % self.supply.footprints.len()]
    }
}

/// Batches that are outstanding, the same for all contenders.
pub fn window(workers: usize) -> usize {
    (4 * workers).max(16)
}

/// What scheduling costs.
#[derive(Debug, Clone, Copy, Default)]
pub struct Costs {
    /// What is done for a batch without the scheduler, in nanoseconds.
    pub prepare_ns: f64,
    /// Admitting a batch, in nanoseconds.
    pub admit_ns: f64,
    /// Handing out and completing a command, in nanoseconds.
    pub give_ns: f64,
}

/// Batches that are admitted between two looks at the clock.
const BATCHES_BETWEEN_LOOKS: usize = 16;

/// Schedules for so long, and answers with commands in a second.
pub fn throughput(contender: Contender, workers: usize, supply: &Supply, duration: Duration) -> f64 {
    let mut run = Loop::new(contender, workers, supply);
    run.until(duration / 5);
    run.scheduled = 0;
    let elapsed = run.until(duration);
    run.scheduled as f64 / elapsed.as_secs_f64()
}

struct Loop<'s> {
    feed: Feed<'s>,
    hands: Vec<Option<Unit>>,
    take: usize,
    most: usize,
    scheduled: u64,
}

impl<'s> Loop<'s> {
    fn new(contender: Contender, workers: usize, supply: &'s Supply) -> Loop<'s> {
        Loop {
            feed: Feed::new(contender, workers, supply),
            hands: (0..workers).map(|_| None).collect(),
            take: contender.take(),
            // The last batch of the window comes when there is room for all of it.
            most: window(workers) * super::batches::COMMANDS,
            scheduled: 0,
        }
    }

    fn has_room(&mut self) -> bool {
        self.feed.parallelizer().outstanding() + super::batches::COMMANDS <= self.most
    }

    /// Goes on for so long. Reading the clock takes as long as scheduling a command or two, so it is read when something was
    /// admitted, and not for each of the few commands that a worker gets.
    fn until(&mut self, duration: Duration) -> Duration {
        let begin = Instant::now();
        let mut admitted = 0;
        loop {
            while self.has_room() {
                self.feed.admit();
                admitted += 1;
            }
            if admitted >= BATCHES_BETWEEN_LOOKS {
                admitted = 0;
                let elapsed = begin.elapsed();
                if elapsed >= duration {
                    return elapsed;
                }
            }
            for (worker, hand) in self.hands.iter_mut().enumerate() {
                let parallelizer = self.feed.parallelizer();
                if let Some(unit) = hand.take() {
                    self.scheduled += unit.commands().len() as u64;
                    parallelizer.complete(unit);
                }
                *hand = parallelizer.next_ready(worker, self.take);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{ALL, Supply, throughput};
    use crate::schedule::batches::Mix;
    use std::time::Duration;

    #[test]
    fn every_contender_schedules_every_mix() {
        for contender in ALL {
            for mix in [Mix::Conflicts(0), Mix::Conflicts(50), Mix::Zipf, Mix::Transactions] {
                let supply = Supply::new(contender, mix, 40, 1);
                for workers in [1, 3] {
                    assert!(throughput(contender, workers, &supply, Duration::from_millis(2)) > 0.0);
                }
            }
        }
    }
}
