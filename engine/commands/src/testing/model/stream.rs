//! The model's streams. A command works on copies, which are stored if it succeeds and they differ.

use super::{Checked, Execution, Portion, fail};
use crate::command::family::stream::{
    Claim, Deferred, DeliveryTime, GroupOperation as GroupOp, Keep, NewId, ReadPosition, Reader, References, Removal,
    StreamId as Id, StreamOperation as Op, Trim,
};
use crate::command::{CommandError, Context, Form, Item, Order, Reply, Sequence, StreamCommand};
use crate::key::ValueType;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

const NO_GROUP_TO_READ: &str = "No such key '<key>' or consumer group '<group>' in XREADGROUP with GROUP option";
const KEY_REQUIRED: &str = "The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use \
                            the MKSTREAM option to create an empty stream automatically.";

#[derive(Default, PartialEq, Serialize, Deserialize)]
struct Stream {
    entries: BTreeMap<Id, Vec<Bytes>>,
    groups: BTreeMap<Bytes, ConsumerGroup>,
    last: Id,
    max_deleted: Id,
    added: u64,
}

#[derive(Default, PartialEq, Serialize, Deserialize)]
struct ConsumerGroup {
    last: Id,
    read: Option<u64>,
    consumers: BTreeMap<Bytes, Consumer>,
    pending: BTreeMap<Id, Pending>,
}

#[derive(PartialEq, Serialize, Deserialize)]
struct Consumer {
    seen_ms: u64,
    active_ms: Option<u64>,
}

#[derive(PartialEq, Serialize, Deserialize)]
struct Pending {
    owner: Bytes,
    at_ms: u64,
    count: u64,
}

pub(super) fn names(command: &StreamCommand) -> Vec<&Bytes> {
    match command {
        StreamCommand::One { key, .. } => vec![key],
        StreamCommand::Read { keys, .. }
        | StreamCommand::ReadClaiming { keys, .. }
        | StreamCommand::ProbeClaiming { keys, .. }
        | StreamCommand::LastIds { keys }
        | StreamCommand::Probe { keys, .. }
        | StreamCommand::MissingConsumers { keys, .. }
        | StreamCommand::SeeConsumer { keys, .. } => keys.iter().collect(),
    }
}

fn valid<T>(arguments: &Deferred<T>) -> Checked<&T> {
    arguments.as_ref().or_else(|error| fail(&error.0))
}

/// What a command's outcome depends on besides the streams.
#[derive(Clone, Copy)]
struct Setting {
    context: Context,
    portion: Portion,
}

fn text(id: Id) -> Reply {
    Reply::Bytes(format!("{}-{}", id.ms, id.sequence).into())
}

fn len(items: impl IntoIterator) -> Reply {
    Reply::Integer(items.into_iter().count() as i64)
}

/// Returns a map with these names, which are separated by spaces.
fn report(names: &str, values: impl IntoIterator<Item = Reply>) -> Reply {
    Reply::Map(names.split(' ').map(|name| Reply::Bytes(name.to_string().into())).zip(values).collect())
}

/// Returns up to `count` elements as a sequence.
fn packed(elements: impl IntoIterator<Item = Reply>, count: u64) -> Reply {
    fn items(reply: &Reply) -> Vec<Item<'_>> {
        match reply {
            Reply::Bytes(bytes) => vec![Item::Bytes(bytes)],
            Reply::Integer(number) => vec![Item::Integer(*number)],
            Reply::Array(all) => [Item::Array(all.len())].into_iter().chain(all.iter().flat_map(items)).collect(),
            _ => vec![Item::NullArray],
        }
    }
    let elements: Vec<_> = elements.into_iter().take(count as usize).collect();
    Sequence::of(Form::Array, elements.iter().flat_map(items)).into()
}

fn no_group<T>(template: &str, key: &[u8], group: &[u8]) -> Checked<T> {
    let [key, group] = [key, group].map(|name| String::from_utf8_lossy(&name[..name.len().min(256)]));
    Err(CommandError::NoGroup(template.replace("<group>", &group).replace("<key>", &key).into()))
}

