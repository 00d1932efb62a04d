//! What is delivered and not executed yet, and which of it touches which keys: the last-toucher table over headers alone,
//! as the dependency log of the paper (section V.A).
//!
//! ```text
//! touchers: digest --> last batch --link of that digest--> the one before --> ... --> all that is before is executed
//! ```
//!
//! It tells a read, or a new command, which old commands it must wait for, and which of them to execute first. A batch
//! counts as long as it is not executed, so entries release by themselves as execution goes on. Nothing is entered
//! before somebody asks while this replica is behind: where it keeps up, the table costs nothing.
//!
//! Two batches *conflict* on a key that both touch, unless both only [overwrite](crate::header::Touch::Overwrite) it. So a second link leads to the last
//! one that does more. Where that one is executed, all before it are; an overwrite that is executed says nothing of other overwrites.
//!
//! Whoever asks first would wait until the table has all keys. A header's keys are sorted, so the batches that it does not have yet are
//! searched one by one: for a few who ask, that takes far less. Searches get about as much time as the table does.

mod planned;

use super::output::{ReadKey, Touches as ReadTouches};
use super::part::LocalReads;
use crate::paxos::Delivered;
use crate::progress::Progress;
use hashbrown::HashMap;
use planned::{Among, Link, Planned, Touches};
use rustc_hash::FxHashMap;
use skink_engine::command::Reply;
use skink_engine::position::Instance;
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::hash::{BuildHasherDefault, Hasher};

/// Digests are hashes already.
#[derive(Default)]
pub(super) struct DigestHasher(u64);

impl Hasher for DigestHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        bytes.iter().for_each(|byte| self.write_u32(u32::from(*byte)));
    }

    fn write_u32(&mut self, digest: u32) {
        // The table takes its place from the low bits and its tag from the high ones.
        self.0 = (self.0 ^ u64::from(digest)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    }
}

/// Batches that are searched before whoever asks waits for the table: some 10 ms.
const MAX_SEARCHED: usize = 1 << 18;
/// So many more may be for each key that the table gets: searches then take about as long as that.
const SEARCHED_FOR_A_KEY: usize = 2;
/// Batches that are passed without a look at their headers in the time of one that is searched, about.
const PASSED_FOR_A_SEARCH: usize = 16;
/// Times that all of them are searched for a key.
const SEARCHES: usize = 2;
/// Entries that are kept from one time behind to the next.
const KEPT_ENTRIES: usize = 1 << 16;

/// Checkpoints that are passed over for what is executed ahead, beside those among the batches that were there when it
/// began: a replica that never quite catches up must take one, as its log grows.
const MAX_PASSED_MARKERS: u32 = 4;

/// A digest, among which batches it is looked for, and the last one of those.
type Search = (u32, Among, Instance);

/// The batches that are delivered and not executed.
#[derive(Default)]
pub(super) struct Plan {
    batches: VecDeque<Planned>,
    /// Where delivery stands behind them; `None` if there are none.
    ahead: Option<Progress>,
    /// The last batches that touch a key, by their distances from `base`.
    touchers: HashMap<u32, Link, BuildHasherDefault<DigestHasher>>,
    base: u64,
    /// The table has the batches up to here.
    indexed: Instance,
    /// Batches that were searched as the table does not have them.
    searched: Cell<usize>,
    /// What searches have found, until the table has all: a request that waits looks for the same in each cycle.
    found: RefCell<FxHashMap<Search, Option<Instance>>>,
    /// Those that touch everything, ascending.
    everything: VecDeque<Instance>,
    /// What was delivered when the plan began, and the markers since.
    backlog: Instance,
    markers: u32,
    /// Nothing waits for what is up to here: it is handed over.
    floor: Instance,
    /// The last instance of which something was executed before all that is before it.
    last_early: Instance,
}

impl Plan {
    /// The last batch that is entered: the next one that must be is after it.
    pub(super) fn entered(&self) -> Option<Instance> {
        self.ahead.as_ref().map(|ahead| ahead.instance)
    }

    /// Its time, in milliseconds since 1970; 0 where there is none.
    pub(super) fn time_ms(&self) -> u64 {
        self.ahead.as_ref().map_or(0, |ahead| ahead.time_ms)
    }

    /// Whether it can be asked now for what touches so many keys up to an instance: the table has it, or a search takes no longer
    /// than anybody may.
    pub(super) fn can_tell(&self, keys: usize, upto: Instance) -> bool {
        upto <= self.indexed || self.searched.get() + keys * SEARCHES * self.unindexed() <= MAX_SEARCHED
    }

