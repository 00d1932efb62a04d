//! Strategies for commands on hashes.

use super::collection::{key_with, member, sample, scan, some};
use super::{integer, value};
use crate::command::HashCommand;
use crate::command::family::hash::{HashOperation as Op, Parts};
use proptest::prelude::{Just, Strategy, any, prop_oneof};
use proptest::sample::select;

pub(super) fn command() -> impl Strategy<Value = HashCommand> {
    let operation = prop_oneof![
        8 => (some((member(), value())), any::<bool>()).prop_map(|(entries, counts)| Op::Set { entries: entries.into(), counts }),
        1 => (member(), value()).prop_map(|(field, value)| Op::Create { field, value }),
        5 => some(member()).prop_map(|fields| Op::Delete { fields }),
        2 => (member(), integer()).prop_map(|(field, by)| Op::Increment { field, by }),
        1 => (member(), value()).prop_map(|(field, by)| Op::IncrementFloat { field, by }),
        1 => member().prop_map(|field| Op::Get { field }),
        1 => some(member()).prop_map(|fields| Op::GetMany { fields }),
        1 => select(vec![Parts::Fields, Parts::Values, Parts::Both]).prop_map(Op::GetAll),
        1 => member().prop_map(|field| Op::Exists { field }),
        1 => member().prop_map(|field| Op::ValueLength { field }),
        1 => Just(Op::Length),
        1 => (sample(-5), any::<bool>()).prop_map(|(sample, with_values)| Op::Random { sample, with_values }),
        1 => scan().prop_map(Op::Scan),
    ];
    (key_with('h'), operation).prop_map(|(key, operation)| HashCommand { key, operation })
}