impl Execution<'_> {
    /// Returns the fields and values of all entries.
    pub(super) fn stream_strings(&self, key: &Bytes) -> Checked<Vec<Bytes>> {
        Ok(self.load::<Stream>(key, ValueType::Stream)?.entries.into_values().flatten().collect())
    }

    pub(super) fn streams(&mut self, command: &StreamCommand) -> Checked {
        let load = |key: &Bytes| self.load::<Stream>(key, ValueType::Stream);
        let mut copies = BTreeMap::new();
        let setting = Setting { context: self.context, portion: self.portion() };
        let reply = match command {
            StreamCommand::One { key, operation } => {
                copies.entry(key).or_insert(load(key)?).execute(key, self.get(key).is_some(), operation, setting)?
            }
            StreamCommand::Read { keys, after, count, reader } => {
                let (mut found, mut portion) = (Vec::new(), setting.portion);
                for (key, after) in keys.iter().zip(after) {
                    let stream = copies.entry(key).or_insert(load(key)?);
                    let ids = match reader {
                        None => {
                            let ids = match *valid(after)? {
                                ReadPosition::New => None,
                                ReadPosition::After(id) => stream.after(id, *count),
                                ReadPosition::Last => stream.entries.keys().next_back().map(|id| vec![*id]),
                            };
                            ids.filter(|_| !portion.is_full()).map(|ids| portion.of(ids, |id| stream.size(id)))
                        }
                        Some(reader) if stream.groups.contains_key(&reader.group) => {
                            let after = if let ReadPosition::After(id) = valid(after)? { Some(*id) } else { None };
                            stream.deliver(reader, after, *count, setting, &mut portion)
                        }
                        Some(reader) => return no_group(NO_GROUP_TO_READ, key, &reader.group),
                    };
                    // The count does not apply to the last entry.
                    let count = if reader.is_none() && *after == Ok(ReadPosition::Last) { 1 } else { *count };
                    found.extend(ids.map(|ids| (Reply::Bytes(key.clone()), stream.show(&ids, count))));
                }
                if found.is_empty() { Reply::NullArray } else { Reply::PairMap(found) }
            }
            StreamCommand::ReadClaiming { keys, after, count, claimer } => {
                let (mut found, mut portion, reader) = (Vec::new(), setting.portion, &claimer.0);
                for (key, after) in keys.iter().zip(after) {
                    let stream = copies.entry(key).or_insert(load(key)?);
                    if !stream.groups.contains_key(&reader.group) {
                        return no_group(NO_GROUP_TO_READ, key, &reader.group);
                    }
                    let entries = match *valid(after)? {
                        ReadPosition::After(id) => {
                            let ids = stream.deliver(reader, Some(id), *count, setting, &mut portion);
                            ids.map(|ids| stream.show(&ids, *count))
                        }
                        _ => stream.deliver_claiming(claimer, *count, setting, &mut portion),
                    };
                    found.extend(entries.map(|entries| (Reply::Bytes(key.clone()), entries)));
                }
                if found.is_empty() { Reply::NullArray } else { Reply::PairMap(found) }
            }
            StreamCommand::ProbeClaiming { keys, group, min_idle_ms } => {
                let counts = keys.iter().map(|key| {
                    let stream = load(key)?;
                    let Some(state) = stream.groups.get(group) else { return no_group(NO_GROUP_TO_READ, key, group) };
                    let oldest = stream.by_age(group).first().map(|(at_ms, _)| self.context.now_ms - at_ms);
                    Ok(match (stream.after(state.last, u64::MAX), oldest) {
                        (None, Some(idle_ms)) if idle_ms >= *min_idle_ms => Reply::Integer(1),
                        (None, Some(idle_ms)) => Reply::Integer(idle_ms as i64 - *min_idle_ms as i64),
                        (new, _) => len(new.unwrap_or_default()),
                    })
                });
                Reply::Array(counts.collect::<Checked<_>>()?)
            }
            StreamCommand::LastIds { keys } => {
                Reply::Array(keys.iter().map(|key| Ok(text(load(key)?.last))).collect::<Checked<_>>()?)
            }
            StreamCommand::MissingConsumers { keys, group, consumer } => {
                let streams = keys.iter().map(load).collect::<Checked<Vec<_>>>()?;
                let groups = streams.iter().filter_map(|stream| stream.groups.get(group));
                len(groups.filter(|group| !group.consumers.contains_key(consumer)))
            }
            StreamCommand::SeeConsumer { keys, group, consumer } => {
                for key in keys {
                    let group = copies.entry(key).or_insert(load(key)?).groups.get_mut(group);
                    if let Some(group) = group.filter(|group| group.consumers.contains_key(consumer)) {
                        group.register(consumer, setting);
                    }
                }
                Reply::Written(self.context.revision)
            }
            StreamCommand::Probe { keys, group } => {
                let counts = keys.iter().map(|key| {
                    let stream = load(key)?;
                    match stream.groups.get(group) {
                        Some(group) => Ok(len(stream.after(group.last, u64::MAX).unwrap_or_default())),
                        None => no_group(NO_GROUP_TO_READ, key, group),
                    }
                });
                Reply::Array(counts.collect::<Checked<_>>()?)
            }
        };
        copies.retain(|key, copy| load(key).is_ok_and(|stored| stored != *copy));
        copies.iter().for_each(|(key, copy)| self.save(key, ValueType::Stream, copy.entries.len(), copy));
        Ok(reply)
    }
}

