//! The reference model. It finds ready commands by pairwise comparison, and their outcome by sequential execution.

use crate::parallelizer::{self, BatchNumber, Finder, Footprints, Parallelizer, Touch, Unit};
use proptest::prelude::*;
use proptest::test_runner::TestCaseError;
use skink_engine::command::Access;
use std::collections::BTreeMap;

/// The keys that a command accesses.
#[derive(Debug, Clone)]
pub(super) enum Shape {
    /// Digests, each with whether the command writes it.
    Keys(Vec<(u32, bool)>),
    Everything,
}

/// A test scenario.
#[derive(Debug, Clone)]
pub(super) struct Plan {
    pub(super) batches: Vec<Vec<Shape>>,
    pub(super) workers: usize,
    /// Whether a detached finder analyzes each batch a few steps before it is admitted.
    pub(super) finds_before: bool,
    /// The encoded actions: admit a batch, request work, or execute one command of a unit.
    pub(super) steps: Vec<u16>,
}

fn shape() -> impl Strategy<Value = Shape> {
    let key = || (prop_oneof![4 => 0_u32..6, 1 => any::<u32>()], any::<bool>());
    prop_oneof![
        8 => key().prop_map(|key| Shape::Keys(vec![key])),
        3 => prop::collection::vec(key(), 0..5).prop_map(Shape::Keys),
        1 => Just(Shape::Everything),
    ]
}

pub(super) fn plan() -> impl Strategy<Value = Plan> {
    // Some batches have more commands than one row of the table.
    let batch = prop_oneof![
        40 => prop::collection::vec(shape(), 0..6),
        1 => prop::collection::vec(shape(), 60..80),
    ];
    let batches = prop::collection::vec(batch, 1..12);
    let steps = prop::collection::vec(any::<u16>(), 0..120);
    (batches, 1_usize..6, any::<bool>(), steps).prop_map(|(batches, workers, finds_before, steps)| Plan {
        batches,
        workers,
        finds_before,
        steps,
    })
}

/// What a parallelizer must guarantee beyond conflict order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Exactness {
    Safe,
    /// A batch is ready as soon as all earlier conflicting batches are complete.
    Batch,
    /// A command is ready as soon as all earlier conflicting commands are complete.
    Command,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Coming,
    Waiting,
    Begun,
    Complete,
}

#[derive(Debug, Clone)]
struct Member {
    batch: usize,
    shape: Shape,
    state: State,
    reply: Option<u64>,
}

/// The state that commands work on.
type Map = BTreeMap<u32, u64>;

fn conflicts(left: &Shape, right: &Shape) -> bool {
    match (left, right) {
        (Shape::Keys(left), Shape::Keys(right)) => left.iter().any(|(digest, writes)| {
            right.iter().any(|(other, other_writes)| digest == other && (*writes || *other_writes))
        }),
        // Even a command without keys depends on the settings.
        (Shape::Everything, _) | (_, Shape::Everything) => true,
    }
}

/// Executes a command. Its reply depends on everything that it reads, and its writes on the reply and its number.
fn execute(map: &mut Map, shape: &Shape, number: usize) -> u64 {
    let mix = |sum: u64, value: u64| (sum ^ value).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(17);
    match shape {
        Shape::Keys(keys) => {
            let read = |sum, (digest, _): &(u32, bool)| mix(sum, map.get(digest).copied().unwrap_or(1));
            let reply = keys.iter().fold(7, read);
            for (digest, _) in keys.iter().filter(|(_, writes)| *writes) {
                map.insert(*digest, mix(reply, number as u64));
            }
            reply
        }
        Shape::Everything => {
            let reply = map.iter().fold(9, |sum, (digest, value)| mix(mix(sum, u64::from(*digest)), *value));
            map.values_mut().for_each(|value| *value = mix(*value, number as u64));
            map.insert(u32::MAX, reply);
            reply
        }
    }
}

/// A unit that is being executed.
struct Running {
    unit: Unit,
    /// Its commands' numbers in the model.
    members: Vec<usize>,
    executed: usize,
}