    /// Batches that are entered, and that the table does not have.
    pub(super) fn unindexed(&self) -> usize {
        self.entered().unwrap_or_default().get().saturating_sub(self.indexed.get()) as usize
    }

    /// Whether the table has all that is entered.
    pub(super) fn is_indexed(&self) -> bool {
        self.entered() == Some(self.indexed)
    }

    /// Begins behind what is executed; `backlog` is the last instance that is delivered now.
    pub(super) fn begin(&mut self, executed: &Progress, backlog: Instance) {
        self.clear();
        self.base = executed.instance.get();
        self.indexed = executed.instance;
        self.backlog = backlog;
        self.ahead = Some(executed.clone());
    }

    /// What is up to an instance is handed over, and nothing waits for it; zero for none.
    pub(super) fn set_floor(&mut self, floor: Instance) {
        self.floor = floor;
        if floor == Instance::ZERO {
            return;
        }
        // There is no checkpoint meanwhile, so nothing waits for a marker.
        for instance in std::mem::take(&mut self.everything) {
            match self.get_mut(instance).filter(|planned| planned.is_marker) {
                Some(planned) => planned.touches = Touches::Nothing,
                None => self.everything.push_back(instance),
            }
        }
    }

    /// So many batches are about to be entered.
    pub(super) fn reserve(&mut self, batches: usize) {
        self.batches.reserve(batches);
    }

    /// Enters the next batch, with what its local reads touch.
    pub(super) fn enter(&mut self, delivered: &Delivered, local: LocalReads) {
        let Some(mut ahead) = self.ahead.take() else { return };
        let instance = delivered.instance;
        let mut planned = Planned::of(delivered, local, &mut ahead);
        if instance <= self.floor {
            planned.touches = Touches::Nothing;
        }
        // There is no checkpoint while a state is handed over, whatever waits for it.
        if planned.is_marker && instance > self.backlog && self.floor == Instance::ZERO {
            self.markers += 1;
            if self.markers > MAX_PASSED_MARKERS {
                planned.touches = Touches::Everything;
            }
        }
        if matches!(planned.touches, Touches::Everything) {
            self.everything.push_back(instance);
        }
        self.batches.push_back(planned);
        self.ahead = Some(ahead);
    }

    /// Brings the next batches into the table, as far as so many keys go; whether it has all.
    pub(super) fn index(&mut self, mut keys: usize, executed: Instance) -> bool {
        while let Some(at) = self.at(self.indexed.next()).filter(|at| *at < self.batches.len()) {
            if keys == 0 {
                return false;
            }
            let instance = self.indexed.next();
            if let Touches::Keys(_) = self.batches[at].touches {
                let links: Box<[Cell<Link>]> = vec![Cell::default(); self.batches[at].key_count()].into();
                self.make_room(links.len(), executed);
                keys = keys.saturating_sub(links.len());
                self.searched.set(self.searched.get().saturating_sub(SEARCHED_FOR_A_KEY * links.len()));
                let own = u32::try_from(instance.get() - self.base).unwrap_or(u32::MAX);
                let back = |last| if last == 0 { 0 } else { own - last };
                let overwritten = self.batches[at].overwritten();
                for (number, link) in links.iter().enumerate() {
                    let Some(digest) = self.batches[at].key(number) else { continue };
                    let last = self.touchers.entry(digest).or_default();
                    link.set(Link { all: back(last.all), ordered: back(last.ordered) });
                    *last = Link { all: own, ordered: if number < overwritten { last.ordered } else { own } };
                }
                self.batches[at].touches = Touches::Keys(links);
            }
            self.indexed = instance;
        }
        self.found.take();
        true
    }

    /// The last batch up to an instance that touches a key, among those that the table does not have.
    fn search(&self, digest: u32, among: Among, upto: Instance) -> Option<Instance> {
        let (first, last) = (self.indexed.next(), upto.min(self.entered()?));
        if first > last {
            return None;
        }
        let range = self.at(first)?..self.at(last)? + 1;
        *self.found.borrow_mut().entry((digest, among, last)).or_insert_with(|| {
            let (mut passed, mut searched) = (0, 0);
            let back = self.batches.range(range).rev().position(|planned| {
                *(if planned.may_be(among) { &mut searched } else { &mut passed }) += 1;
                planned.may_be(among) && planned.number(digest, among).is_some()
            });
            self.searched.set(self.searched.get() + searched + passed / PASSED_FOR_A_SEARCH);
            Instance::new(last.get() - back? as u64)
        })
    }