impl Stream {
    fn execute(&mut self, key: &Bytes, exists: bool, operation: &Op, setting: Setting) -> Checked {
        let context = setting.context;
        Ok(match operation {
            Op::Add { only_if_exists: true, .. } | Op::AddWith { only_if_exists: true, .. } if !exists => Reply::Null,
            Op::Add { id, fields, trim, .. } => {
                (self.last, self.added) = (self.new_id(*id, context.now_ms)?, self.added + 1);
                self.entries.insert(self.last, fields.iter().cloned().flat_map(<[Bytes; 2]>::from).collect());
                trim.iter().for_each(|trim| drop(self.trim(*trim, Some(self.last), setting.portion)));
                text(self.last)
            }
            &Op::AddWith { id, ref fields, trim, references, only_if_exists } => {
                let add = Op::Add { id, fields: fields.clone(), trim: None, only_if_exists };
                let reply = self.execute(key, exists, &add, setting)?;
                self.trim_with(trim, references, setting.portion);
                reply
            }
            Op::TrimWith(trim, references) => self.trim_with(*trim, *references, setting.portion),
            Op::Remove(removal) => self.remove(valid(removal)?, exists)?,
            Op::Trim(trim) => self.trim(*trim, None, setting.portion),
            Op::Delete(_) if !exists => Reply::Integer(0),
            Op::Delete(ids) => {
                let deleted = valid(ids)?.iter().filter(|id| self.entries.remove(id).is_some());
                len(deleted.inspect(|id| self.max_deleted = self.max_deleted.max(**id)))
            }
            Op::SetId { .. } | Op::Info(_) | Op::Groups | Op::Group { operation: GroupOp::Consumers, .. }
                if !exists =>
            {
                fail("no such key")?
            }
            &Op::SetId { last_id, entries_added, max_deleted_id } => {
                (self.last, self.added) = (last_id, entries_added.unwrap_or(self.added));
                if self.after(last_id, 1).is_some() {
                    return fail("The ID specified in XSETID is smaller than the target stream top item");
                } else if self.added < self.entries.len() as u64 {
                    return fail("The entries_added specified in XSETID is smaller than the target stream length");
                } else if max_deleted_id != Id::ZERO {
                    self.max_deleted = max_deleted_id;
                }
                Reply::Written(context.revision)
            }
            Op::Length => len(&self.entries),
            Op::Range { count: 0, .. } if exists => Reply::NullArray,
            Op::Range { ids, order, count } => {
                let ids = self.entries.keys().filter(|id| (ids.first..=ids.last).contains(id));
                if *order == Order::Ascending { self.show(ids, *count) } else { self.show(ids.rev(), *count) }
            }
            Op::Info(full) => self.info(*valid(full)?),
            Op::Groups => self.groups_info(None),
            Op::CreateGroup { creates_stream: false, .. } if !exists => fail(KEY_REQUIRED)?,
            Op::CreateGroup { name, progress, .. } => {
                let mut group = ConsumerGroup::default();
                let reply = group.execute(self, &GroupOp::SetId(progress.clone()), setting);
                reply.and_then(|it| {
                    self.groups.insert(name.clone(), group).map_or(Ok(it), |_| Err(CommandError::GroupExists))
                })?
            }
            Op::Group { name, operation } => match (self.groups.remove(name), operation) {
                (Some(mut group), _) => {
                    let reply = group.execute(self, operation, setting)?;
                    self.groups.extend((*operation != GroupOp::Destroy).then_some((name.clone(), group)));
                    reply
                }
                (_, GroupOp::Acknowledge(_)) => Reply::Integer(0),
                (
                    _,
                    GroupOp::Claim(_) | GroupOp::AutoClaim { .. } | GroupOp::PendingSummary | GroupOp::Pending { .. },
                ) => no_group("No such key '<key>' or consumer group '<group>'", key, name)?,
                _ if !exists => fail(KEY_REQUIRED)?,
                (_, GroupOp::Destroy) => Reply::Integer(0),
                _ => no_group("No such consumer group '<group>' for key name '<key>'", key, name)?,
            },
        })
    }

