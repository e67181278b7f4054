//! Tests that a split command or query has the same effect and reply as a whole one.

use super::*;
use quorate::transaction::Transactional;
use quorate::{GroupId, NodeId, TxId};

const GROUPS: u64 = 3;

fn group_of(key: &[u8]) -> GroupId {
    GroupId::new(u64::from(key.first().copied().unwrap_or_default()) % GROUPS)
}

fn keys(names: &[&str]) -> Vec<Blob> {
    names.iter().map(|&name| name.into()).collect()
}

/// Returns the write set of each group, or the error.
fn write_sets(command: Command) -> Result<Vec<(u64, WriteSet)>, OperationError> {
    command.split(group_of).map(|split| match split {
        Split::SingleGroup(..) => vec![],
        Split::MultiGroup(parts, _) => {
            parts.into_iter().map(|(group, write_set)| (group.get(), write_set)).collect()
        }
    })
}

fn transaction(operations: Vec<Operation>) -> Command {
    Command::Transaction(Transaction { watched: vec![], operations })
}

fn create_locks(names: &[&str]) -> WriteOperation {
    WriteOperation::CreateAll { keys: keys(names), value: "one".into(), millis: 5 }
}

#[test]
fn single_group_command_is_not_split() {
    let default_group = |command: Command| match command.split(group_of) {
        Ok(Split::SingleGroup(group, _)) => Some(group.get()),
        Ok(Split::MultiGroup(..)) | Err(_) => None,
    };
    assert_eq!(default_group(Command::Write(set("b", ""))), Some(2));
    assert_eq!(default_group(Command::Write(create_locks(&["b", "b2"]))), Some(2));
    assert_eq!(default_group(transaction(vec![set("b", "").into(), create_locks(&["b2"]).into()])), Some(2));
    assert_eq!(default_group(Command::Write(WriteOperation::Delete { keys: vec![] })), Some(0));
    assert_eq!(default_group(Command::Write(create_locks(&["b", "c"]))), None);
    assert!(matches!(Query::Stats.split(group_of), Split::SingleGroup(..)));
}

#[test]
fn messages_go_to_the_first_group() {
    let publish =
        WriteOperation::Publish(Message { unix_micros: 0, channel: "a".into(), payload: "".into() });
    assert!(matches!(
        Command::Write(publish.clone()).split(group_of),
        Ok(Split::SingleGroup(group, _)) if group.get() == 0
    ));
    let parts =
        write_sets(transaction(vec![set("a", "1").into(), publish.clone().into()])).expect("it can be split");
    let operations: Vec<_> =
        parts.into_iter().map(|(group, part)| (group, part.transaction.operations)).collect();
    assert_eq!(operations, [(1, vec![set("a", "1").into()]), (0, vec![publish.into()])]);
}

#[test]
fn each_group_gets_the_operations_on_its_keys() {
    let watched = vec![("a".into(), None), ("b".into(), Some(Index::new(4)))];
    let all = Query::GetAll { keys: keys(&["b", "a", "b2"]) };
    let nothing: Operation = WriteOperation::Delete { keys: vec![] }.into();
    let operations =
        vec![set("a", "1").into(), nothing.clone(), all.into(), create_locks(&["b", "b2"]).into()];
    let parts =
        write_sets(Command::Transaction(Transaction { watched, operations })).expect("it can be split");

    let write_set = |watched, operations| WriteSet::new(Transaction { watched, operations }, false);
    let get = |names| Query::GetAll { keys: keys(names) }.into();
    let first = write_set(vec![("a".into(), None)], vec![set("a", "1").into(), nothing, get(&["a"])]);
    let created = vec![get(&["b", "b2"]), create_locks(&["b", "b2"]).into()];
    let second = write_set(vec![("b".into(), Some(Index::new(4)))], created);
    assert_eq!(parts, [(1, first), (2, second)]);
}

#[test]
fn multi_group_lock_is_atomic_and_not_part_of_a_transaction() {
    let extend = WriteOperation::CompareExpire {
        keys: keys(&["a", "b"]),
        value: "one".into(),
        millis: 5,
        extension: Extension::Replace,
    };
    assert_eq!(write_sets(Command::Write(extend)), Err(OperationError::CrossGroup));

    let alone = write_sets(Command::Write(create_locks(&["a", "b"]))).expect("it can be split");
    assert_eq!(alone.iter().map(|(_, write_set)| write_set.requires_all).collect::<Vec<_>>(), [true, true]);
    assert_eq!(
        write_sets(transaction(vec![create_locks(&["a", "b"]).into()])),
        Err(OperationError::CrossGroup)
    );
    assert_eq!(
        write_sets(transaction(vec![Query::Stats.into(), set("a", "").into()])),
        Err(OperationError::CrossGroup)
    );

    let values = WriteOperation::SetAll { items: vec![("a".into(), "".into()), ("b".into(), "".into())] };
    let several = write_sets(transaction(vec![values.into()])).expect("it can be split");
    assert!(several.iter().all(|(_, part)| !part.requires_all));
}

#[test]
fn impossible_group_results_are_not_merged() {
    let merge = || match (Query::GetAll { keys: keys(&["a", "b"]) }).split(group_of) {
        Split::MultiGroup(_, merge) => merge,
        Split::SingleGroup(..) => panic!("keys of two groups"),
    };
    let values = |count| vec![OperationReply::Values(vec![None; count])];
    assert_eq!(
        merge().committed(vec![values(1), values(1)]),
        Some(Reply::Operation(OperationReply::Values(vec![None; 2])))
    );
    for odd in [
        vec![],
        vec![values(1)],
        vec![values(1), vec![]],
        vec![values(1), values(0)],
        vec![values(1), vec![OperationReply::Done]],
        vec![vec![OperationReply::Done], vec![OperationReply::ConditionFailed]],
    ] {
        assert_eq!(merge().committed(odd.clone()), None, "{odd:?}");
    }
}

