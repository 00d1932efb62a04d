//! The command table: each command's metadata, and lookup by name. A *row* is the entry of one command. The modules in
//! `commands` build theirs with `Row`, which yields a `CommandSpec`.
//!
//! Lookup takes constant time and does not allocate. The first 16 bytes of the upper-cased name are packed into an
//! integer and hashed into a table that is built at compile time.

use super::arguments::ArgumentReader;
use super::commands::FAMILIES;
use super::key_specs::{KeySpec, NONE, READS_ONE_KEY, WRITES_ONE_KEY};
use super::rules::{ON_KEYS, REPORT, Rules, SCRIPT_CALL};
use super::{ConnectionRequest, Request, RequestError, command_info};
use crate::resp::Arguments;
use rustc_hash::FxHashMap;
use std::sync::LazyLock;

/// A command's metadata and parser.
pub struct CommandSpec {
    /// The lower-case name. A subcommand's includes its parent's (`client|setname`).
    pub name: &'static str,
    /// The arguments after the name, in the notation of [`syntax`](super::syntax): `key [key ...]`.
    pub syntax: &'static str,
    /// The number of arguments, including the names; `-n` means at least `n`.
    pub arity: i32,
    /// The command's flags.
    pub flags: Flags,
    /// When and where it runs.
    pub rules: Rules,
    /// Which arguments may be passwords.
    pub secrets: Secrets,
    /// Which arguments are keys.
    pub keys: &'static [KeySpec],
    /// The release that added the command.
    pub since: Release,
    /// The Redis command group.
    pub group: &'static str,
    /// A one-line description.
    pub summary: &'static str,
    /// Its subcommands.
    pub subcommands: &'static [CommandSpec],
    parser: AnyParser,
    /// The ACL categories of the command and its subcommands, if they do not follow from the flags and the group.
    pub(super) categories: Option<&'static [&'static str]>,
    /// The number of arguments that make up the name.
    pub(super) words: u8,
    /// A hash of the name, which identifies the command in `CommandSpec::index`.
    fingerprint: u64,
}

/// Parses the arguments after the command and subcommand names.
type Parser<T> = fn(ArgumentReader) -> Result<T, RequestError>;
pub(super) type Parsed = Result<Request, RequestError>;
pub(super) type Requested = Result<ConnectionRequest, RequestError>;

enum AnyParser {
    /// For a command on keys or a script call.
    Data(Parser<Request>),
    Connection(Parser<ConnectionRequest>),
}

/// The arguments of a command that must not be shown to other clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Secrets {
    /// There are none.
    None,
    /// Those from this position on. The command name is at position 0.
    From(u8),
    /// Those after the name of a setting that may be a password.
    Settings,
}

/// A release of Skink.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Release {
    /// 0.2.0.
    V0_2,
    /// 0.3.0.
    V0_3,
    /// 0.4.0.
    V0_4,
    /// 0.5.0.
    V0_5,
    /// 0.6.0.
    V0_6,
    /// 0.7.0.
    V0_7,
}

impl Release {
    /// Returns its version number.
    pub fn name(self) -> &'static str {
        match self {
            Release::V0_2 => "0.2.0",
            Release::V0_3 => "0.3.0",
            Release::V0_4 => "0.4.0",
            Release::V0_5 => "0.5.0",
            Release::V0_6 => "0.6.0",
            Release::V0_7 => "0.7.0",
        }
    }
}

/// A set of command flags.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Flags(u32);

