//! Reads the keys of a Redis or Skink server in bounded memory, and rejects those that Skink cannot hold.
//!
//! `scan` lists keys, and `describe` finds their types and sizes. `read_small` reads many small keys at a time. `read`
//! reads any other key, and any for which that fails, on its own and in pages; only that path explains an error.
//! `describe_with_payloads` gets the values of tiny keys along with their descriptions, for the next `read_small`.

use super::dumped;
use super::libraries::{self, Libraries};
use super::writers::{WriterDetector, ask_info};
use crate::client::info::Info;
use crate::client::{Budget, Client, Collection, ErrorCode, Reply, elements_of};
use crate::dump::pages::PageError::{self, Refused, Unexpected, Unsupported};
use crate::dump::{Part, Rebuild, Value, check_lengths, pages};
use skink_commands::command::{MAX_KEY_LEN, MAX_REPLY_LEN, max_member_len};
use skink_commands::key::{Paging, ValueType};
use std::cell::Cell;
use std::time::SystemTime;

/// About this many bytes of small keys are read together.
pub const GROUP_BYTES: u64 = 4 << 20;
/// The most elements, and estimated bytes, of a small key.
const SMALL_LEN: u64 = 512;
const SMALL_BYTES: u64 = 1 << 20;
/// The estimated bytes of an element, if the server does not tell.
const ELEMENT_BYTES: u64 = 1024;
/// The replies to a pipeline may take this many bytes besides one of the longest values.
const REPLY_BYTES: usize = 16 << 20;
/// With `COUNT 1`, a scan still returns a whole bucket of a hash table, which can have this many elements in Valkey.
const BUCKET_LEN: usize = 24;
/// Requests of this many bytes fit in the socket's buffers, even if the server waits for its replies to be read.
const REQUEST_BYTES: u64 = 64 << 10;
/// Redis does not wait for that, but queues its replies.
const SOURCE_REQUEST_BYTES: u64 = 1 << 20;
/// The keys in a page of a scan: as many as have these bytes, judging by the page before, but within these limits.
const SCAN_BYTES: usize = 256 << 10;
const MIN_SCAN_COUNT: usize = 1000;
const MAX_SCAN_COUNT: usize = 4000;
const EXPIRING_MEMBERS: &str =
    "the set has members that expire, which Skink lacks; --accept lost-expiries copies it without their expiry times";

/// What is known about a key before its value is read.
pub struct KeyInfo {
    pub key: Vec<u8>,
    pub expires_at_ms: Option<u64>,
    /// The error says why the key cannot be copied.
    pub shape: Result<Shape, String>,
    /// The source's `DUMP` of a small key, until it is first read there.
    payload: Cell<Option<Vec<u8>>>,
}

/// The type and size of a value.
#[derive(Clone, Copy)]
pub struct Shape {
    pub value_type: ValueType,
    /// The number of elements, or of bytes in a string.
    pub size: u64,
    /// The estimated size of the whole value.
    pub bytes: u64,
}

impl KeyInfo {
    /// Returns the shape of a key that is read whole.
    pub fn small(&self) -> Option<&Shape> {
        let has_few_elements = |shape: &Shape| shape.value_type == ValueType::String || shape.size <= SMALL_LEN;
        self.shape.as_ref().ok().filter(|shape| shape.bytes <= SMALL_BYTES && has_few_elements(shape))
    }

    /// Returns whether this is a collection, such as a set, that is too large to keep an order.
    pub fn is_unordered(&self) -> bool {
        self.shape.as_ref().is_ok_and(|it| it.value_type.info().page_command.1 == Paging::Cursor && it.size > SMALL_LEN)
    }

    /// Returns about how many bytes [`Keyspace::read_small`] reads for this key, with 64 extra for each element.
    pub fn small_bytes(&self) -> u64 {
        self.small().map_or(0, |shape| shape.bytes + 64 * shape.size.min(SMALL_LEN))
    }
}