#[test]
fn error_of_one_group_is_the_merged_reply() {
    let error = OperationReply::Error(OperationError::ReplyTooLarge);
    let values = OperationReply::Values(vec![None]);
    for results in [[error.clone(), values.clone()], [values, error.clone()]] {
        let Split::MultiGroup(_, merge) = (Query::GetAll { keys: keys(&["a", "b"]) }).split(group_of) else {
            panic!("keys of two groups");
        };
        let results_of_groups = results.into_iter().map(|reply| vec![reply]).collect();
        assert_eq!(merge.committed(results_of_groups), Some(Reply::Operation(error.clone())));
    }
}

#[test]
fn merged_reply_is_bounded() {
    let Split::MultiGroup(_, merge) = (Query::GetAll { keys: keys(&["a", "b"]) }).split(group_of) else {
        panic!("keys of two groups");
    };
    let value = |bytes: usize| vec![OperationReply::Values(vec![Some(Blob::from(vec![0; bytes]))])];
    let most = merge.clone().committed(vec![value(REPLY_BYTES - 4), value(4)]);
    assert!(matches!(most, Some(Reply::Operation(OperationReply::Values(_)))));
    let more = merge.committed(vec![value(REPLY_BYTES), value(1)]);
    assert_eq!(more, Some(Reply::Operation(OperationReply::Error(OperationError::ReplyTooLarge))));
}

#[test]
fn abort_reason_becomes_the_single_group_reply() {
    let Ok(Split::MultiGroup(_, merge)) = Command::Write(create_locks(&["a", "b"])).split(group_of) else {
        panic!("keys of two groups");
    };
    let aborted = |reason| merge.clone().aborted(reason);
    let zero = OperationReply::Integer(0);
    assert_eq!(aborted(AbortReason::ConditionFailed(zero.clone())), Reply::Operation(zero));
    assert_eq!(aborted(AbortReason::Conflict), Reply::Conflict);
    let full = OperationReply::Error(OperationError::Full);
    assert_eq!(aborted(AbortReason::Error(OperationError::Full)), Reply::Operation(full));
}

/// One keyspace for each group.
struct GroupedKeyspaces([Keyspace; GROUPS as usize]);

impl GroupedKeyspaces {
    fn keyspace(&mut self, group: GroupId) -> &mut Keyspace {
        &mut self.0[group.get() as usize]
    }

    /// Commits all write sets, or none if one group aborts.
    fn transact(
        &mut self,
        now: EntryMeta,
        parts: &[(GroupId, WriteSet)],
    ) -> Result<Vec<Vec<OperationReply>>, AbortReason> {
        let tx = TxId { coordinator: NodeId::new(1), number: now.index.get() };
        let prepared =
            parts.iter().map(|(group, write_set)| self.keyspace(*group).prepare(now, tx, write_set));
        let results: Result<Vec<_>, _> = prepared.collect();
        for (group, part) in parts {
            self.keyspace(*group).apply_decision(now, tx, part, results.is_ok());
        }
        results
    }

    fn apply(&mut self, now: EntryMeta, command: Command) -> Result<Reply, OperationError> {
        Ok(match command.split(group_of)? {
            Split::SingleGroup(group, command) => self.keyspace(group).apply(now, &command),
            Split::MultiGroup(parts, merge) => match self.transact(now, &parts) {
                Ok(results) => merge.committed(results).expect("results of these write sets"),
                Err(reason) => merge.aborted(reason),
            },
        })
    }

    fn query(&mut self, now: EntryMeta, query: Query) -> Reply {
        match query.split(group_of) {
            Split::SingleGroup(group, query) => {
                Reply::Operation(self.keyspace(group).query(now.time, &query))
            }
            Split::MultiGroup(parts, merge) => {
                let results = self.transact(now, &parts).expect("nothing is locked");
                merge.committed(results).expect("results of these write sets")
            }
        }
    }
}

quickcheck! {
    fn split_command_gives_the_same_replies(entries: Vec<(u8, Command, Query)>) -> bool {
        let mut whole: Keyspace = Keyspace::default();
        let mut groups = GroupedKeyspaces(Default::default());
        let mut micros = 0;
        entries.into_iter().zip(1..).all(|((passed, command, query), index)| {
            micros += u64::from(passed) * 50;
            let now = EntryMeta::new(Index::new(index), Timestamp::from_micros(micros));
            whole.tick(now);
            for group in &mut groups.0 {
                group.tick(now);
            }

            // A command that cannot be split changes nothing.
            let same = match groups.apply(now, command.clone()) {
                Ok(reply) => reply == whole.apply(now, &command),
                Err(refused) => {
                    refused == OperationError::CrossGroup
                        && matches!(
                            command,
                            Command::Transaction(_)
                                | Command::Write(
                                    WriteOperation::Move(_)
                                        | WriteOperation::Copy { .. }
                                        | WriteOperation::CompareDelete { .. }
                                        | WriteOperation::CompareExpire { .. }
                                )
                        )
                }
            };

            let looked = query == Query::Stats
                || groups.query(now, query.clone()) == Reply::Operation(whole.query(now.time, &query));
            let keys = ["a", "b", "c", "", "lock"].map(Blob::from).into_iter();
            let ask = keys.flat_map(|key| {
                [
                    Query::Get { key: key.clone() },
                    Query::Revision { key: key.clone() },
                    Query::FencingToken { key: key.clone() },
                    Query::Remaining { key },
                ]
            });
            same && looked
                && ask.into_iter().all(|query| {
                    groups.query(now, query.clone()) == Reply::Operation(whole.query(now.time, &query))
                })
        })
    }
}