impl Flags {
    /// The empty set.
    pub const NONE: Flags = Flags(0);
    /// The command may change the state.
    pub const WRITE: Flags = Flags(1);
    /// The command reads the state without changing it.
    pub const READ_ONLY: Flags = Flags(1 << 1);
    /// The command may grow the state, and is refused when the disk is nearly full.
    pub const DENY_OOM: Flags = Flags(1 << 2);
    /// The command's running time does not depend on the size of the state.
    pub const FAST: Flags = Flags(1 << 3);
    /// The command is administrative.
    pub const ADMIN: Flags = Flags(1 << 4);
    /// The command is allowed before authentication.
    pub const NO_AUTH: Flags = Flags(1 << 5);
    /// Every user may send the command, whatever its ACL rules.
    pub const ANY_USER: Flags = Flags(1 << 6);
    /// The command is served at any stage of recovery.
    pub const LOADING: Flags = Flags(1 << 7);
    /// The command may wait for a write by another client.
    pub const BLOCKING: Flags = Flags(1 << 8);
    /// The command concerns channels.
    pub const PUBSUB: Flags = Flags(1 << 9);
    /// The command is administrative, but only reports or continues earlier work, so the history leaves it out.
    pub const UNAUDITED: Flags = Flags(1 << 10);
    /// The history records the command although it is not administrative.
    pub const AUDITED: Flags = Flags(1 << 11);
    /// The command copies all data or shows other clients' arguments, so it needs read access to all keys.
    pub const REVEALS_ALL: Flags = Flags(1 << 12);
    /// The command is rejected after a failed `SELECT`, as reads and writes are.
    pub const NEEDS_DATABASE: Flags = Flags(1 << 13);
    /// If its arguments are invalid, the command leaves the connection without a database.
    pub const SELECTS_DATABASE: Flags = Flags(1 << 14);
    /// The reply is written piece by piece, and no message may come in between.
    pub const PIECEWISE: Flags = Flags(1 << 15);
    /// The Sentinel port has the command too.
    pub const SENTINEL: Flags = Flags(1 << 16);
    /// The command is on keys, and fails without the Redis Cluster protocol.
    pub const NEEDS_CLUSTER: Flags = Flags(1 << 17);

    /// Returns the union of both sets.
    pub const fn and(self, other: Flags) -> Flags {
        Flags(self.0 | other.0)
    }

    /// Returns whether this set contains all flags of `other`.
    pub const fn has(self, other: Flags) -> bool {
        self.0 & other.0 == other.0
    }

    /// Returns the Redis names of the flags, omitting those that Redis does not have.
    pub fn names(self) -> impl Iterator<Item = &'static str> {
        const NAMES: [(Flags, &str); 9] = [
            (Flags::WRITE, "write"),
            (Flags::READ_ONLY, "readonly"),
            (Flags::DENY_OOM, "denyoom"),
            (Flags::ADMIN, "admin"),
            (Flags::BLOCKING, "blocking"),
            (Flags::PUBSUB, "pubsub"),
            (Flags::LOADING, "loading"),
            (Flags::NO_AUTH, "no_auth"),
            (Flags::FAST, "fast"),
        ];
        NAMES.into_iter().filter_map(move |(flag, name)| self.has(flag).then_some(name))
    }
}

/// The first columns of a row. The method that completes it determines the kind of request, and so its [`Rules`].
pub(super) struct Row {
    pub(super) since: Release,
    pub(super) group: &'static str,
    /// The name, then a space and the syntax if there are arguments.
    pub(super) usage: &'static str,
    pub(super) arity: i32,
    pub(super) flags: Flags,
}

impl Row {
    /// Puts the command in another group than the rest of its family.
    pub(super) const fn in_group(self, group: &'static str) -> Row {
        Row { group, ..self }
    }

    /// Completes an engine command whose only key is its first argument.
    pub(super) const fn on_key(self, summary: &'static str, parser: Parser<Request>) -> CommandSpec {
        let keys = if self.flags.has(Flags::WRITE) { WRITES_ONE_KEY } else { READS_ONE_KEY };
        self.on_keys(keys, summary, parser)
    }

    /// Completes any other engine command.
    pub(super) const fn on_keys(
        self,
        keys: &'static [KeySpec],
        summary: &'static str,
        parser: Parser<Request>,
    ) -> CommandSpec {
        self.complete(ON_KEYS, summary, AnyParser::Data(parser)).with_keys(keys)
    }

    /// Completes a command that becomes a script call.
    pub(super) const fn on_leader(self, summary: &'static str, parser: Parser<Request>) -> CommandSpec {
        self.complete(SCRIPT_CALL, summary, AnyParser::Data(parser)).in_categories(&["slow", "scripting"])
    }

    /// Completes a command that the connection handles.
    pub(super) const fn runs(
        self,
        rules: Rules,
        summary: &'static str,
        parser: Parser<ConnectionRequest>,
    ) -> CommandSpec {
        self.complete(rules, summary, AnyParser::Connection(parser))
    }

    /// Completes a command that requires a subcommand.
    pub(super) const fn container(self, summary: &'static str, subcommands: &'static [CommandSpec]) -> CommandSpec {
        CommandSpec { summary, subcommands, ..self.help() }
    }

