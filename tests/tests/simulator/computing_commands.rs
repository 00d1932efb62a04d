//! Random commands that compute on values (bits, floats and subsequences), and a record of which kinds a run executed.

use crate::random::Random;
use bytes::Bytes;
use skink_engine::command::family::bitmap::{
    BitOperator, BitRange, BitUnit, Field, FieldAction, FieldEncoding, Overflow,
};
use skink_engine::command::family::string::SubsequenceOutput;
use skink_engine::command::{Action, BitmapCommand, Command, StringCommand};

fn pick<T: Copy>(random: &mut Random, from: &[T]) -> T {
    from[random.below(from.len() as u64) as usize]
}

fn field(random: &mut Random, key: Bytes, action: FieldAction) -> Command {
    let encoding = FieldEncoding::new(random.percent(50), random.between(1, 12) as u8).unwrap();
    Command::from(BitmapCommand::Fields {
        key,
        fields: vec![Field { encoding, offset: random.below(40) as u32, action }],
    })
}

/// Generates a read of the first key or of both.
pub fn read(random: &mut Random, keys: [Bytes; 2]) -> Command {
    let key = keys[0].clone();
    let range = BitRange { start: random.below(8) as i64, end: None, unit: BitUnit::Bit };
    match random.below(4) {
        0 => field(random, key, FieldAction::Get),
        1 => Command::from(BitmapCommand::Count { key, range }),
        2 => Command::from(BitmapCommand::Find { key, bit: random.percent(50), range }),
        _ => {
            let output =
                pick(random, &[SubsequenceOutput::Bytes, SubsequenceOutput::Matches { min_len: 0, with_lens: true }]);
            Command::from(StringCommand::Subsequence { keys, output })
        }
    }
}

/// Generates a write of `key`. Half of them read `sources`, which makes them depend on keys that they do not write.
pub fn write(random: &mut Random, key: Bytes, sources: Vec<Bytes>) -> Command {
    let (number, overflow) =
        (random.below(9) as i64, pick(random, &[Overflow::Wrap, Overflow::Saturate, Overflow::Fail]));
    match random.below(6) {
        0 => Command::from(StringCommand::IncrementFloat { key, by: "0.1".into() }),
        1 => field(random, key, FieldAction::Set(number, overflow)),
        2 => field(random, key, FieldAction::Increment(number, overflow)),
        _ => {
            let operator = pick(random, &[BitOperator::And, BitOperator::Or, BitOperator::Xor, BitOperator::Not]);
            Command::from(BitmapCommand::Combine { operator, destination: key, sources })
        }
    }
}

/// A set of kinds of these commands, with one bit for each.
#[derive(Debug, Clone, Copy, Default)]
pub struct Kinds(u8);

impl Kinds {
    /// Returns the kinds among the commands, including those inside transactions.
    pub fn of<'a>(commands: impl IntoIterator<Item = &'a Command>) -> Kinds {
        let kinds = |command: &Command| match &command.action {
            Action::String(StringCommand::IncrementFloat { .. }) => Kinds(1),
            Action::String(StringCommand::Subsequence { .. }) => Kinds(2),
            Action::Bitmap(BitmapCommand::Fields { .. }) => Kinds(4),
            Action::Bitmap(BitmapCommand::Count { .. }) => Kinds(8),
            Action::Bitmap(BitmapCommand::Find { .. }) => Kinds(16),
            Action::Bitmap(BitmapCommand::Combine { .. }) => Kinds(32),
            Action::Transaction(transaction) => Kinds::of(&transaction.commands),
            _ => Kinds(0),
        };
        commands.into_iter().map(kinds).fold(Kinds(0), Kinds::union)
    }

    pub fn union(self, other: Kinds) -> Kinds {
        Kinds(self.0 | other.0)
    }

    pub fn is_complete(self) -> bool {
        self.0 == 63
    }
}