/// The position of a scan of all keys.
pub struct Scan {
    /// `None` at the end.
    cursor: Option<u64>,
    pages_left: u64,
    /// The number of keys to ask for.
    count: usize,
    /// Longer keys are truncated to this many bytes.
    key_len: usize,
}

impl Scan {
    /// Starts the scan of a database with about `size` keys.
    pub fn new(size: u64) -> Scan {
        let pages_left = size.saturating_add(pages::SPARE_PAGES);
        Scan { cursor: Some(0), pages_left, count: MIN_SCAN_COUNT, key_len: MAX_KEY_LEN + 1 }
    }

    /// Starts a scan that does not truncate overlong keys.
    pub fn of_whole_keys(size: u64) -> Scan {
        Scan { key_len: usize::MAX, ..Scan::new(size) }
    }
}

/// The selected database of a connection.
pub struct Keyspace<'a> {
    pub client: &'a mut Client,
    /// The destination's limit, in bytes.
    pub max_value_len: usize,
    /// Whether the server can expire the fields of a hash.
    pub has_field_expiry: bool,
    /// Whether to reject the sets that have members which expire.
    pub checks_member_expiry: bool,
    /// This is added to the server's time and to its expiry times, to express them by the destination's clock.
    pub shift_ms: i64,
    /// Whether this is the source, which is Redis, and whose values the payloads of [`KeyInfo`] have.
    pub is_source: bool,
    /// For the source: what detects other clients that write to it during the import, and the number of this database.
    pub detector: Option<(&'a mut WriterDetector, u32)>,
}

impl<'a> Keyspace<'a> {
    /// Returns a reader that looks neither for writers nor for elements that expire.
    pub fn of(client: &'a mut Client, max_value_len: usize) -> Keyspace<'a> {
        let (has_field_expiry, checks_member_expiry, is_source) = (false, false, false);
        Keyspace {
            client,
            max_value_len,
            has_field_expiry,
            checks_member_expiry,
            is_source,
            shift_ms: 0,
            detector: None,
        }
    }
}

impl Keyspace<'_> {
    /// Limits replies to the size of `values` of the longest values, plus [`REPLY_BYTES`]. A longer string is truncated
    /// to one byte over the limit, so that the length check still rejects it.
    fn budget(&self, values: usize) -> Budget {
        Budget { string: self.max_value_len + 1, total: REPLY_BYTES + values * self.max_value_len }
    }