    /// Completes the subcommand `HELP`.
    pub(super) const fn help(self) -> CommandSpec {
        self.runs(REPORT.in_scripts(), "Lists the subcommands.", command_info::help_request)
    }

    const fn complete(self, rules: Rules, summary: &'static str, parser: AnyParser) -> CommandSpec {
        let Row { since, group, usage, arity, flags } = self;
        // The hash is FNV-1a.
        let (mut len, mut words, mut fingerprint) = (0, 1, 0xcbf2_9ce4_8422_2325_u64);
        while len < usage.len() && usage.as_bytes()[len] != b' ' {
            fingerprint = (fingerprint ^ usage.as_bytes()[len] as u64).wrapping_mul(0x100_0000_01b3);
            words += (usage.as_bytes()[len] == b'|') as u8;
            len += 1;
        }
        let (name, syntax) = usage.split_at(len);
        let syntax = syntax.trim_ascii_start();
        CommandSpec {
            name,
            syntax,
            arity,
            flags,
            rules,
            secrets: Secrets::None,
            keys: NONE,
            since,
            group,
            summary,
            subcommands: &[],
            parser,
            categories: None,
            words,
            fingerprint,
        }
    }
}

impl CommandSpec {
    /// Sets which arguments may be passwords.
    pub(super) const fn with_secrets(self, secrets: Secrets) -> CommandSpec {
        CommandSpec { secrets, ..self }
    }

    /// Sets which arguments are keys.
    pub(super) const fn with_keys(self, keys: &'static [KeySpec]) -> CommandSpec {
        CommandSpec { keys, ..self }
    }

    /// Returns the name as it is typed, followed by the syntax: `CLIENT SETNAME name`.
    pub fn usage(&self) -> String {
        format!("{} {}", self.name.replace('|', " ").to_ascii_uppercase(), self.syntax).trim_end().to_string()
    }

    /// Returns a number that is unique to this command and less than the length of [`with_subcommands`].
    pub fn index(&self) -> usize {
        static INDEXES: LazyLock<FxHashMap<u64, usize>> =
            LazyLock::new(|| with_subcommands().map(|spec| spec.fingerprint).zip(0..).collect());
        INDEXES[&self.fingerprint]
    }

    /// Sets the ACL categories, given without `@`.
    pub(super) const fn in_categories(self, categories: &'static [&'static str]) -> CommandSpec {
        CommandSpec { categories: Some(categories), ..self }
    }

    /// Adds subcommands to the command.
    pub(super) const fn with_subcommands(self, subcommands: &'static [CommandSpec]) -> CommandSpec {
        CommandSpec { subcommands, ..self }
    }

    /// Parses the complete argument list for which [`find`] returned this command. A command on keys is in database 0.
    ///
    /// # Errors
    /// The arguments are invalid for this command.
    pub fn parse(&'static self, arguments: Arguments) -> Result<Request, RequestError> {
        match self.parser {
            AnyParser::Data(parse) => parse(ArgumentReader::new(self, arguments)),
            AnyParser::Connection(parse) => {
                Ok(Request::Connection(parse(ArgumentReader::new(self, arguments))?, self.rules.waits_for))
            }
        }
    }

    /// Returns whether `name`, in lower case, is the name of this command or of its parent.
    pub fn is_named_by(&self, name: &str) -> bool {
        self.name.strip_prefix(name).is_some_and(|rest| rest.is_empty() || rest.starts_with('|'))
    }

    /// Returns whether this is `SUBSCRIBE`, `UNSUBSCRIBE` or a relative, which have one reply for each name.
    pub fn changes_subscriptions(&self) -> bool {
        self.flags.has(Flags::PUBSUB) && self.rules.when_subscribed
    }

    /// Returns whether the command is rejected after a failed `SELECT`.
    pub fn needs_database(&self) -> bool {
        self.flags.has(Flags::READ_ONLY) || self.flags.has(Flags::WRITE) || self.flags.has(Flags::NEEDS_DATABASE)
    }

    /// Returns whether the event history records who runs this command.
    pub fn is_audited(&self) -> bool {
        self.flags.has(Flags::AUDITED) || self.flags.has(Flags::ADMIN) && !self.flags.has(Flags::UNAUDITED)
    }

    fn check_arity(&self, arguments: usize) -> Result<(), RequestError> {
        let arity = self.arity.unsigned_abs() as usize;
        if arguments == arity || (self.arity < 0 && arguments > arity) {
            Ok(())
        } else {
            Err(RequestError::WrongArity(self.name))
        }
    }

    fn subcommand(&self, name: &[u8]) -> Option<&'static CommandSpec> {
        self.subcommands.iter().find(|subcommand| {
            subcommand.name.split_once('|').is_some_and(|(_, own)| name.eq_ignore_ascii_case(own.as_bytes()))
        })
    }
}

