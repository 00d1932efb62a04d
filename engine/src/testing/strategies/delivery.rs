//! Strategies for takes, returns and confirmations.

use super::collection::key_with;
use super::{Step, databases, in_database, list, revision};
use crate::command::family::delivery::DeliverySlot;
use crate::command::family::list::Side;
use crate::command::{Action, Command, DatabaseCommand, DeliveryCommand, Transaction};
use crate::position::Revision;
use proptest::bool::weighted;
use proptest::collection::vec;
use proptest::prelude::{BoxedStrategy, Just, Strategy, any, prop_oneof};
use proptest::sample::select;
use std::collections::BTreeMap;

/// Generates commands on deliveries, on their lists, and the flushes that they must outlive.
pub(super) fn command() -> BoxedStrategy<Command> {
    let slot = || (0..3_u8).prop_map(|number| DeliverySlot([number; 16]));
    let lists = vec((key_with('l'), weighted(0.9)), 1..4);
    let take = (lists, select(vec![Side::Left, Side::Right]), slot(), any::<bool>()).prop_map(
        |(lists, side, slot, names_key)| {
            let (keys, is_kept) = lists.into_iter().unzip();
            DeliveryCommand::Take { keys, is_kept, side, slot, names_key }
        },
    );
    let put_back = (slot(), prop_oneof![4 => Just(Revision::ZERO), 1 => revision()], key_with('l'))
        .prop_map(|(slot, revision, key)| DeliveryCommand::Return { slot, revision, key });
    let flush_each = Transaction {
        preconditions: vec![],
        commands: databases().map(|database| Command::new(database, DatabaseCommand::Flush)).into(),
        all_or_nothing: false,
    };
    prop_oneof![
        16 => in_database(list::command()),
        12 => in_database(take),
        8 => in_database(put_back),
        2 => vec(slot(), 1..3).prop_map(|slots| Command::confirm_deliveries(&slots)),
        1 => in_database(Just(DatabaseCommand::Flush)),
        1 => in_database(Just(flush_each)),
    ]
    .boxed()
}

/// Gives each return of revision 0 the revision of its slot's latest take, which a random one would rarely be.
pub(super) fn match_returns(mut steps: Vec<Step>) -> Vec<Step> {
    let mut takes = BTreeMap::new();
    for Step { command, context } in &mut steps {
        match &mut command.action {
            Action::Delivery(DeliveryCommand::Take { slot, .. }) => _ = takes.insert(*slot, context.revision),
            Action::Delivery(DeliveryCommand::Return { slot, revision, .. }) if *revision == Revision::ZERO => {
                *revision = takes.get(slot).copied().unwrap_or(Revision::ZERO);
            }
            _ => {}
        }
    }
    steps
}