    /// Returns a reply to each request, which is null for an empty one. Fails on errors that concern the whole server.
    pub fn pipeline<'a>(&mut self, requests: impl Iterator<Item = Vec<&'a [u8]>>) -> Result<Vec<Reply>, PageError> {
        // Every group of small keys and every part of a large one passes here.
        if self.detector.as_ref().is_some_and(|(detector, _)| detector.is_due()) {
            self.check_writers()?;
        }
        let requests = Vec::from_iter(requests);
        let mut budget = self.budget(1);
        let mut all = Vec::new();
        let len = |request: &Vec<&[u8]>| request.iter().map(|word| word.len() as u64 + 10).sum();
        for group in groups(&requests, if self.is_source { SOURCE_REQUEST_BYTES } else { REQUEST_BYTES }, len) {
            let sent = group.iter().filter(|request| !request.is_empty()).cloned();
            let mut replies = self.client.pipeline_within(sent, &mut budget)?.into_iter();
            for request in group {
                let reply = if request.is_empty() { None } else { replies.next() };
                match reply {
                    Some(Reply::Error(text)) if !concerns_request(&text) => return Err(Refused(text)),
                    reply => all.push(reply.unwrap_or(Reply::Null)),
                }
            }
        }
        Ok(all)
    }

    /// Sends one request. An error reply is [`Refused`].
    pub fn request(&mut self, request: &[&[u8]]) -> Result<Reply, PageError> {
        let values = if matches!(request, [command, .., b"1"] if is_scan(command)) { BUCKET_LEN } else { 1 };
        self.request_within(request, self.budget(values))
    }

    /// Sends one request within `budget`. A reply to `TIME` is converted to the destination's clock.
    fn request_within(&mut self, request: &[&[u8]], mut budget: Budget) -> Result<Reply, PageError> {
        match self.client.pipeline_within([request.to_vec()].into_iter(), &mut budget)?.pop().ok_or(Unexpected)? {
            reply if request == [b"TIME"] => {
                // The ACL category `@read` lacks `TIME`, so the local clock stands in.
                let local_ms = || SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64;
                let now_ms = self.shifted(reply.time_ms().unwrap_or_else(local_ms));
                let parts = [now_ms / 1000, now_ms % 1000 * 1000];
                Ok(Reply::Array(parts.map(|part| Reply::Bulk(part.to_string().into())).into()))
            }
            Reply::Error(text) => Err(Refused(text)),
            reply => Ok(reply),
        }
    }

    fn shifted(&self, time_ms: u64) -> u64 {
        time_ms.saturating_add_signed(self.shift_ms).clamp(1, i64::MAX.unsigned_abs())
    }

    /// Returns whether the server knows a command, even if this user may not run it.
    pub fn knows(&mut self, request: &[&[u8]]) -> Result<bool, PageError> {
        match self.pipeline([request.to_vec()].into_iter()) {
            Err(Refused(text)) if ErrorCode::of(&text) == ErrorCode::Moved => Ok(true),
            replies => Ok(!matches!(&replies?[..], [Reply::Error(text)] if ErrorCode::of(text) == ErrorCode::Generic)),
        }
    }

    /// Returns whether the server is Skink, by a subcommand that only Skink has.
    pub fn is_skink(&mut self) -> Result<bool, PageError> {
        self.knows(&[b"CLIENT", b"STALE-READS", b"OFF"])
    }

    /// Returns the default sections of `INFO`.
    pub fn info(&mut self) -> Result<Info, PageError> {
        self.ask_info(&[b"INFO"])
    }

    /// Returns all sections of `INFO`, which include the counts of commands.
    pub fn statistics(&mut self) -> Result<Info, PageError> {
        self.ask_info(&[b"INFO", b"all"])
    }

    fn ask_info(&mut self, request: &[&[u8]]) -> Result<Info, PageError> {
        match ask_info(self.client, request) {
            Err(Refused(_) | Unexpected) => Ok(Info::default()),
            info => info,
        }
    }

    /// Fails with [`PageError::Written`] if this is the source, and a client has certainly written to it.
    pub fn check_writers(&mut self) -> Result<(), PageError> {
        let Some((detector, database)) = &mut self.detector else { return Ok(()) };
        let mut server = Keyspace { client: self.client, detector: None, ..*self };
        if detector.info().counts_changes() {
            detector.check_info(server.info()?)?;
        }
        detector.check_size(*database, server.size()?)
    }

    /// Returns the function libraries. The result is `None` if the server refuses to list them.
    pub fn libraries(&mut self) -> Result<Option<Libraries>, PageError> {
        match self.request(&libraries::LIST) {
            Err(Refused(text)) if concerns_request(&text) => Ok(None),
            reply => libraries::parse(&reply?).map(Some).ok_or(Unexpected),
        }
    }

    /// Returns the number of keys.
    pub fn size(&mut self) -> Result<u64, PageError> {
        unsigned(&self.request(&[b"DBSIZE"])?).ok_or(Unexpected)
    }

    /// Returns the next keys, which can repeat earlier ones, or `None` at the end.
    pub fn scan(&mut self, scan: &mut Scan) -> Result<Option<Vec<Vec<u8>>>, PageError> {
        let Some(cursor) = scan.cursor else { return Ok(None) };
        scan.pages_left = scan.pages_left.checked_sub(1).ok_or(Unexpected)?;
        let budget = Budget { string: scan.key_len, total: REPLY_BYTES + MAX_REPLY_LEN };
        let (position, count) = (cursor.to_string(), scan.count.to_string());
        let reply = self.request_within(&[b"SCAN", position.as_bytes(), b"COUNT", count.as_bytes()], budget)?;
        let Some([next, keys]) = reply.items() else { return Err(Unexpected) };
        let next = next.number().filter(|next| *next == 0 || *next != cursor).ok_or(Unexpected)?;
        scan.cursor = (next != 0).then_some(next);
        let keys = Vec::from_iter(elements_of(ValueType::List, keys.clone()).ok_or(Unexpected)?.into_iter().flatten());
        let fitting = SCAN_BYTES * keys.len() / keys.iter().map(Vec::len).sum::<usize>().max(1);
        scan.count = fitting.clamp(MIN_SCAN_COUNT, MAX_SCAN_COUNT);
        Ok(Some(keys))
    }

    /// Like [`Keyspace::describe`], for keys that are about to be read. It tries `DUMP` while `may_dump` is set, and
    /// clears that if the server refuses every one.
    pub fn describe_with_payloads(&mut self, keys: &[Vec<u8>], may_dump: &mut bool) -> Result<Vec<KeyInfo>, PageError> {
        let asked = keys.iter().map(|key| match *may_dump && is_whole(key) {
            true => vec![b"MEMORY".as_slice(), b"USAGE", key],
            false => vec![],
        });
        let usages = self.pipeline(asked)?;
        let requests = keys.iter().zip(&usages).flat_map(|(key, usage)| match unsigned(usage) {
            Some(..=dumped::MAX_USAGE) => [vec![b"DUMP".as_slice(), key], vec![b"PEXPIRETIME", key]],
            _ => Default::default(),
        });
        let mut replies = self.pipeline(requests)?;
        let is_refused = usages.iter().chain(&replies).any(|reply| matches!(reply, Reply::Error(_)));
        let (mut infos, mut others) = (Vec::new(), Vec::new());
        for (key, replies) in keys.iter().zip(replies.as_chunks_mut().0) {
            if let [Reply::Bulk(payload), expiry @ Reply::Integer(-1..)] = replies
                && let Some((value_type, count, bytes)) = dumped::measure(payload)
            {
                let size = if value_type == ValueType::String { bytes } else { count };
                let info = self.key_info(key, expiry, self.shape(value_type, size, Some(bytes)));
                // No known encoding has the expiries of a set's members, so those must be asked for.
                let is_complete = !(value_type == ValueType::Set && self.checks_member_expiry);
                info.payload.set(info.small().filter(|_| is_complete).map(|_| std::mem::take(payload)));
                infos.push(info);
            } else {
                others.push(key.clone());
            }
        }
        *may_dump &= !(is_refused && infos.is_empty());
        infos.extend(self.describe(&others)?);
        Ok(infos)
    }

    /// Describes those of the keys that exist.
    pub fn describe(&mut self, keys: &[Vec<u8>]) -> Result<Vec<KeyInfo>, PageError> {
        self.describe_as(keys, true)
    }

    /// Like [`Keyspace::describe`]. Unless it `weighs` collections, their bytes are a guess.
    pub fn describe_as(&mut self, keys: &[Vec<u8>], weighs: bool) -> Result<Vec<KeyInfo>, PageError> {
        let requests = keys.iter().map(|key| if is_whole(key) { vec![b"TYPE".as_slice(), key] } else { vec![] });
        let types = self.pipeline(requests)?;
        let requests = keys.iter().zip(&types).flat_map(|(key, name)| -> [Vec<&[u8]>; 3] {
            let expiry = vec![b"PEXPIRETIME".as_slice(), key];
            match value_type(name).map(|it| (it, vec![it.info().size_command.as_bytes(), key])) {
                None if !is_whole(key) => Default::default(),
                None => [expiry, vec![], vec![]],
                Some((value_type, size)) if value_type == ValueType::String || !weighs => [expiry, size, vec![]],
                Some((_, size)) => [expiry, size, vec![b"MEMORY", b"USAGE", key]],
            }
        });
        let replies = self.pipeline(requests)?;
        let mut infos = Vec::new();
        for ((key, name), [expiry, size, bytes]) in keys.iter().zip(&types).zip(replies.as_chunks().0) {
            let error = [name, expiry, size].into_iter().find(|reply| matches!(reply, Reply::Error(_)));
            let shape = if !is_whole(key) {
                Err(format!("the key is longer than {MAX_KEY_LEN} bytes; rename it"))
            } else if let Some(error) = error {
                Err(error.to_string())
            } else if *expiry == Reply::Integer(-2) || name.to_string() == "none" {
                continue;
            } else if !matches!(expiry, Reply::Integer(-1..)) {
                return Err(Unexpected);
            } else if let Some(value_type) = value_type(name) {
                self.shape(value_type, unsigned(size).ok_or(Unexpected)?, unsigned(bytes))
            } else {
                Err(format!("Skink lacks the type {name}"))
            };
            infos.push(self.key_info(key, expiry, shape));
        }
        Ok(infos)
    }

    fn key_info(&self, key: &[u8], expiry: &Reply, shape: Result<Shape, String>) -> KeyInfo {
        let expires_at_ms = unsigned(expiry).map(|at_ms| self.shifted(at_ms));
        KeyInfo { key: key.into(), expires_at_ms, shape, payload: Cell::new(None) }
    }

    fn shape(&self, value_type: ValueType, size: u64, memory_usage: Option<u64>) -> Result<Shape, String> {
        let bytes = match value_type {
            ValueType::String if size > self.max_value_len as u64 => return Err(self.too_long()),
            ValueType::String => size,
            _ => memory_usage.unwrap_or(size.saturating_mul(ELEMENT_BYTES)),
        };
        Ok(Shape { value_type, size, bytes })
    }

    /// Returns the whole value of each key, or `None` if it needs [`Keyspace::read`].
    pub fn read_small(&mut self, infos: &[KeyInfo]) -> Result<Vec<Option<Value>>, PageError> {
        let expiry = |at_ms| if self.has_field_expiry { self.shifted(at_ms) } else { 0 };
        let decode = |info: &KeyInfo| {
            let value = dumped::decode(&self.is_source.then(|| info.payload.take())??, expiry)?;
            self.check(&value, &mut Rebuild::default()).ok().map(|()| value)
        };
        let values = Vec::from_iter(infos.iter().map(decode));
        let others = Vec::from_iter(infos.iter().zip(&values).filter(|it| it.1.is_none()).map(|(info, _)| info));
        let mut others = self.ask_small(&others)?.into_iter();
        Ok(values.into_iter().map(|value| value.or_else(|| others.next()?)).collect())
    }

    /// Does [`Keyspace::read_small`] with the commands of each type.
    fn ask_small(&mut self, infos: &[&KeyInfo]) -> Result<Vec<Option<Value>>, PageError> {
        let count = SMALL_LEN.to_string();
        let requests = infos.iter().map(|info| -> Vec<&[u8]> {
            match info.small().map(|shape| shape.value_type) {
                // A stream has more than its entries.
                Some(ValueType::Stream) => vec![b"XINFO", b"STREAM", &info.key, b"FULL", b"COUNT", count.as_bytes()],
                Some(value_type) => {
                    let (command, options) = value_type.info().read_command;
                    let options = options.iter().map(|option| option.as_bytes());
                    [command.as_bytes(), info.key.as_slice()].into_iter().chain(options).collect()
                }
                None => vec![],
            }
        });
        let replies = self.pipeline(requests)?;
        let decode = |(info, reply): (&KeyInfo, Reply)| {
            let value = match (info.small()?.value_type, reply) {
                (ValueType::String, Reply::Bulk(string)) => Value::String(string),
                (ValueType::String, _) => return None,
                (value_type, reply) => {
                    let elements = match value_type {
                        ValueType::Stream => pages::whole_stream(&reply, self.shift_ms).ok()?,
                        _ => elements_of(value_type, reply)?,
                    };
                    Value::Part(Part { value_type, number: 1, is_last: true, elements })
                }
            };
            self.check(&value, &mut Rebuild::default()).ok().map(|()| value)
        };
        let mut values: Vec<_> = infos.iter().copied().zip(replies).map(decode).collect();
        let checks = self.read_expiries(infos.iter().copied().zip(values.iter_mut().map(Option::as_mut)))?;
        Ok(values.into_iter().zip(checks).map(|(value, check)| check.ok().and(value)).collect())
    }

    /// Passes a value of any size to `write`, in parts that the destination accepts.
    pub fn read<E: From<PageError>>(
        &mut self,
        info: &KeyInfo,
        write: &mut dyn FnMut(Value) -> Result<(), E>,
    ) -> Result<(), E> {
        let Shape { value_type, size, bytes } = info.shape.clone().map_err(Unsupported)?;
        // Reading a page and checking a part take turns on the connection.
        let this = std::cell::RefCell::new(self);
        let mut rebuild = Rebuild::default();
        let mut source = |request: &[&[u8]]| this.borrow_mut().request(request);
        let mut checked = |mut value: Value| {
            let mut this = this.borrow_mut();
            this.check(&value, &mut rebuild)?;
            this.read_expiries([(info, Some(&mut value))].into_iter())?.pop().transpose()?;
            write(value)
        };
        if value_type == ValueType::String {
            let Reply::Bulk(string) = source(&[b"GET", &info.key])? else { return Err(Unexpected.into()) };
            return checked(Value::String(string));
        }
        pages::read(&mut source, &info.key, Collection { value_type, size, elements: None }, bytes, &mut checked)
    }

    /// Returns the first of these keys that is a set with members which expire.
    pub fn find_expiring_set(&mut self, mut infos: Vec<KeyInfo>) -> Result<Option<Vec<u8>>, PageError> {
        infos.retain(|info| matches!(info.shape, Ok(Shape { value_type: ValueType::Set, .. })));
        for infos in groups(&infos, GROUP_BYTES, KeyInfo::small_bytes) {
            for (info, _) in infos.iter().zip(self.read_small(infos)?).filter(|(_, value)| value.is_none()) {
                match self.read(info, &mut |_| Ok(())) {
                    Err(Unsupported(reason)) if reason == EXPIRING_MEMBERS => return Ok(Some(info.key.clone())),
                    Err(error) if !concerns_key(&error) => return Err(error),
                    _ => {}
                }
            }
        }
        Ok(None)
    }

    /// Checks that the destination would accept a value. `rebuild` has seen the earlier parts of its collection.
    fn check(&self, value: &Value, rebuild: &mut Rebuild) -> Result<(), PageError> {
        match value {
            Value::String(string) if string.len() > self.max_value_len => Err(Unsupported(self.too_long())),
            Value::String(_) | Value::Library(_) => Ok(()),
            Value::Part(part) if part.elements.is_empty() => Err(Unexpected),
            Value::Part(Part { value_type, elements, .. }) => {
                check_lengths(*value_type, elements, self.max_value_len).map_err(|_| Unsupported(self.too_long()))?;
                rebuild.check(*value_type, elements).map_err(|_| Unexpected)
            }
        }
    }

    fn too_long(&self) -> String {
        format!(
            "a value or element is longer than {} bytes, or a field or member than {}; raise the destination's \
             --max-value-mb",
            self.max_value_len,
            max_member_len(self.max_value_len)
        )
    }

    /// Adds their expiry times to the fields of hashes, and checks that the members of sets have none. Returns a result
    /// for each value.
    fn read_expiries<'a>(
        &mut self,
        values: impl Iterator<Item = (&'a KeyInfo, Option<&'a mut Value>)>,
    ) -> Result<Vec<Result<(), PageError>>, PageError> {
        let may_expire = |part: &Part| match part.value_type {
            ValueType::Hash => self.has_field_expiry,
            ValueType::Set => self.checks_member_expiry,
            _ => false,
        };
        let parts = Vec::from_iter(values.map(|(info, value)| match value {
            Some(Value::Part(part)) if may_expire(part) => Some((&info.key, part.elements.len().to_string(), part)),
            _ => None,
        }));
        let replies = self.pipeline(parts.iter().map(|part| match part {
            Some((key, count, part)) if part.value_type == ValueType::Set => {
                let members = part.elements.iter().flatten().map(Vec::as_slice);
                [b"SPEXPIRETIME".as_slice(), key, b"MEMBERS", count.as_bytes()].into_iter().chain(members).collect()
            }
            Some((key, count, part)) => pages::field_expiry_request(key, count, &part.elements),
            None => Vec::new(),
        }))?;
        let results = parts.into_iter().zip(replies).map(|(part, reply)| match part {
            Some((.., part)) if part.value_type == ValueType::Set => check_member_expiries(reply),
            Some((.., part)) => pages::add_field_expiries(&mut part.elements, reply, self.shift_ms),
            None => Ok(()),
        });
        Ok(results.collect())
    }
}