    /// The last batch that touches a key, among those that the table has.
    fn last_indexed(&self, digest: u32, among: Among) -> Option<Instance> {
        Instance::new(self.base + self.touchers.get(&digest)?.among(among)?)
    }

    /// What nobody waits for any more leaves the table before the table grows.
    fn make_room(&mut self, keys: usize, executed: Instance) {
        if self.touchers.len() + keys <= self.touchers.capacity() {
            return;
        }
        let live = u32::try_from(executed.get().saturating_sub(self.base)).unwrap_or(u32::MAX);
        self.touchers.retain(|_, last| last.all > live);
        // Half of it is to be free, so that this is rare.
        self.touchers.reserve(keys.max(self.touchers.len()));
    }

    /// Everything up to here is executed.
    pub(super) fn release(&mut self, executed: Instance) {
        let Some(entered) = self.entered() else { return };
        if executed >= entered {
            return self.clear();
        }
        while self.first() <= executed {
            self.batches.pop_front();
        }
        while self.everything.front().is_some_and(|first| *first <= executed) {
            self.everything.pop_front();
        }
        self.indexed = self.indexed.max(executed);
    }

    /// Forgets all of it.
    pub(super) fn clear(&mut self) {
        self.batches.clear();
        self.everything.clear();
        self.touchers.clear();
        if self.touchers.capacity() > KEPT_ENTRIES {
            self.touchers.shrink_to(KEPT_ENTRIES);
        }
        self.ahead = None;
        self.searched.set(0);
        self.found.take();
        self.markers = 0;
        self.last_early = Instance::ZERO;
    }

    /// The first one that is not executed.
    fn first(&self) -> Instance {
        let entered = self.entered().unwrap_or(Instance::ZERO).get();
        Instance::new(entered + 1 - self.batches.len() as u64).unwrap_or(Instance::ZERO)
    }

    fn at(&self, instance: Instance) -> Option<usize> {
        usize::try_from(instance.get().checked_sub(self.first().get())?).ok()
    }

    pub(super) fn get(&self, instance: Instance) -> Option<&Planned> {
        self.batches.get(self.at(instance)?)
    }

    pub(super) fn get_mut(&mut self, instance: Instance) -> Option<&mut Planned> {
        let at = self.at(instance)?;
        self.batches.get_mut(at)
    }

    /// Whether all of a batch was executed ahead.
    pub(super) fn is_executed(&self, instance: Instance) -> bool {
        self.get(instance).and_then(|planned| planned.part.as_ref()).is_some_and(|part| part.is_whole())
    }

    /// The last instance of which something was executed early; at or below what is executed, nothing is.
    pub(super) fn last_early(&self) -> Instance {
        self.last_early
    }

    pub(super) fn executed_early(&mut self, instance: Instance) {
        self.last_early = self.last_early.max(instance);
    }

    /// The batch before this one that touches a key and is not executed in order.
    fn before(&self, instance: Instance, digest: u32, among: Among) -> Option<Instance> {
        let planned = self.get(instance)?;
        let number = planned.number(digest, Among::All)?;
        let before = match instance <= self.indexed {
            true => Instance::new(instance.get().checked_sub(planned.links().get(number)?.get().among(among)?)?)?,
            false => {
                let previous = Instance::new(instance.get() - 1)?;
                self.search(digest, among, previous).or_else(|| self.last_indexed(digest, among))?
            }
        };
        (before > self.floor && self.at(before).is_some()).then_some(before)
    }

    /// The last batch up to an instance that touches a key and is not executed in order.
    fn toucher(&self, digest: u32, upto: Instance) -> Option<Instance> {
        let mut toucher = self.search(digest, Among::All, upto).or_else(|| self.last_indexed(digest, Among::All))?;
        self.at(toucher)?;
        while toucher > upto {
            toucher = self.before(toucher, digest, Among::All)?;
        }
        (toucher > self.floor).then_some(toucher)
    }

    /// From a batch that touches a key back to `since`, the first one of which something on that key is not executed.
    fn unsettled_from(&self, first: Instance, digest: u32, since: Instance) -> Option<Instance> {
        let is_passed = |toucher: Instance| {
            toucher >= since && self.get(toucher).is_some_and(|it| it.is_settled(digest) && it.overwrites(digest))
        };
        let mut found = Some(first);
        while let Some(toucher) = found.filter(|toucher| is_passed(*toucher)) {
            found = self.before(toucher, digest, Among::All);
        }
        if found != Some(first) {
            self.shorten(first, digest, found);
        }
        found.filter(|found| *found >= since && !self.has_settled(*found, digest))
    }