impl std::fmt::Debug for CommandSpec {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("CommandSpec").field(&self.name).finish()
    }
}

impl PartialEq for CommandSpec {
    fn eq(&self, other: &CommandSpec) -> bool {
        self.name == other.name
    }
}

/// Finds the command or subcommand that the arguments name, and checks its arity.
///
/// # Errors
/// There is no such command or subcommand, or the number of arguments is wrong.
pub fn find(arguments: &Arguments) -> Result<&'static CommandSpec, RequestError> {
    let spec =
        arguments.first().and_then(|name| lookup(name)).ok_or_else(|| RequestError::unknown_command(arguments))?;
    spec.check_arity(arguments.len())?;
    match arguments.get(1) {
        Some(name) if !spec.subcommands.is_empty() => {
            let subcommand = spec.subcommand(name).ok_or_else(|| RequestError::unknown_subcommand(spec.name, name))?;
            subcommand.check_arity(arguments.len())?;
            Ok(subcommand)
        }
        _ => Ok(spec),
    }
}

/// Looks up a command by name, ignoring case.
pub fn lookup(name: &[u8]) -> Option<&'static CommandSpec> {
    let packed = pack(name);
    // Trailing NUL bytes do not change the packed value, so compare the lengths too.
    let ends_alike =
        |own: &[u8]| own.len() == name.len() && (own.len() <= PACKED_LEN || own.eq_ignore_ascii_case(name));
    let mut slot = slot_of(packed);
    loop {
        match SLOTS[slot] {
            Some((own, spec)) if own == packed && ends_alike(spec.name.as_bytes()) => return Some(spec),
            Some(_) => slot = (slot + 1) % SLOT_COUNT,
            None => return None,
        }
    }
}

/// Returns all commands, grouped by family.
pub fn all() -> impl Iterator<Item = &'static CommandSpec> {
    FAMILIES.iter().flat_map(|family| family.iter())
}

/// Returns all commands, each followed by its subcommands.
pub fn with_subcommands() -> impl Iterator<Item = &'static CommandSpec> {
    all().flat_map(|spec| std::iter::once(spec).chain(spec.subcommands))
}

const PACKED_LEN: usize = 16;
/// More than twice the number of commands, which keeps probe sequences short for hits and misses.
const SLOT_COUNT: usize = 1024;

type TableSlot = Option<(u128, &'static CommandSpec)>;

/// The hash table of all commands, with linear probing. Its slots are unrelated to hash slots.
static SLOTS: [TableSlot; SLOT_COUNT] = {
    let mut slots: [TableSlot; SLOT_COUNT] = [None; SLOT_COUNT];
    let (mut family, mut used) = (0, 0);
    while family < FAMILIES.len() {
        let commands = FAMILIES[family];
        let mut index = 0;
        while index < commands.len() {
            let packed = pack(commands[index].name.as_bytes());
            let mut slot = slot_of(packed);
            while let Some((_, other)) = slots[slot] {
                assert!(other.fingerprint != commands[index].fingerprint, "duplicate command name");
                slot = (slot + 1) % SLOT_COUNT;
            }
            slots[slot] = Some((packed, &commands[index]));
            used += 1;
            index += 1;
        }
        family += 1;
    }
    assert!(used <= SLOT_COUNT / 2, "the table of commands is too full");
    slots
};

/// Packs the start of an upper-cased name into an integer.
const fn pack(name: &[u8]) -> u128 {
    let mut bytes = [0; PACKED_LEN];
    let mut at = 0;
    while at < name.len() && at < PACKED_LEN {
        bytes[at] = name[at].to_ascii_uppercase();
        at += 1;
    }
    u128::from_le_bytes(bytes)
}

/// Fibonacci hashing: the top bits of a product with 2^64 over the golden ratio.
const fn slot_of(packed: u128) -> usize {
    let folded = packed as u64 ^ ((packed >> 64) as u64).rotate_left(23);
    (folded.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> (64 - SLOT_COUNT.ilog2())) as usize
}