fn footprints(members: &[Member]) -> Footprints {
    let mut footprints = Footprints::default();
    for member in members {
        match &member.shape {
            Shape::Everything => footprints.push_everything(),
            Shape::Keys(keys) => footprints.push_keys(keys.iter().map(|(digest, writes)| Touch {
                digest: *digest,
                access: if *writes { Access::Write } else { Access::Read },
            })),
        }
    }
    footprints
}

/// One run of a parallelizer against the model.
pub(super) struct Model {
    parallelizer: Box<dyn Parallelizer>,
    finder: Option<Finder>,
    /// The next batch, if the finder has already analyzed it.
    found: Option<Footprints>,
    exactness: Exactness,
    workers: usize,
    members: Vec<Member>,
    /// The index in `members` at which each batch starts.
    begins: Vec<usize>,
    admitted: usize,
    running: Vec<Running>,
    map: Map,
}

impl Model {
    /// Runs a plan to completion, checking every step.
    pub(super) fn run(
        plan: &Plan,
        mut parallelizer: Box<dyn Parallelizer>,
        exactness: Exactness,
    ) -> Result<(), TestCaseError> {
        let mut begins = vec![0];
        let mut members = Vec::new();
        for (batch, shapes) in plan.batches.iter().enumerate() {
            let member = |shape: &Shape| Member { batch, shape: shape.clone(), state: State::Coming, reply: None };
            members.extend(shapes.iter().map(member));
            begins.push(members.len());
        }
        let finder = if plan.finds_before { parallelizer.take_finder() } else { None };
        let mut model = Model {
            parallelizer,
            finder,
            found: None,
            exactness,
            workers: plan.workers,
            members,
            begins,
            admitted: 0,
            running: Vec::new(),
            map: Map::new(),
        };
        for step in &plan.steps {
            let (step, detail) = (step % 8, usize::from(step / 8));
            match step {
                0 => model.admit(),
                1..4 => drop(model.ask(detail % plan.workers, 1 + detail / 8 % 5)?),
                _ => model.execute_one(detail),
            }
            model.check_counts()?;
        }
        model.finish()
    }

    fn admit(&mut self) {
        if self.admitted + 1 == self.begins.len() {
            return;
        }
        let range = self.begins[self.admitted]..self.begins[self.admitted + 1];
        let found = self.found.take();
        let has_found = found.is_some();
        let mut footprints = found.unwrap_or_else(|| footprints(&self.members[range.clone()]));
        if let Some(finder) = self.finder.as_mut().filter(|_| !has_found) {
            finder.find(&mut footprints);
            self.found = Some(footprints);
            return;
        }
        self.members[range].iter_mut().for_each(|member| member.state = State::Waiting);
        self.admitted += 1;
        self.parallelizer.admit(BatchNumber::new(self.admitted as u64), &footprints);
    }

    /// Returns whether `later` must still wait for `earlier`.
    fn waits_for(&self, later: usize, earlier: usize) -> bool {
        let (later, earlier) = (&self.members[later], &self.members[earlier]);
        earlier.state != State::Complete && conflicts(&later.shape, &earlier.shape)
    }

    /// Requests work for a worker. Returns whether it got any.
    fn ask(&mut self, worker: usize, most: usize) -> Result<bool, TestCaseError> {
        let units: Vec<Unit> = parallelizer::take(&mut *self.parallelizer, worker, most).collect();
        if units.is_empty() {
            prop_assert_eq!(self.first_ready(), None, "nothing was handed out, but this command is ready");
            return Ok(false);
        }
        let is_standalone = units.len() == 1;
        for unit in units {
            self.begin(unit, most, is_standalone)?;
        }
        Ok(true)
    }

