//! The data types, and the table that says for each how it is stored, what its elements are, and which commands read
//! and rebuild it. Code that works on any type asks this table. It names a type only for what no other type has, such
//! as the groups of a stream.

use crate::version::Since;
use serde::{Deserialize, Serialize};

/// The type of a key's value. Records and hand-off messages hold its number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum ValueType {
    /// A byte string.
    String = 0,
    /// A sequence of strings.
    List = 1,
    /// A set of strings.
    Set = 2,
    /// A set of strings that are ordered by score.
    SortedSet = 3,
    /// A map from fields to strings.
    Hash = 4,
    /// An append-only log of entries.
    Stream = 5,
    /// A long byte string that is stored in a tree. Replies [show](ValueType::shown) a string.
    ChunkedString = 6,
}

impl ValueType {
    /// The types whose elements commands can list, which are all but strings and [opaque](ValueType::is_opaque) ones.
    pub const COLLECTIONS: [ValueType; 5] =
        [ValueType::List, ValueType::Set, ValueType::SortedSet, ValueType::Hash, ValueType::Stream];

    /// Returns the type with this number, if there is one.
    #[inline]
    pub fn from_number(number: u8) -> Option<ValueType> {
        Some(match number {
            0 => ValueType::String,
            1 => ValueType::List,
            2 => ValueType::Set,
            3 => ValueType::SortedSet,
            4 => ValueType::Hash,
            5 => ValueType::Stream,
            6 => ValueType::ChunkedString,
            _ => return None,
        })
    }

    /// Returns the type with this [name](ValueType::name), as clients see it.
    pub fn from_name(name: &str) -> Option<ValueType> {
        (0..).map_while(ValueType::from_number).find(|value_type| value_type.name() == name)
    }

    /// Returns whether only the type's own commands can read its value, as for a sketch. Tools then name the key and
    /// its type, and send none of the commands in its [row](TypeInfo).
    pub fn is_opaque(self) -> bool {
        self.shown() != ValueType::String && !ValueType::COLLECTIONS.contains(&self)
    }

    /// Returns the error for a statement that has got no elements of `subject`, which names a key of this type.
    pub fn error_without_elements(self, subject: &str) -> String {
        let TypeInfo { advice, permission, .. } = self.info();
        match self.is_opaque() {
            true => format!("WRONGTYPE no statement can read {subject}; use {advice}"),
            false => format!("NOPERM reading {subject} needs permission to run '{permission}'"),
        }
    }

    /// Like [`ValueType::from_name`], but only for collections.
    pub fn collection_named(name: &str) -> Option<ValueType> {
        ValueType::COLLECTIONS.into_iter().find(|value_type| value_type.name() == name)
    }

    /// Returns the type that clients see.
    #[inline]
    pub fn shown(self) -> ValueType {
        if self == ValueType::ChunkedString { ValueType::String } else { self }
    }

    /// Returns the name that `TYPE` replies with.
    pub fn name(self) -> &'static str {
        self.info().name
    }

    /// Returns its row of the table.
    #[inline]
    pub fn info(self) -> &'static TypeInfo {
        match self {
            ValueType::String | ValueType::ChunkedString => &STRING,
            ValueType::List => &LIST,
            ValueType::Set => &SET,
            ValueType::SortedSet => &SORTED_SET,
            ValueType::Hash => &HASH,
            ValueType::Stream => &STREAM,
        }
    }
}