    /// Between a batch and one before it, if any, are only overwrites of a key that are executed. They can be all of the log: nobody is to go through them again.
    fn shorten(&self, instance: Instance, digest: u32, before: Option<Instance>) {
        let link = self.get(instance).and_then(|planned| planned.links().get(planned.number(digest, Among::All)?));
        if let (Some(link), Ok(all)) = (link, u32::try_from(before.map_or(0, |before| instance.get() - before.get()))) {
            link.set(Link { all, ..link.get() });
        }
    }

    /// The last one of those before a batch that touches the key.
    fn unsettled_before(&self, instance: Instance, digest: u32) -> Option<Instance> {
        self.unsettled_from(self.before(instance, digest, Among::All)?, digest, Instance::ZERO)
    }

    /// The batches up to an instance, latest first, of which something that touches a key is not executed.
    pub(super) fn chain(&self, digest: u32, upto: Instance) -> impl Iterator<Item = Instance> {
        let first = self.toucher(digest, upto).and_then(|last| self.unsettled_from(last, digest, Instance::ZERO));
        std::iter::successors(first, move |instance| self.unsettled_before(*instance, digest))
    }

    /// The last one of them that a read of a key must wait for. `written` tells the instance of the key's version: what is before that could not
    /// change it any more.
    pub(super) fn awaited(
        &self,
        key: &ReadKey,
        upto: Instance,
        written: impl Fn(&ReadKey) -> Instance,
    ) -> Option<Instance> {
        let last = self.toucher(key.hash.digest(), upto)?;
        let since = if self.last_early >= self.first() { written(key) } else { Instance::ZERO };
        self.unsettled_from(last, key.hash.digest(), since)
    }

    /// The last batch that conflicts with this one on one of its keys, is before it, and is not executed there. It waits for that, and all before.
    pub(super) fn last_conflict(&self, instance: Instance, digest: u32) -> Option<Instance> {
        if !self.get(instance)?.overwrites(digest) {
            return self.unsettled_before(instance, digest);
        }
        self.before(instance, digest, Among::Ordered).filter(|before| !self.has_settled(*before, digest))
    }

    /// That one, and those before it that are not among its own conflicts, latest first.
    pub(super) fn conflicts(&self, instance: Instance, digest: u32) -> impl Iterator<Item = Instance> {
        std::iter::successors(self.last_conflict(instance, digest), move |last| {
            self.get(*last)?.overwrites(digest).then(|| self.unsettled_before(*last, digest))?
        })
    }

    /// Whether a batch that the table has only overwrites keys, and conflicts with nothing before it that is not executed in order.
    pub(super) fn is_free(&self, instance: Instance) -> bool {
        let (Some(planned), Some(place)) = (self.get(instance), self.at(instance)) else { return false };
        let is_free = |link: &Cell<Link>| link.get().among(Among::Ordered).is_none_or(|back| back > place as u64);
        let links = planned.links();
        !links.is_empty() && !planned.may_be(Among::Ordered) && links.iter().all(is_free)
    }

    /// Whether nothing that touches a key is left in a batch: it is executed as a whole, or what touches that key was.
    pub(super) fn has_settled(&self, instance: Instance, digest: u32) -> bool {
        self.get(instance).is_none_or(|planned| planned.is_settled(digest))
    }

    /// The first instance, up to one, that everything after it must wait for.
    pub(super) fn barrier(&self, upto: Instance) -> Option<Instance> {
        self.everything.iter().rev().find(|instance| **instance <= upto).copied().filter(|last| *last > self.floor)
    }

    /// The instance up to which batches must be executed before a read of these keys may be answered (R1), where it must
    /// see what is decided up to `upto`; `None` if it waits for nothing. All batches up to there are executed or entered
    /// (R2). `written` is that of [`Plan::awaited`].
    pub(super) fn ready_at(
        &self,
        touches: &ReadTouches,
        upto: Instance,
        written: impl Fn(&ReadKey) -> Instance,
    ) -> Option<Instance> {
        if upto < self.first() {
            return None;
        }
        let ReadTouches::Keys(keys) = touches else { return Some(upto) };
        let touchers = keys.iter().filter_map(|key| self.awaited(key, upto, &written));
        touchers.chain(self.barrier(upto)).max()
    }

    /// The replies of a batch that somebody here waits for, once all of it is executed.
    pub(super) fn take_replies(&mut self, instance: Instance) -> Option<Vec<Reply>> {
        self.get_mut(instance)?.part.as_mut()?.take_replies()
    }
}

#[cfg(test)]
pub(super) mod tests;