    fn begin(&mut self, unit: Unit, most: usize, is_standalone: bool) -> Result<(), TestCaseError> {
        let begin = self.begins[unit.batch().get() as usize - 1];
        let members: Vec<usize> = unit.commands().map(|place| begin + place).collect();
        prop_assert!(members.is_sorted() && members.len() == unit.commands().len());
        prop_assert!(members.last().is_some_and(|last| *last < self.begins[unit.batch().get() as usize]));
        prop_assert!(members.len() <= most || self.exactness != Exactness::Command, "{:?}", members);
        let unbegun = members.iter().all(|member| self.members[*member].state == State::Waiting);
        prop_assert!(unbegun, "{:?} begins twice", members);
        if self.exactness != Exactness::Safe {
            prop_assert_eq!(self.first_ready(), Some(members[0]), "the earliest comes first");
        }
        for later in members.iter().copied() {
            // Commands within one unit execute in order.
            let mut others = (0..later).filter(|earlier| !members.contains(earlier));
            let earlier = others.find(|earlier| self.waits_for(later, *earlier));
            prop_assert_eq!(earlier, None, "command {} begins, but waits for this one", later);
        }
        members.iter().for_each(|member| self.members[*member].state = State::Begun);
        if self.exactness == Exactness::Command && !is_standalone {
            // Ignore global commands: they wait for everything and do not make a unit urgent.
            let waits = |later: &usize| {
                let Member { state, shape, .. } = &self.members[*later];
                let has_keys = matches!(shape, Shape::Keys(_)) && *state == State::Waiting;
                has_keys && members.iter().any(|earlier| earlier < later && self.waits_for(*later, *earlier))
            };
            prop_assert_eq!(
                (0..self.members.len()).find(waits),
                None,
                "this command waits for {:?}, which was taken with other units",
                members
            );
        }
        self.running.push(Running { unit, members, executed: 0 });
        Ok(())
    }

    /// Returns the first command that should be handed out now.
    fn first_ready(&self) -> Option<usize> {
        let is_waiting = |number: &usize| self.members[*number].state == State::Waiting;
        let mut waiting = (0..self.members.len()).filter(is_waiting);
        match self.exactness {
            Exactness::Safe => None,
            Exactness::Command => waiting.find(|later| !(0..*later).any(|earlier| self.waits_for(*later, earlier))),
            Exactness::Batch => waiting.find(|first| {
                let whole = |batch: usize| &self.members[self.begins[batch]..self.begins[batch + 1]];
                let is_over_everything = |member: &Member| matches!(member.shape, Shape::Everything);
                let batch = self.members[*first].batch;
                // An earlier batch conflicts as a whole until its last command is complete.
                !(0..batch).any(|earlier| {
                    let is_there = whole(earlier).iter().any(|member| member.state != State::Complete);
                    let meets = |left: &Member| {
                        is_over_everything(left)
                            || whole(batch).iter().any(|right| conflicts(&left.shape, &right.shape))
                    };
                    is_there && (whole(earlier).iter().any(meets) || whole(batch).iter().any(is_over_everything))
                })
            }),
        }
    }

    /// Executes the next command of a unit, and completes the unit after its last one.
    fn execute_one(&mut self, choice: usize) {
        if self.running.is_empty() {
            return;
        }
        let place = choice % self.running.len();
        let running = &mut self.running[place];
        let number = running.members[running.executed];
        running.executed += 1;
        let is_over = running.executed == running.members.len();
        self.members[number].reply = Some(execute(&mut self.map, &self.members[number].shape, number));
        if is_over {
            let Running { unit, members, .. } = self.running.swap_remove(place);
            self.parallelizer.complete(unit);
            members.iter().for_each(|member| self.members[*member].state = State::Complete);
        }
    }

    fn check_counts(&self) -> Result<(), TestCaseError> {
        let is_outstanding = |member: &&Member| [State::Waiting, State::Begun].contains(&member.state);
        prop_assert_eq!(self.parallelizer.outstanding(), self.members.iter().filter(is_outstanding).count());
        Ok(())
    }

    /// Admits and executes the remaining batches, and compares the outcome with sequential execution.
    fn finish(mut self) -> Result<(), TestCaseError> {
        while self.admitted + 1 < self.begins.len() {
            self.admit();
        }
        while self.parallelizer.outstanding() > 0 {
            let mut has_moved = false;
            for worker in 0..self.workers {
                has_moved |= self.ask(worker, 2)?;
            }
            has_moved |= !self.running.is_empty();
            prop_assert!(has_moved, "stranded: {} commands wait for nothing", self.parallelizer.outstanding());
            self.execute_one(0);
            self.check_counts()?;
        }
        let mut map = Map::new();
        for (number, member) in self.members.iter().enumerate() {
            prop_assert_eq!(member.reply, Some(execute(&mut map, &member.shape, number)), "reply of {}", number);
        }
        prop_assert_eq!(self.map, map);
        Ok(())
    }
}