/// One row of the table of types. Each command in it takes the key as its first argument.
#[derive(Debug)]
pub struct TypeInfo {
    name: &'static str,
    /// The first cluster version that has the type. No command may name it earlier.
    pub since: Since,
    /// What each element consists of. A string is one element.
    pub element: ElementShape,
    /// Whether its tree has entries besides one for each element, even if no element expires.
    pub(crate) has_other_entries: bool,
    /// Whether its key remains when its tree has no entries.
    pub(crate) may_be_empty: bool,
    /// What `OBJECT ENCODING` replies for a small value, and for a large one.
    pub(crate) encodings: (&'static str, &'static str),
    /// The command that returns the number of its elements, or of a string's bytes.
    pub size_command: &'static str,
    /// The command that returns all elements, and its arguments after the key.
    pub read_command: (&'static str, &'static [&'static str]),
    /// The command that returns some elements, and how it is told which.
    pub page_command: (&'static str, Paging),
    /// The command that adds elements.
    pub add_command: &'static str,
    /// The command, in lower case, whose permission a statement needs to show the elements.
    pub permission: &'static str,
    /// What to suggest to a user whose statement is for another type.
    pub advice: &'static str,
}

const STRING: TypeInfo = TypeInfo {
    name: "string",
    since: Since::Always,
    element: ElementShape::Value,
    has_other_entries: false,
    may_be_empty: false,
    encodings: ("embstr", "raw"),
    size_command: "STRLEN",
    read_command: ("GET", &[]),
    page_command: ("GET", Paging::Whole),
    add_command: "SET",
    permission: "get",
    advice: "READ 'key', UPDATE 'key' = 'value' or DELETE 'key'",
};

const LIST: TypeInfo = TypeInfo {
    name: "list",
    since: Since::Always,
    element: ElementShape::Value,
    has_other_entries: false,
    may_be_empty: false,
    encodings: ("listpack", "quicklist"),
    size_command: "LLEN",
    read_command: ("LRANGE", &["0", "-1"]),
    page_command: ("LRANGE", Paging::Ranks(&[])),
    add_command: "RPUSH",
    permission: "lrange",
    advice: "READ 'key' LIMIT 10, or commands such as RPUSH, LSET and LREM",
};

const SET: TypeInfo = TypeInfo {
    name: "set",
    since: Since::Always,
    element: ElementShape::Member,
    has_other_entries: false,
    may_be_empty: false,
    encodings: ("listpack", "hashtable"),
    size_command: "SCARD",
    read_command: ("SMEMBERS", &[]),
    page_command: ("SSCAN", Paging::Cursor),
    add_command: "SADD",
    permission: "smembers",
    advice: "READ 'key' LIMIT 10, or commands such as SADD and SREM",
};

const SORTED_SET: TypeInfo = TypeInfo {
    name: "zset",
    since: Since::Always,
    element: ElementShape::ScoredMember,
    has_other_entries: true,
    may_be_empty: false,
    encodings: ("listpack", "skiplist"),
    size_command: "ZCARD",
    read_command: ("ZRANGE", &["0", "-1", "WITHSCORES"]),
    page_command: ("ZRANGE", Paging::Ranks(&["WITHSCORES"])),
    add_command: "ZADD",
    permission: "zrange",
    advice: "READ 'key' LIMIT 10, or commands such as ZADD and ZREM",
};

const HASH: TypeInfo = TypeInfo {
    name: "hash",
    since: Since::Always,
    element: ElementShape::Field,
    has_other_entries: false,
    may_be_empty: false,
    encodings: ("listpack", "hashtable"),
    size_command: "HLEN",
    read_command: ("HGETALL", &[]),
    page_command: ("HSCAN", Paging::Cursor),
    add_command: "HSET",
    permission: "hgetall",
    advice: "READ field FROM 'key', UPDATE 'key' SET field = 'value', DELETE field FROM 'key' or HINCRBY",
};

const STREAM: TypeInfo = TypeInfo {
    name: "stream",
    since: Since::Always,
    element: ElementShape::Entry,
    has_other_entries: true,
    may_be_empty: true,
    encodings: ("stream", "stream"),
    size_command: "XLEN",
    read_command: ("XRANGE", &["-", "+"]),
    page_command: ("XRANGE", Paging::Ids),
    add_command: "XADD",
    permission: "xrange",
    advice: "READ 'key' DESC LIMIT 10, or commands such as XADD and XDEL",
};

/// The strings that one element consists of, in replies and in exports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ElementShape {
    /// A value, which only its position identifies. Its entry in a tree has no key.
    Value,
    /// A member.
    Member,
    /// A member and its score, which is a number.
    ScoredMember,
    /// A field and its value.
    Field,
    /// An id, and any number of fields with their values.
    Entry,
}

impl ElementShape {
    /// Returns the names of the strings that every element has.
    pub fn columns(self) -> &'static [&'static str] {
        match self {
            ElementShape::Value => &["value"],
            ElementShape::Member => &["member"],
            ElementShape::ScoredMember => &["member", "score"],
            ElementShape::Field => &["field", "value"],
            ElementShape::Entry => &["id"],
        }
    }

    /// Returns the word for one element, and for several.
    pub fn nouns(self) -> (&'static str, &'static str) {
        match self {
            ElementShape::Value => ("element", "elements"),
            ElementShape::Member | ElementShape::ScoredMember => ("member", "members"),
            ElementShape::Field => ("field", "fields"),
            ElementShape::Entry => ("entry", "entries"),
        }
    }
}

/// The arguments after the key that select a page of elements.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Paging {
    /// None: there is only one page.
    Whole,
    /// The ranks of the first and the last element, and then these options.
    Ranks(&'static [&'static str]),
    /// `cursor COUNT n`. The reply has the next cursor and the elements, whose order may differ between servers.
    Cursor,
    /// `start + COUNT n`, where the start is an id.
    Ids,
}
