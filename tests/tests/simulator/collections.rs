//! The workload on collections: the engine's generators for each type, and commands that move, replace or delete whole
//! trees. The model checks them like other [random commands](crate::random_commands).

use crate::operations::ClientCommand;
use crate::operations::Request;
use crate::random::Random;
use crate::random_commands::PREFIX;
use bytes::Bytes;
use proptest::strategy::{BoxedStrategy, Strategy, ValueTree};
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};
use skink_engine::command::family::hash::HashOperation;
use skink_engine::command::family::keyspace::{ExpiryRule, TimeForm};
use skink_engine::command::family::stream::{GroupOperation, StreamOperation};
use skink_engine::command::{
    Action, Command, Expiry, Footprint, HashCommand, KeyspaceCommand, Put, PutMode, StreamCommand, StringCommand,
    Transaction,
};
use skink_engine::key::{KeyBuf, ValueType};
use skink_engine::testing::model::Model;
use skink_engine::testing::strategies::{collection_commands, databases, row_command, version_10};

thread_local! {
    static FAMILIES: Vec<BoxedStrategy<Command>> = collection_commands();
    static ROWS: BoxedStrategy<Command> = row_command();
}

/// Generates a command, a pipeline or a transaction, on collections of one type.
pub fn request(random: &mut Random, known: &Model, number: u64) -> Request {
    // A change to a string of 512 bytes or more chunks it. Only these runs have a reaper, and hand-offs that are fast
    // enough for trees. The other random commands then meet the string.
    if number % 16 == 1 {
        let (key, offset, bytes) = (format!("{PREFIX}0").into(), random.between(100, 2000), number.to_string().into());
        let command = StringCommand::WritePart { key, offset, bytes }.into();
        return Request { tracked: None, commands: vec![ClientCommand::ordered(command)] };
    }
    let mut family = FAMILIES.with(|all| all[random.below(all.len() as u64) as usize].clone());
    if number.is_multiple_of(8) {
        family = ROWS.with(Clone::clone);
    }
    let seed = [random.below(u64::MAX), number].map(u64::to_le_bytes).concat();
    let mut runner = TestRunner::new_with_rng(Config::default(), TestRng::from_seed(RngAlgorithm::XorShift, &seed));
    let count = if random.percent(70) { 1 } else { random.between(2, 4) };
    let generate = |_| loop {
        let command = family.new_tree(&mut runner).unwrap().current();
        // Keep commands on all keys rare, because nothing can overtake them during a recovery.
        if command.footprint(&mut |_, _| ()) == Footprint::Keys || random.percent(2) {
            let mut command = as_waiting_poll(random, command);
            // A probe's reply depends on the clock of the replica that reads.
            if number.is_multiple_of(3) && !command.is_read_only() {
                command = version_10::relative(command, random.below(1 << 30) as u32);
            }
            break on_key(random, known, command);
        }
    };
    let mut commands: Vec<Command> = (0..count).map(generate).collect();
    if count > 1 && random.percent(50) {
        commands = vec![Transaction { preconditions: Vec::new(), commands, all_or_nothing: random.percent(20) }.into()];
    }
    let may_be_local = commands.len() == 1 && !commands[0].parts().iter().any(shows_idle_times);
    // A local read counts the time that remains from the replica's clock, so it asks for the expiry time instead.
    if let [Command { action: Action::Hash(HashCommand { operation, .. }), .. }] = &mut commands[..]
        && let HashOperation::TimeToLive { form: form @ (TimeForm::InMs | TimeForm::InSeconds), .. } = operation
    {
        *form = TimeForm::AtMs;
    }
    let local = |command: Command| ClientCommand { is_ordered: may_be_local || !command.is_read_only(), command };
    Request { tracked: None, commands: commands.into_iter().map(local).collect() }
}

/// Returns whether a local read's reply would depend on the replica's clock, which the model does not know.
fn shows_idle_times(command: &Command) -> bool {
    let Action::Stream(StreamCommand::One { operation, .. }) = &command.action else { return false };
    matches!(
        **operation,
        StreamOperation::Group { operation: GroupOperation::Consumers | GroupOperation::Pending { .. }, .. }
    )
}

/// Sometimes replaces a consumer's read by the write that a server sends while that read waits.
fn as_waiting_poll(random: &mut Random, command: Command) -> Command {
    match command.action {
        Action::Stream(StreamCommand::Read { keys, reader: Some(reader), .. }) if random.percent(20) => {
            let (group, consumer) = (reader.group, reader.consumer);
            Command::new(command.database, StreamCommand::SeeConsumer { keys, group, consumer })
        }
        _ => command,
    }
}

/// Sometimes replaces a command by one on its key as a whole.
fn on_key(random: &mut Random, known: &Model, command: Command) -> Command {
    let mut first: Option<KeyBuf> = None;
    command.footprint(&mut |key, _| _ = first.get_or_insert_with(|| key.to_buf()));
    let Some(first) = first else { return command };
    let (key, database) = (first.name.clone(), databases()[random.below(2) as usize]);
    // Each type has two keys, with the same initial. Do not let a value of another type keep one for long.
    let &[initial, digit @ (b'0' | b'1')] = &key[..] else { return command };
    let twin = Bytes::from(vec![initial, digit ^ 1]);
    let is_taken = known.entries().get(&first).is_some_and(|it| initial_of(it.value_type) != Some(initial));
    let action = match random.below(100) {
        draw if draw == 0 || is_taken && draw < 50 => KeyspaceCommand::Delete { keys: vec![key] }.into(),
        1 | 2 => KeyspaceCommand::Rename { source: key, destination: twin, replace: true }.into(),
        3 | 4 => {
            KeyspaceCommand::Copy { source: key, destination: twin, database: Some(database), replace: true }.into()
        }
        5 => KeyspaceCommand::Move { key, database }.into(),
        6 => {
            let expiry = Expiry::InMs(random.between(1, 300) as i64);
            KeyspaceCommand::SetExpiry { key, expiry, rule: ExpiryRule::Always }.into()
        }
        7 => Put::new(PutMode::Upsert, key, "text").into(),
        8 => {
            let entries = [key, "other".into()].map(|key| (key, "text".into())).into();
            StringCommand::PutMany { entries, only_if_none_exists: false }.into()
        }
        9 if let Some(record) = known.entries().get(&first) => {
            KeyspaceCommand::Evict { key, revision: record.revision }.into()
        }
        _ => command.action,
    };
    Command { action, ..command }
}

fn initial_of(value_type: ValueType) -> Option<u8> {
    match value_type {
        ValueType::String | ValueType::ChunkedString => None,
        ValueType::Stream => Some(b'x'),
        _ => value_type.name().bytes().next(),
    }
}