    fn new_id(&self, id: NewId, now_ms: u64) -> Checked<Id> {
        let in_ms = |ms| Id { ms, sequence: if ms == self.last.ms { self.last.sequence.wrapping_add(1) } else { 0 } };
        let id = match id {
            _ if self.last == Id::MAX => {
                fail("The stream has exhausted the last possible ID, unable to add more items")?
            }
            NewId::Automatic => in_ms(now_ms.max(self.last.ms + u64::from(self.last.sequence == u64::MAX))),
            NewId::InMs(ms) => in_ms(ms),
            NewId::Exact(id) => id,
        };
        if id > self.last {
            Ok(id)
        } else {
            fail("The ID specified in XADD is equal or smaller than the target stream top item")
        }
    }

    fn trim(&mut self, trim: Trim, added: Option<Id>, portion: Portion) -> Reply {
        let mut ids: Vec<_> = self.entries.keys().copied().collect();
        match trim.keep {
            Keep::Newest(count) => ids.truncate(ids.len().saturating_sub(count as usize)),
            Keep::From(first) => ids.retain(|id| *id < first),
        }
        ids.truncate(trim.limit.unwrap_or(u64::MAX) as usize);
        if trim.limit.is_some() && ids.len() < self.entries.len() {
            let rest = ids.split_off(ids.len() / 100 * 100);
            let guess = |id: Id| 11 + self.entries[&id].iter().map(|string| string.len() + 1).sum::<usize>();
            let size = |id: &Id| 10 + self.size(id);
            let is_measured = added.is_none_or(|id| rest.len() % 16 == 1 || rest.len() * guess(id) >= 4096);
            if is_measured && rest.iter().map(size).sum::<usize>() >= 4096 {
                ids.extend(rest);
            }
        }
        if trim.limit.is_some() && (ids.len() < self.entries.len() || !self.groups.is_empty()) {
            ids = Portion(portion.0.saturating_mul(6)).of(ids, |id| self.size(id));
        }
        len(ids.iter().filter_map(|id| self.entries.remove(id)))
    }

    /// Applies the rule for references to an entry, and returns whether that may be removed.
    fn release(&mut self, id: Id, references: References) -> bool {
        if references == References::Delete {
            self.groups.values_mut().for_each(|group| _ = group.pending.remove(&id));
        }
        references != References::Respect
            || self.groups.values().all(|it| id <= it.last && !it.pending.contains_key(&id))
    }

