//! A node of `Sagas` with workers. An operation starts a saga of two steps, and waits for its results.

use bytes::Bytes;
use comparison::in_cluster;
use load::{Arguments, Call, Load, Result, leak, serve};
use quorate_tokio::Sagas;
use quorate_tokio::sagas::{Queue, Saga};

/// Each action returns a number, such as that of a booking.
const QUEUES: [Queue<Bytes, u64>; 2] = [Queue::new("flights"), Queue::new("hotels")];

#[tokio::main]
async fn main() -> Result {
    let arguments = Arguments::of_process();
    let builder = Sagas::at(&arguments.listen, &arguments.directory);
    let node = leak(in_cluster!(builder, arguments).start().await?);
    node.ready().await?;

    // The nodes together have a worker on each queue for each caller.
    let workers = arguments.callers.div_ceil(arguments.addresses.len());
    for queue in (0..workers).flat_map(|_| QUEUES) {
        tokio::spawn(node.work(queue, async |task| Ok(task.token), async |_, _| Ok(())));
    }

    let run = async |load: Load| load.run(move |call| run_saga(node, call)).await;
    serve(arguments, || node.status().is_leader, run).await
}

async fn run_saga(node: &Sagas, call: Call) -> Result {
    let name = call.unique_name();
    let saga = QUEUES.into_iter().fold(Saga::default(), |saga, queue| saga.step(queue, call.value.clone()));
    node.start(&name, saga).await?;

    let outcome = node.ended(&name).await?;
    for queue in QUEUES {
        if outcome.results(queue)?.len() != 1 {
            return Err(format!("the saga {name} lacks a result: {outcome:?}").into());
        }
    }
    Ok(())
}