/// Returns whether a scan has not truncated a key. If it has, the rest may have another server's slot.
fn is_whole(key: &[u8]) -> bool {
    key.len() <= MAX_KEY_LEN
}

/// Fails unless a reply to `SPEXPIRETIME` says of each member that it exists and does not expire.
fn check_member_expiries(reply: Reply) -> Result<(), PageError> {
    match reply {
        Reply::Error(text) => Err(Refused(text)),
        Reply::Array(times) if times.iter().all(|time| *time == Reply::Integer(-1)) => Ok(()),
        Reply::Array(times) if times.iter().any(|it| unsigned(it).is_some()) => {
            Err(Unsupported(EXPIRING_MEMBERS.into()))
        }
        _ => Err(Unexpected),
    }
}

/// Returns whether an error reply concerns one request, unlike `LOADING`, for example.
pub fn concerns_request(error: &str) -> bool {
    matches!(ErrorCode::of(error), ErrorCode::Generic | ErrorCode::NoPerm | ErrorCode::WrongType | ErrorCode::NoGroup)
}

/// Returns whether other keys can still be read after this error.
pub fn concerns_key(error: &PageError) -> bool {
    match error {
        PageError::Client(_) | PageError::Written => false,
        Refused(text) => concerns_request(text),
        Unsupported(_) | Unexpected => true,
    }
}

/// Splits items into runs whose weights add up to at most `limit`, or that have one item.
pub fn groups<T>(mut items: &[T], limit: u64, weight: impl Fn(&T) -> u64) -> impl Iterator<Item = &[T]> {
    std::iter::from_fn(move || {
        let mut total = 0;
        let fitting = items.iter().take_while(|item| {
            total += weight(item);
            total <= limit
        });
        items.split_off(..fitting.count().max(1))
    })
}

/// Returns an integer that is not negative.
pub fn unsigned(reply: &Reply) -> Option<u64> {
    if let Reply::Integer(number) = reply { u64::try_from(*number).ok() } else { None }
}

fn value_type(reply: &Reply) -> Option<ValueType> {
    let Reply::Status(name) = reply else { return None };
    ValueType::from_name(name).filter(|it| !it.is_opaque())
}

/// Returns whether a command reads a collection with a cursor.
fn is_scan(command: &[u8]) -> bool {
    let mut pagers = ValueType::COLLECTIONS.into_iter().map(|value_type| value_type.info().page_command);
    pagers.any(|(name, paging)| paging == Paging::Cursor && name.as_bytes() == command)
}