    fn trim_with(&mut self, trim: Trim, references: References, mut portion: Portion) -> Reply {
        let mut count = 0;
        for id in Vec::from_iter(self.entries.keys().copied()) {
            let is_excess = match trim.keep {
                Keep::Newest(kept) => self.entries.len() as u64 > kept,
                Keep::From(first) => id < first,
            };
            if is_excess && trim.limit.is_none_or(|limit| count < limit && !portion.is_full()) {
                portion.of([id], |id| self.delivered_size(id, b""));
                count += u64::from(self.release(id, references) && self.entries.remove(&id).is_some());
            }
        }
        Reply::count(count)
    }

    fn remove(&mut self, Removal { group, references, ids }: &Removal, exists: bool) -> Checked {
        let exists = group.as_ref().map_or(exists, |name| self.groups.contains_key(name));
        let mut results = Vec::new();
        for id in ids {
            results.push(Reply::Integer(match *id {
                _ if !exists => -1,
                None => fail("Invalid stream ID specified as stream command argument")?,
                Some(id) => {
                    match group.as_ref().and_then(|name| self.groups.get_mut(name)).map(|it| it.pending.remove(&id)) {
                        Some(None) => -1,
                        _ if !self.release(id, *references) => 2,
                        _ if self.entries.remove(&id).is_some() => {
                            self.max_deleted = self.max_deleted.max(id);
                            1
                        }
                        Some(_) => 1,
                        None => -1,
                    }
                }
            }));
        }
        Ok(packed(results, u64::MAX))
    }

    /// Returns the times and ids of a group's pending entries that the stream still has, the oldest first.
    fn by_age(&self, group: &Bytes) -> Vec<(u64, Id)> {
        let pending = self.groups[group].pending.iter().filter(|(id, _)| self.entries.contains_key(id));
        std::collections::BTreeSet::from_iter(pending.map(|(id, it)| (it.at_ms, *id))).into_iter().collect()
    }

    fn deliver_claiming(
        &mut self,
        (reader, min_idle_ms): &(Reader, u64),
        count: u64,
        setting: Setting,
        portion: &mut Portion,
    ) -> Option<Reply> {
        let (now_ms, mut rows) = (setting.context.now_ms, Vec::new());
        for (at_ms, id) in self.by_age(&reader.group) {
            if now_ms - at_ms >= *min_idle_ms && (rows.len() as u64) < count && !portion.is_full() {
                portion.of([id], |id| self.delivered_size(id, &reader.consumer));
                let group = self.groups.get_mut(&reader.group)?;
                let earlier = group.pending[&id].count;
                group.pending.insert(id, Pending { owner: reader.consumer.clone(), at_ms: now_ms, count: earlier + 1 });
                group.see(&reader.consumer, now_ms, true);
                rows.push((id, [now_ms - at_ms, earlier]));
            }
        }
        if let left @ 1.. = count - rows.len() as u64 {
            rows.extend(
                self.deliver(reader, None, left, setting, portion).into_iter().flatten().map(|id| (id, [0, 0])),
            );
        }
        let row =
            |(id, numbers): &(Id, [u64; 2])| Reply::Array([self.entry(*id), numbers.map(Reply::count).into()].concat());
        (!rows.is_empty()).then(|| packed(rows.iter().map(row), count))
    }

    /// Returns the bytes of an entry, or 0 if there is none.
    fn size(&self, id: &Id) -> usize {
        let encode = |fields: &Vec<Bytes>| postcard::to_vec(fields.as_chunks::<2>().0).expect("it is plain data");
        self.entries.get(id).map_or(0, |fields| encode(fields).len())
    }

    /// Returns the bytes that an entry counts in a consumer's portion.
    fn delivered_size(&self, id: &Id, consumer: &[u8]) -> usize {
        self.size(id) + consumer.len() + 992
    }

