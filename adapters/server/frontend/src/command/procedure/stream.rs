//! Procedures on streams.

use super::{Keys, Outcome};
use crate::command::AnswerFormat;
use crate::command::stream::StreamWrite;
use crate::resp::Request;
use quorate_kv::keyspace::{
    Blob, CollectionCommand, Database, OperationReply, OptimisticTransaction, Query, StreamCommand,
};

/// `XADD` or `XTRIM` with a `LIMIT`, in a cluster that may have nodes of the first release.
///
/// Those nodes ignore that option. So the write is tried on a copy of the stream. If it deletes too many
/// entries there, the committed write keeps a greater length instead.
pub(crate) fn trim_within_limit(keys: &mut Keys<'_>, request: &Request<'_>) -> Outcome {
    let key = request.blob(1);
    let mut write = StreamWrite::parse(request, keys.unix_millis)?;
    let added = i64::from(write.command == StreamCommand::Add);
    let limit = std::mem::take(&mut write.limit);
    let least_length = length(keys, &key)? + added - limit;

    let mut transaction = OptimisticTransaction::default();
    transaction.load(key.clone(), keys.item(&key)?);
    let execute = &mut |operation| Ok(transaction.execute(operation).expect("the stream is loaded"));
    let mut copy = Keys { database: Database::default(), unix_millis: keys.unix_millis, execute };
    copy.execute(write.operation())?;

    if length(&mut copy, &key)? < least_length {
        write.trimming = Some(("MAXLEN".into(), least_length.to_string().as_str().into()));
    }
    Ok(AnswerFormat::Plain.value(keys.execute(write.operation())?))
}

fn length(keys: &mut Keys<'_>, key: &Blob) -> Outcome<i64> {
    let command = CollectionCommand::Stream(StreamCommand::Length);
    match keys.execute(Query::Collection { key: key.clone(), command, arguments: Vec::new() })? {
        OperationReply::Integer(length) => Ok(length),
        _ => unreachable!("a length is an integer"),
    }
}
