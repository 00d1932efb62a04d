//! Strategies for the commands that compute on values: bits, floats and subsequences.

use super::{MAX_VALUE_LEN, integer, key, keys};
use crate::command::{
    BitCommand, BitOperator, BitRange, BitUnit, Command, Field, FieldAction, FieldEncoding, Float, Overflow,
    SubsequenceOutput, SubsequenceQuery,
};
use proptest::collection::vec;
use proptest::option::weighted;
use proptest::prelude::{BoxedStrategy, Just, Strategy, any, prop_oneof};
use proptest::sample::select;

/// Generates a command that may write.
pub(super) fn write() -> BoxedStrategy<Command> {
    let overflow = || select(vec![Overflow::Wrap, Overflow::Saturate, Overflow::Fail]);
    let action = prop_oneof![
        Just(FieldAction::Get),
        (integer(), overflow()).prop_map(|(number, overflow)| FieldAction::Set(number, overflow)),
        (integer(), overflow()).prop_map(|(by, overflow)| FieldAction::Increment(by, overflow)),
    ];
    let operator = select(vec![BitOperator::And, BitOperator::Or, BitOperator::Xor, BitOperator::Not]);
    let by = prop_oneof![
        6 => (-40..40_i32).prop_map(|quarters| f64::from(quarters) / 4.0),
        2 => select(vec![0.1, -0.0, 1e-9, 1e21, f64::MAX, f64::INFINITY, f64::NAN]),
    ];
    prop_oneof![
        2 => fields(action),
        1 => (operator, key(), keys()).prop_map(|(operator, destination, sources)| {
            Command::Bits(BitCommand::Combine { operator, destination, sources })
        }),
        1 => (key(), by).prop_map(|(key, by)| Command::IncrementFloat { key, by: Float::new(by) }),
    ]
    .boxed()
}

/// Generates a read-only command.
pub(super) fn read() -> BoxedStrategy<Command> {
    let output = prop_oneof![
        Just(SubsequenceOutput::Bytes),
        Just(SubsequenceOutput::Length),
        (0..4_u64).prop_map(|min_len| SubsequenceOutput::Matches { min_len }),
    ];
    prop_oneof![
        fields(Just(FieldAction::Get)),
        (key(), range()).prop_map(|(key, range)| Command::Bits(BitCommand::Count { key, range })),
        (key(), any::<bool>(), range()).prop_map(|(key, bit, range)| Command::Bits(BitCommand::Find {
            key,
            bit,
            range
        })),
        ([key(), key()], output).prop_map(|(keys, output)| Command::Subsequence(SubsequenceQuery { keys, output })),
    ]
    .boxed()
}

fn fields(action: impl Strategy<Value = FieldAction>) -> impl Strategy<Value = Command> {
    let encoding = (any::<bool>(), prop_oneof![1..9_u8, 1..=64_u8, 62..=64_u8])
        .prop_map(|(is_signed, width)| FieldEncoding::new(is_signed, width).unwrap_or(FieldEncoding::BIT));
    let offset = prop_oneof![12 => 0..24_u32, 8 => 0..8 * MAX_VALUE_LEN as u32, 1 => Just(u32::MAX)];
    let field = (encoding, offset, action).prop_map(|(encoding, offset, action)| Field { encoding, offset, action });
    (key(), vec(field, 0..4)).prop_map(|(key, fields)| Command::Bits(BitCommand::Fields { key, fields }))
}

fn range() -> impl Strategy<Value = BitRange> {
    let position = || prop_oneof![4 => integer(), 1 => -200..200_i64];
    (position(), weighted(0.7, position()), select(vec![BitUnit::Byte, BitUnit::Bit]))
        .prop_map(|(start, end, unit)| BitRange { start, end, unit })
}