    /// Returns up to `count` of the higher ids, if there are any.
    fn after(&self, id: Id, count: u64) -> Option<Vec<Id>> {
        let mut higher = self.entries.keys().copied().filter(|other| *other > id).peekable();
        higher.peek().is_some().then(|| higher.take(count as usize).collect())
    }

    fn entry(&self, id: Id) -> Vec<Reply> {
        let fields = self.entries.get(&id).map(|fields| fields.iter().cloned().map(Reply::Bytes).collect());
        vec![text(id), fields.map_or(Reply::NullArray, Reply::Array)]
    }

    fn show<'a>(&self, ids: impl IntoIterator<Item = &'a Id>, count: u64) -> Reply {
        packed(ids.into_iter().map(|id| Reply::Array(self.entry(*id))), count)
    }

    fn entries_read(&self, id: Id, counted: Option<u64>) -> Option<u64> {
        let trimmed = self.added - self.entries.len() as u64;
        let at_end = (id == self.last).then_some(self.added);
        match self.entries.keys().next().copied() {
            _ if self.added == 0 => Some(0),
            None => counted.or((id <= self.last).then_some(self.added)),
            Some(first) if first <= self.max_deleted => counted.filter(|_| id > self.max_deleted).or(at_end),
            Some(first) => {
                counted.or(at_end).or((id < first).then_some(trimmed)).or((id == first).then_some(trimmed + 1))
            }
        }
    }

    fn deliver(
        &mut self,
        reader: &Reader,
        after: Option<Id>,
        count: u64,
        setting: Setting,
        portion: &mut Portion,
    ) -> Option<Vec<Id>> {
        let at_ms = setting.context.now_ms;
        self.groups.get_mut(&reader.group)?.register(&reader.consumer, setting);
        let group = &self.groups[&reader.group];
        let own = || group.owned(Some(&reader.consumer)).map(|(id, _)| *id);
        let ids: Vec<Id> = match after {
            Some(after) => own().filter(|id| *id > after).take(count as usize).collect(),
            None => self.after(group.last, count).filter(|_| !portion.is_full())?,
        };
        let ids = portion.of(ids, |id| self.delivered_size(id, &reader.consumer));
        let mut group = self.groups.remove(&reader.group)?;
        group.see(&reader.consumer, at_ms, after.is_none() && reader.acknowledges && !ids.is_empty());
        for &id in ids.iter().filter(|id| self.entries.contains_key(id)) {
            if after.is_none() {
                let is_consecutive = group.last > self.max_deleted && self.entries.keys().any(|id| *id <= group.last);
                let counted = group.read.filter(|_| is_consecutive);
                (group.last, group.read) = (id, self.entries_read(id, counted.map(|read| read + 1)));
            }
            if after.is_some() || reader.acknowledges {
                let count = after.map_or(1, |_| group.pending[&id].count + 1);
                group.pending.insert(id, Pending { owner: reader.consumer.clone(), at_ms, count });
            }
        }
        self.groups.insert(reader.group.clone(), group);
        Some(ids)
    }

    fn info(&self, full: Option<u64>) -> Reply {
        const NAMES: &str = "length radix-tree-keys radix-tree-nodes last-generated-id max-deleted-entry-id \
                             entries-added recorded-first-entry-id";
        let (blocks, ids) = (self.entries.len().div_ceil(100), || self.entries.keys().copied());
        let mut values = vec![len(ids()), len(0..blocks), len(0..=blocks), text(self.last), text(self.max_deleted)];
        values.extend([Reply::count(self.added), text(ids().min().unwrap_or_default())]);
        let [first, last] = [ids().min(), ids().max()].map(|id| id.map_or(Reply::Null, |id| packed(self.entry(id), 2)));
        let (names, more) = match full {
            Some(count) => ("entries groups", vec![self.show(self.entries.keys(), count), self.groups_info(full)]),
            None => ("groups first-entry last-entry", vec![len(&self.groups), first, last]),
        };
        report(&format!("{NAMES} {names}"), [values, more].concat())
    }

    fn groups_info(&self, full: Option<u64>) -> Reply {
        let reports = self.groups.iter().map(|(name, group)| {
            let (name, read) = (Reply::Bytes(name.clone()), group.read.map_or(Reply::Null, Reply::count));
            let lag = self.entries_read(group.last, group.read);
            let lag = lag.map_or(Reply::Null, |read| Reply::Integer(self.added as i64 - read as i64));
            let has_all_ahead = self.entries.keys().all(|id| *id > group.last && *id > self.max_deleted);
            let lag = if has_all_ahead { len(&self.entries) } else { lag };
            let Some(count) = full else {
                let values = [name, len(&group.consumers), len(&group.pending), text(group.last), read, lag];
                return report("name consumers pending last-delivered-id entries-read lag", values);
            };
            let rows = |owner| packed(group.owned(owner).map(|(id, it)| it.row(*id, owner.is_none(), it.at_ms)), count);
            let consumers = group.consumers.iter().map(|(name, consumer)| {
                let (owned, rows) = (len(group.owned(Some(name))), rows(Some(name)));
                let (name, seen) = (Reply::Bytes(name.clone()), Reply::count(consumer.seen_ms));
                let active = consumer.active_ms.map_or(Reply::Integer(-1), Reply::count);
                report("name seen-time active-time pel-count pending", [name, seen, active, owned, rows])
            });
            let consumers = Reply::Array(consumers.collect());
            let values = [name, text(group.last), read, lag, len(&group.pending), rows(None), consumers];
            report("name last-delivered-id entries-read lag pel-count pending consumers", values)
        });
        Reply::Array(reports.collect())
    }
}

impl Pending {
    fn row(&self, id: Id, with_owner: bool, time: u64) -> Reply {
        let owner = with_owner.then(|| Reply::Bytes(self.owner.clone()));
        Reply::Array([text(id)].into_iter().chain(owner).chain([time, self.count].map(Reply::count)).collect())
    }
}

impl ConsumerGroup {
    fn see(&mut self, name: &Bytes, seen_ms: u64, is_active: bool) {
        let active_ms = is_active.then_some(seen_ms).or_else(|| self.consumers.get(name)?.active_ms);
        self.consumers.insert(name.clone(), Consumer { seen_ms, active_ms });
    }

    fn register(&mut self, name: &Bytes, Setting { context: Context { now_ms, .. }, .. }: Setting) {
        if self.consumers.get(name).is_none_or(|it| now_ms >= it.seen_ms + 2000) {
            self.see(name, now_ms, false);
        }
    }

    fn owned(&self, owner: Option<&Bytes>) -> impl Iterator<Item = (&Id, &Pending)> {
        self.pending.iter().filter(move |(_, it)| owner.is_none_or(|owner| it.owner == owner))
    }

    fn execute(&mut self, stream: &Stream, operation: &GroupOp, setting: Setting) -> Checked {
        let Setting { context: Context { revision, now_ms, .. }, mut portion, .. } = setting;
        Ok(match operation {
            GroupOp::SetId(progress) => {
                (self.last, self.read) =
                    valid(progress).map(|it| (it.last_id.unwrap_or(stream.last), it.entries_read))?;
                Reply::Written(revision)
            }
            GroupOp::Destroy => Reply::Integer(1),
            GroupOp::CreateConsumer(name) => {
                len((!self.consumers.contains_key(name)).then(|| self.see(name, now_ms, false)))
            }
            GroupOp::DeleteConsumer(name) => {
                self.consumers.remove(name);
                len(self.pending.extract_if(.., |_, it| it.owner == name))
            }
            GroupOp::Acknowledge(ids) => len(valid(ids)?.iter().filter_map(|id| self.pending.remove(id))),
            GroupOp::Claim(arguments) => {
                let (claim, ids, last) = valid(arguments)?;
                self.last = self.last.max(*last);
                self.register(&claim.consumer, setting);
                let mut claimed = Vec::new();
                for id in ids {
                    if !portion.is_full()
                        && let Some(reply) = self.claim(stream, claim, *id, now_ms)
                    {
                        claimed.push(reply);
                        portion.of((!claim.only_ids).then_some(*id), |id| stream.size(id));
                    }
                }
                packed(claimed, u64::MAX)
            }
            &GroupOp::AutoClaim { ref claim, start, count } => {
                self.register(&claim.consumer, setting);
                let (mut next, mut claimed, mut dropped) = (Id::ZERO, Vec::new(), Vec::new());
                for (examined, id) in (0..).zip(Vec::from_iter(self.pending.range(start..).map(|(id, _)| *id))) {
                    if examined / 10 == count || (claimed.len() + dropped.len()) as u64 == count || portion.is_full() {
                        next = id;
                        break;
                    }
                    portion.of([id], |id| stream.delivered_size(id, &claim.consumer));
                    claimed.extend(self.claim(stream, claim, id, now_ms));
                    dropped.extend((!self.pending.contains_key(&id)).then(|| text(id)));
                }
                Reply::Array(vec![text(next), packed(claimed, count), packed(dropped, count)])
            }
            GroupOp::PendingSummary => {
                let mut shares = BTreeMap::new();
                self.pending.values().for_each(|it| *shares.entry(it.owner.clone()).or_insert(0_u64) += 1);
                let row =
                    |(name, count): (_, u64)| Reply::Array([name, count.to_string().into()].map(Reply::Bytes).into());
                let (rows, ids) =
                    (Reply::Array(shares.into_iter().map(row).collect()), || self.pending.keys().copied());
                let [first, last] = [ids().min(), ids().max()].map(|id| id.map_or(Reply::Null, text));
                Reply::Array(vec![
                    len(ids()),
                    first,
                    last,
                    if self.pending.is_empty() { Reply::NullArray } else { rows },
                ])
            }
            GroupOp::Pending { ids, count, consumer, min_idle_ms } => {
                let all = self.owned(consumer.as_ref()).map(|(id, it)| (*id, it, now_ms.saturating_sub(it.at_ms)));
                let all = all.filter(|(id, _, idle_ms)| (ids.first..=ids.last).contains(id) && idle_ms >= min_idle_ms);
                packed(all.map(|(id, it, idle_ms)| it.row(id, true, idle_ms)), *count)
            }
            GroupOp::Consumers => Reply::Array(Vec::from_iter(self.consumers.iter().map(|(name, consumer)| {
                let since = |at_ms| Reply::count(now_ms.saturating_sub(at_ms));
                let (idle, inactive) = (since(consumer.seen_ms), consumer.active_ms.map_or(Reply::Integer(-1), since));
                report(
                    "name pending idle inactive",
                    [Reply::Bytes(name.clone()), len(self.owned(Some(name))), idle, inactive],
                )
            }))),
        })
    }

    fn claim(&mut self, stream: &Stream, claim: &Claim, id: Id, now_ms: u64) -> Option<Reply> {
        if !stream.entries.contains_key(&id) {
            return self.pending.remove(&id).and(None);
        }
        let count = match self.pending.get(&id) {
            Some(old) => (now_ms.saturating_sub(old.at_ms) >= claim.min_idle_ms).then_some(old.count)?,
            None => claim.is_forced.then_some(1)?,
        };
        let at_ms = match claim.time {
            Some(DeliveryTime::AgoMs(ms)) if (0..=now_ms as i64).contains(&ms) => now_ms - ms as u64,
            Some(DeliveryTime::AtMs(ms)) if (0..=now_ms as i64).contains(&ms) => ms as u64,
            _ => now_ms,
        };
        let count = claim.deliveries.unwrap_or(count + u64::from(!claim.only_ids));
        self.pending.insert(id, Pending { owner: claim.consumer.clone(), at_ms, count });
        self.see(&claim.consumer, now_ms, true);
        Some(if claim.only_ids { text(id) } else { Reply::Array(stream.entry(id)) })
    }
}
